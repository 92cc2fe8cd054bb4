//! Keeps this node's list of members and addresses up to date. The sources are the Raft membership in the log, and the ledger (the stored
//! record of join tokens and removed nodes). It only mirrors what this node has applied, and makes no decisions.
use std::collections::BTreeSet;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use ursa_state::StoreView;

use super::ledger::MembershipLedger;
use crate::net::RaftPeers;
use crate::raft::ServerMetrics;

/// Keeps the member list in `peers` up to date, until the Raft core or the state machine stops.
pub(crate) async fn run(mut members: ServerMetrics, mut views: watch::Receiver<StoreView>, peers: RaftPeers) {
    let mut known = None;
    loop {
        let membership = members.borrow_watched().membership_config.clone();
        let mut effective = BTreeSet::new();
        for (id, peer) in membership.membership().nodes() {
            effective.insert(*id);
            match peer.moved {
                true => peers.moved(*id, &peer.address),
                false => peers.learn(*id, &peer.address),
            }
        }
        peers.shared.roster.set_effective(effective);
        let view = views.borrow_and_update().clone();
        let ledger = MembershipLedger::of(&view);
        if known.as_ref() != Some(&ledger) {
            match known.insert(ledger) {
                Ok(ledger) => peers.shared.roster.set_left(ledger.left().clone(), view.history_id()),
                Err(why) => {
                    tracing::error!("{}", why.explained());
                    peers.shared.roster.set_left_unknown();
                }
            }
        }
        drop(view);
        for id in peers.others().into_iter().filter(|id| peers.shared.roster.has_left(*id)) {
            peers.forget(id);
        }
        peers.shared.roster.set_others(peers.others().into_iter().collect());
        tokio::select! {
            changed = members.changed() => if changed.is_err() { return },
            changed = views.changed() => if changed.is_err() { return },
        }
    }
}
