//! Reports events of the nodes of a global control plane: a new leader, no leader, a member that joined or left.

use std::{collections::BTreeSet, time::Duration};

use futures::future::BoxFuture;
use ursa_runtime::{
    CancellationToken,
    lease::{Deadline, passed},
};
use ursa_state::events::{Reason, Recorder, Report, Subject};
use ursa_store::{Peers, Store};

/// An event is reported after this long without a leader. A normal change of leader takes less than a second.
const LEADERLESS_LIMIT: Duration = Duration::from_secs(3);

/// Reports changes of the leader and the members, until cancelled.
pub(super) fn watch(store: Store, peers: Peers, recorder: Recorder, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut leader, mut others) = (store.leader(), peers.watch_others());
        let mut members = others.borrow_and_update().clone();
        let mut leads = None;
        let mut missing = Some(Deadline::after(LEADERLESS_LIMIT));
        leader.mark_changed();
        loop {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = passed(missing.as_ref()) => {
                    (missing, leads) = (None, None);
                    let message = "this node knows no leader: writes wait, and fail if there is none soon";
                    recorder.record(Report::new(Reason::LeaderLost, Subject::node(store.status().node_id), message));
                }
                changed = leader.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now = *leader.borrow_and_update();
                    match now {
                        None => missing = missing.or(Some(Deadline::after(LEADERLESS_LIMIT))),
                        Some(node) => {
                            missing = None;
                            if leads.replace(node) != Some(node) {
                                let message = format!("it leads since term {}", store.status().term);
                                recorder.record(Report::new(Reason::LeaderElected, Subject::node(node), message));
                            }
                        }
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

fn compare(before: &BTreeSet<u64>, now: &BTreeSet<u64>) -> Vec<Report> {
    let added = now
        .difference(before)
        .map(|id| Report::new(Reason::MemberAdded, Subject::node(*id), "it joined the control plane"));
    let removed = before
        .difference(now)
        .map(|id| Report::new(Reason::MemberRemoved, Subject::node(*id), "it left the control plane"));
    added.chain(removed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_joined_and_left() {
        let reports = compare(&BTreeSet::from([1, 2]), &BTreeSet::from([2, 3]));
        let told: Vec<(&str, &str)> = reports.iter().map(|r| (r.reason.name(), r.subject.name.as_str())).collect();
        assert_eq!(told, [("MemberAdded", "3"), ("MemberRemoved", "1")]);
    }
}
