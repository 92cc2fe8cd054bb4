//! Reports events of the nodes of a global control plane: a new leader, no leader, a member that joined or left.

use std::{collections::BTreeSet, time::Duration};

use futures::future::BoxFuture;
use ursa_runtime::{CancellationToken, lease::Deadline};
use ursa_state::events::{EventReason, EventRecorder, EventSubject, NewEvent};
use ursa_store::{RaftPeers, Store};

/// An event is reported after this long without a leader that has a majority. A normal change of leader takes less than a second.
const LEADERLESS_LIMIT: Duration = Duration::from_secs(3);

/// Reports changes of the leader and the members, until cancelled.
pub(super) fn watch(store: Store, peers: RaftPeers, recorder: EventRecorder, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut leader, mut others) = (store.leader(), peers.watch_others());
        let mut members = others.borrow_and_update().clone();
        // Raft keeps the name of a dead leader until another is elected. So only the contact with a majority shows that none leads.
        let mut contact = store.quorum_contact();
        let (mut leads, mut is_lost, mut check) = (None, false, Deadline::after(LEADERLESS_LIMIT));
        let limit = || LEADERLESS_LIMIT.max(store.timings().election_max * 2);
        leader.mark_changed();
        loop {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = check.passed(), if !is_lost => {
                    // Distant nodes have longer timeouts, and hear from each other less often.
                    let left = limit().saturating_sub(contact.borrow_and_update().age());
                    (is_lost, check) = (left.is_zero(), Deadline::after(left));
                    if is_lost {
                        leads = None;
                        let message = "this node knows no leader: writes wait, and fail if there is none soon";
                        recorder.record(NewEvent::new(EventReason::LeaderLost, EventSubject::node(peers.node_id()), message));
                    }
                }
                changed = contact.changed(), if is_lost => {
                    if changed.is_err() {
                        return;
                    }
                    is_lost = contact.borrow_and_update().age() >= limit();
                    // The same node may lead again.
                    leader.mark_changed();
                }
                changed = leader.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now = store.status();
                    if let Some(node) = now.leader.filter(|_| !is_lost)
                        && leads.replace(node) != Some(node)
                    {
                        let message = format!("it leads since term {}", now.term);
                        recorder.record(NewEvent::new(EventReason::LeaderElected, EventSubject::node(node), message));
                    }
                }
                changed = others.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now = others.borrow_and_update().clone();
                    compare(&members, &now).into_iter().for_each(|report| recorder.record(report));
                    members = now;
                }
            }
        }
    })
}

fn compare(before: &BTreeSet<u64>, now: &BTreeSet<u64>) -> Vec<NewEvent> {
    let added = now
        .difference(before)
        .map(|id| NewEvent::new(EventReason::MemberAdded, EventSubject::node(*id), "it joined the control plane"));
    let removed = before
        .difference(now)
        .map(|id| NewEvent::new(EventReason::MemberRemoved, EventSubject::node(*id), "it left the control plane"));
    added.chain(removed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_changes_emit_added_and_removed_events() {
        let reports = compare(&BTreeSet::from([1, 2]), &BTreeSet::from([2, 3]));
        let told: Vec<(&str, &str)> = reports.iter().map(|r| (r.reason.name(), r.subject.name.as_str())).collect();
        assert_eq!(told, [("MemberAdded", "3"), ("MemberRemoved", "1")]);
    }
}
