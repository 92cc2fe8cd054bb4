//! Shows the inside of a store to the tests in `tests/it`.
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use ursa_runtime::lease::Deadline;

use crate::codec::RaftProposal;
use crate::net::faults::LinkFaults;
use crate::net::peers::Shared;
use crate::store::members::Newcomer;
use crate::{FeatureLevelRange, Store};

/// Reads the private state of a store, and injects faults into its links. The methods about other members panic if the store has none.
#[derive(Clone, Copy, Debug)]
pub struct StoreTestProbe<'a>(pub &'a Store);

impl<'a> StoreTestProbe<'a> {
    fn shared(self) -> &'a Shared {
        &self.0.peers().expect("the store is a member of a group").shared
    }

    /// The faults of the links to the other members.
    pub fn faults(self) -> &'a LinkFaults {
        &self.shared().faults
    }

    /// Whether this leader has stopped sending heartbeats and appends.
    pub fn is_muted(self) -> bool {
        self.shared().muted.load(Ordering::Acquire)
    }

    /// Whether this leader has started a leadership transfer.
    pub fn is_replaced(self) -> bool {
        self.shared().replaced.load(Ordering::Acquire)
    }

    /// Bytes of snapshots that this node has sent.
    pub fn snapshot_bytes(self) -> u64 {
        self.shared().snapshot_bytes.load(Ordering::Acquire)
    }

    /// Whether this node knows how far `node` has acknowledged the log.
    pub fn knows_acked_index(self, node: u64) -> bool {
        self.shared().acked.all().contains_key(&node)
    }

    /// Whether the group has had a leader.
    pub fn is_founded(self) -> bool {
        self.0.is_founded()
    }

    /// Why the store has stopped, if it has.
    pub fn why_stopped(self) -> Option<String> {
        self.0.why_stopped()
    }

    /// The voters, as this node's Raft core knows them.
    pub fn voters(self) -> Vec<u64> {
        self.0.inner().raft.voter_ids().collect()
    }

    /// The commands in this node's log, in order.
    pub fn logged_commands(self) -> BoxFuture<'a, Vec<RaftProposal>> {
        Box::pin(async move {
            let entries = self.0.inner().log.read(0..u64::MAX, usize::MAX).await.expect("the log is readable");
            let commands = entries.iter().filter_map(|entry| match &entry.payload {
                openraft::EntryPayload::Normal(proposal) => Some(proposal.clone()),
                _ => None,
            });
            commands.collect()
        })
    }

    /// Asks this leader to admit `node` with an empty data folder, and returns the answer as debug text.
    pub fn join_with_new_folder(self, node: u64, token: &'a str, deadline: Deadline) -> BoxFuture<'a, String> {
        let newcomer = Newcomer {
            node,
            folder: uuid::Uuid::new_v4(),
            levels: FeatureLevelRange::BUILT,
        };
        Box::pin(async move { format!("{:?}", self.0.let_in(newcomer, token, deadline).await) })
    }
}
