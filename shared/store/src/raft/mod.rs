//! Connects openraft to the log, the snapshots and the state of Ursa. Only this module uses openraft's types. openraft does no file access,
//! and no file contains anything in openraft's own encoding. The dependency on openraft is pinned to an exact version.
pub(crate) mod answers;
mod config;
mod confirmed;
mod entries;
mod machine;
pub(crate) mod members;
mod network;
mod runtime;
mod scaled_clock;
mod snapshot_policy;
#[cfg(test)]
mod suite;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::type_config::alias::{EntryOf, LogIdOf, StoredMembershipOf, VoteOf, WatchReceiverOf};
use openraft::vote::RaftLeaderId;
use ursa_runtime::CancellationToken;
use ursa_runtime::error::ErrorChain;
use ursa_state::ApplyOutcome;

pub use config::RaftTimings;
pub(crate) use config::config;
pub(crate) use confirmed::Confirmed;
pub(crate) use entries::Entries;
pub(crate) use machine::Machine;
pub use runtime::RaftRuntime;
pub(crate) use scaled_clock::ScaledClock;
pub(crate) use snapshot_policy::SnapshotRequests;

use crate::codec::{EntryPayload, MemberAddress, RaftMembers, RaftProposal, StoredRaftMembers};
use crate::log::{EntryId, PersistedVote, WalEntry};
use crate::net::RaftPeers;

openraft::declare_raft_types!(
    /// The type configuration for openraft. Leader ids have the standard form: there is one leader per term, so the term alone orders
    /// leaders. Never change this form. It is part of the stored data, and code outside of the store uses terms as fencing tokens of
    /// streams.
    pub TypeConfig:
        D = RaftProposal,
        R = Option<ApplyOutcome>,
        NodeId = u64,
        Node = MemberAddress,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = RaftRuntime,
);

/// The leader and the term, as the core reports them.
pub(crate) type ServerMetrics = WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>;
pub(crate) type Raft = openraft::Raft<TypeConfig, Machine>;
pub(crate) type Entry = EntryOf<TypeConfig>;
type LogId = LogIdOf<TypeConfig>;
type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;

pub(crate) fn log_id(id: EntryId) -> LogId {
    LogId::new(led_in(id.term), id.index)
}

/// Id of the leader of `term`.
pub(crate) fn led_in(term: u64) -> openraft::type_config::alias::CommittedLeaderIdOf<TypeConfig> {
    LeaderId::new(term, 0).to_committed()
}

pub(crate) fn entry_id(id: &LogId) -> EntryId {
    EntryId {
        term: id.leader_id.term,
        index: id.index,
    }
}

fn to_vote(vote: PersistedVote) -> VoteOf<TypeConfig> {
    VoteOf::<TypeConfig> {
        leader_id: LeaderId::new(vote.term, vote.node_id),
        committed: vote.committed,
    }
}

fn from_vote(vote: &VoteOf<TypeConfig>) -> PersistedVote {
    PersistedVote {
        term: vote.leader_id.term,
        node_id: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

type Membership = openraft::Membership<u64, MemberAddress>;

fn to_membership(members: &RaftMembers) -> Result<Membership, String> {
    if members.voters.is_empty() && members.nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(members.voters.clone(), members.nodes.clone()).map_err(|error| format!("invalid group membership: {error}"))
}

fn from_membership(membership: &Membership) -> RaftMembers {
    let nodes: BTreeMap<u64, MemberAddress> = membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect();
    RaftMembers {
        voters: membership.get_joint_config().clone(),
        nodes,
    }
}

fn to_stored(stored: &StoredRaftMembers) -> Result<StoredMembershipOf<TypeConfig>, String> {
    Ok(StoredMembershipOf::<TypeConfig>::new(
        stored.since.map(log_id),
        to_membership(&stored.members)?,
    ))
}

fn from_stored(stored: &StoredMembershipOf<TypeConfig>) -> StoredRaftMembers {
    StoredRaftMembers {
        since: stored.log_id().as_ref().map(entry_id),
        members: from_membership(stored.membership()),
    }
}

/// An entry without content.
pub(crate) fn blank(id: EntryId) -> Entry {
    Entry {
        log_id: log_id(id),
        payload: openraft::EntryPayload::Blank,
    }
}

/// Content of an entry.
pub(crate) fn payload(entry: &Entry) -> EntryPayload {
    match &entry.payload {
        openraft::EntryPayload::Blank => EntryPayload::Blank,
        openraft::EntryPayload::Normal(proposal) => EntryPayload::Command(proposal.clone()),
        openraft::EntryPayload::Membership(membership) => EntryPayload::Members(from_membership(membership)),
    }
}

impl WalEntry for Entry {
    fn id(&self) -> EntryId {
        entry_id(&self.log_id)
    }

    fn encode(&self) -> bytes::Bytes {
        match &self.payload {
            openraft::EntryPayload::Blank => EntryPayload::Blank.encode(),
            openraft::EntryPayload::Normal(proposal) => EntryPayload::Command(proposal.clone()).encode(),
            openraft::EntryPayload::Membership(membership) => EntryPayload::Members(from_membership(membership)).encode(),
        }
    }

    fn decode(id: EntryId, bytes: &[u8]) -> Result<Self, String> {
        let payload = match EntryPayload::decode(bytes)? {
            EntryPayload::Blank => openraft::EntryPayload::Blank,
            EntryPayload::Command(proposal) => openraft::EntryPayload::Normal(proposal),
            EntryPayload::Members(members) => openraft::EntryPayload::Membership(to_membership(&members)?),
        };
        Ok(Self {
            log_id: log_id(id),
            payload,
        })
    }
}

/// The duration of the leader's lease. A leader may lead for this long after the last response of a majority, and followers reject other
/// candidates for the same time.
pub(crate) fn lease(timings: &RaftTimings) -> std::time::Duration {
    timings.sane().election_max
}

/// Adds `members` to a single-node group whose leader is `raft`. They join as learners, and become voters together once all have caught up.
/// If `raft` is shut down meanwhile, this returns an error.
pub(crate) async fn grow(raft: &Raft, closing: &CancellationToken, members: &BTreeMap<u64, String>) -> Result<(), String> {
    let me = *raft.node_id();
    let all = async {
        for (id, address) in members.iter().filter(|(id, _)| **id != me) {
            let peer = MemberAddress::at(address);
            let added = raft.add_learner(*id, peer, true).await;
            added.map_err(|error| ErrorChain(&error).to_string())?;
        }
        let ids: BTreeSet<u64> = members.keys().copied().collect();
        let changed = raft.change_membership(ids, false).await;
        changed.map(|_| ()).map_err(|error| ErrorChain(&error).to_string())
    };
    tokio::select! {
        biased;
        () = closing.cancelled() => Err("the store is closed".to_owned()),
        done = all => done,
    }
}

/// Starts the Raft core on the stored data. The state machine already has the newest snapshot, and openraft applies the committed entries
/// after it.
pub(crate) async fn start(
    node_id: u64,
    timings: &RaftTimings,
    entries: Entries,
    machine: Machine,
    peers: Option<RaftPeers>,
) -> Result<Raft, openraft::errors::RaftError<TypeConfig, openraft::ConfigError>> {
    let clock = peers.as_ref().map(|peers| peers.shared.clock.clone());
    let network = network::Factory {
        peers,
        snapshots: Some(machine.snapshots()),
    };
    let start = Box::pin(Raft::new(node_id, Arc::new(config(timings)), network, entries, machine));
    match clock {
        Some(clock) => clock.scope(start).await,
        None => start.await,
    }
}
