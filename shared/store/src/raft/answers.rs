//! Passes the calls of other nodes to the Raft core. If the core has stopped, a call gets a refusal, and never a made-up Raft response.
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::type_config::alias::SnapshotOf;

use super::machine::to_meta;
use super::{Entry, Raft, TypeConfig, entry_id, from_vote, log_id, to_vote};
use crate::defects::{self, InjectedDefect};
use crate::disk;
use crate::log::{PersistedVote, WalEntry};
use crate::net::PeerCallRejection;
use crate::net::peers::Shared;
use crate::net::wire::{self, AppendHead, Appended, Installed, Transfer, Transferred, VoteCall, Voted};
use crate::snapshot::RaftSnapshot;
use crate::store::Store;

fn stopped(raft: &Raft) -> PeerCallRejection {
    PeerCallRejection::Stopped { node: *raft.node_id() }
}

fn malformed(reason: impl std::fmt::Display) -> PeerCallRejection {
    PeerCallRejection::Malformed {
        reason: reason.to_string(),
    }
}

/// Handles an append or heartbeat. The message says when the leader last had contact with a majority. If the Raft core accepts the leader,
/// this node records that time as its own last contact with a majority.
///
/// If `closed` is set, the disk has no space for log entries, and this function rejects an append that carries entries. Otherwise the
/// entries would wait for disk space inside the Raft core, and block the votes that are queued behind them.
pub(crate) async fn append(store: &Store, shared: &Shared, closed: Option<String>, payload: &Bytes) -> Result<Bytes, PeerCallRejection> {
    let raft = &store.inner().raft;
    let (head, rest) = wire::decode_with::<AppendHead>(payload)?;
    let entries = wire::decode_entries(&rest)?;
    if let (Some(reason), false) = (closed, entries.is_empty()) {
        let node = *raft.node_id();
        return Err(PeerCallRejection::DiskRefuses { node, reason });
    }
    let entries = entries
        .into_iter()
        .map(|(id, content)| Entry::decode(id, content))
        .collect::<Result<Vec<_>, _>>();
    let request = AppendEntriesRequest::<TypeConfig> {
        vote: to_vote(head.vote),
        prev_log_id: head.prev.map(log_id),
        entries: entries.map_err(malformed)?,
        leader_commit: head.committed.map(log_id),
    };
    if defects::on(InjectedDefect::EntriesDropped) && request.entries.iter().any(|entry| entry.log_id.index % 50 == 0) {
        return Ok(wire::encode(&Appended::Success));
    }
    let sent = request.entries.last().map(WalEntry::id).or(head.prev);
    let answer = match raft.append_entries(request).await.map_err(|_| stopped(raft))? {
        Ok(upto) if upto.as_ref().map(entry_id) == sent => Appended::Success,
        Ok(upto) => Appended::Partial {
            upto: upto.as_ref().map(entry_id),
        },
        Err(AppendError::Conflict { log_id: _, hint: _ }) => Appended::Conflict,
        Err(AppendError::HigherVote(vote)) => Appended::HigherVote { vote: from_vote(&vote) },
    };
    if !matches!(answer, Appended::HigherVote { .. }) {
        *shared.leader_heard.lock() = Some(tokio::time::Instant::now());
        if let Some(age) = head.quorum_age_ms {
            shared.contact.seen_ago(Duration::from_millis(age));
        }
        if let Some(committed) = head.committed {
            shared.apply_lag.told(committed.index, store.applied_index());
        }
    }
    Ok(wire::encode(&answer))
}

/// Whether the leader with the vote `leader` has chosen the candidate as its successor. Only then may the candidate override that leader's
/// lease. The call does not name the leader, but a successor campaigns in the next term, and a term has one leader.
fn is_transfer_from(leader: PersistedVote, call: &VoteCall) -> bool {
    call.transfer && leader.term.checked_add(1) == Some(call.vote.term)
}

/// Answers a vote request, or with `pre` a pre-vote request.
pub(crate) async fn vote(raft: &Raft, payload: &Bytes, pre: bool) -> Result<Bytes, PeerCallRejection> {
    let call: VoteCall = wire::decode(payload)?;
    let mut request = VoteRequest::<TypeConfig>::new(to_vote(call.vote), call.last.map(log_id));
    let own = from_vote(&raft.server_metrics().borrow_watched().vote);
    request.leadership_transfer_from = is_transfer_from(own, &call).then(|| to_vote(own));
    let answer = if pre {
        raft.pre_vote(request).await
    } else {
        raft.vote(request).await
    };
    let VoteResponse {
        vote,
        vote_granted,
        last_log_id,
    } = answer.map_err(|_| stopped(raft))?;
    Ok(wire::encode(&Voted {
        vote: from_vote(&vote),
        granted: vote_granted || pre && defects::on(InjectedDefect::PreVoteGranted),
        last: last_log_id.as_ref().map(entry_id),
    }))
}

/// Handles a leadership transfer. This node takes over if it is the target. Otherwise it drops the leader's lease, so that it can vote for
/// the target.
pub(crate) async fn transfer(raft: &Raft, payload: &Bytes) -> Result<Bytes, PeerCallRejection> {
    let call: Transfer = wire::decode(payload)?;
    let request = TransferLeaderRequest::new(to_vote(call.from), call.to, call.last.map(log_id));
    let answer = raft.handle_transfer_leader(request).await.map_err(|_| stopped(raft))?;
    Ok(wire::encode(&match answer {
        Ok(()) => Transferred::Accepted,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => Transferred::VoteChanged {
            expected: from_vote(&expected),
            actual: from_vote(&actual),
        },
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => Transferred::NotFlushed {
            expected: expected.as_ref().map(entry_id),
            actual: actual.as_ref().map(entry_id),
        },
    }))
}

/// Checks a received snapshot and installs it.
pub(crate) async fn install(raft: &Raft, vote: PersistedVote, snapshot: RaftSnapshot) -> Result<Bytes, PeerCallRejection> {
    let checked: Arc<RaftSnapshot> = Arc::new(snapshot.clone());
    let meta = disk::run(&*snapshot.disk, move || Ok(checked.check()?)).await.map_err(malformed)?;
    let meta = to_meta(&meta).map_err(malformed)?;
    tracing::info!(last = ?meta.last_log_id, "installing a snapshot from the leader");
    let snapshot = SnapshotOf::<TypeConfig, RaftSnapshot> { meta, snapshot };
    let answer = raft
        .install_full_snapshot(to_vote(vote), snapshot)
        .await
        .map_err(|_| stopped(raft))?;
    Ok(wire::encode(&Installed {
        vote: from_vote(&answer.vote),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_successor_of_the_current_leader_overrides_its_lease() {
        let vote = |term, node_id, committed| PersistedVote { term, node_id, committed };
        let call = |term, transfer| VoteCall {
            vote: vote(term, 2, false),
            last: None,
            transfer,
        };
        let leader = vote(5, 1, true);
        assert!(is_transfer_from(leader, &call(6, true)));
        assert!(!is_transfer_from(leader, &call(6, false)), "an ordinary election");
        assert!(!is_transfer_from(leader, &call(5, true)), "a delayed transfer of an older leader");
        assert!(!is_transfer_from(leader, &call(7, true)), "a transfer of another leader");
    }
}
