//! Decides whether a majority can store a write while some disks refuse writes, and which node should lead. While all disks work, it always
//! allows the write.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use ursa_runtime::lease::{self, Deadline};

use super::Store;
use crate::raft::members::group_state;

/// A member counts as reachable if it responded within this time. The time is much longer than a heartbeat period, and also longer than a
/// pause on a busy machine.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// Where a write can be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WriteCapacity {
    Enough,
    /// A majority can store the write, but this node's disk cannot. Leadership should move to one of the nodes in the set.
    Elsewhere(BTreeSet<u64>),
    /// No majority can store the write. The text lists the nodes whose disks refuse writes, with the reasons.
    Nowhere(String),
    /// It is not known yet whether a majority can store the write. This node has only just become leader, and some voters have not had time
    /// to respond.
    NotKnown(Deadline),
}

/// Decides where a write can be stored, from the leader's point of view. It does no I/O.
fn judge(me: u64, full: &BTreeMap<u64, String>, voters: &BTreeSet<u64>, answering: &BTreeSet<u64>) -> WriteCapacity {
    let well: BTreeSet<u64> = voters
        .iter()
        .copied()
        .filter(|id| !full.contains_key(id) && (*id == me || answering.contains(id)))
        .collect();
    let in_the_way: Vec<String> = full
        .iter()
        .filter(|(id, _)| voters.contains(id))
        .map(|(id, reason)| format!("node {id}, {reason}"))
        .collect();
    match (well.len() * 2 > voters.len(), full.contains_key(&me)) {
        (true, false) => WriteCapacity::Enough,
        (true, true) => WriteCapacity::Elsewhere(well),
        (false, _) if in_the_way.is_empty() => WriteCapacity::Enough, // it is not the disks
        (false, _) => WriteCapacity::Nowhere(in_the_way.join("; ")),
    }
}

impl Store {
    /// Why the disk of this node refuses writes, if it does.
    pub fn refusing(&self) -> Option<String> {
        let refused = self.inner.refused.borrow().clone();
        refused.map(|refused| format!("{}: {}", self.inner.config.data_dir.display(), refused.reason))
    }

    /// Returns whether a majority can store a proposal. The result is meaningful only on the leader.
    pub(crate) fn room(&self) -> WriteCapacity {
        let Some(peers) = &self.inner.peers else {
            return self.refusing().map_or(WriteCapacity::Enough, WriteCapacity::Nowhere);
        };
        let disks = &peers.shared.disks;
        if disks.are_well() || !self.is_leader() {
            return WriteCapacity::Enough;
        }
        let me = peers.node_id();
        let mut full = disks.others().borrow().clone();
        full.extend(disks.own().map(|own| (me, own)));
        let mut group = group_state(&self.inner.raft, SILENT_AFTER);
        let room = judge(me, &full, &group.voters, &group.answering);
        let until = self.all_had_time();
        if !matches!(room, WriteCapacity::Nowhere(_)) || until.has_passed() {
            return room;
        }
        group.answering.append(&mut group.unheard);
        match judge(me, &full, &group.voters, &group.answering) {
            WriteCapacity::Nowhere(_) => room,
            _ => WriteCapacity::NotKnown(until),
        }
    }

    /// Like [`Store::room`], but waits until the answer is known.
    pub(crate) async fn room_known(&self) -> WriteCapacity {
        let mut metrics = self.inner.raft.metrics();
        loop {
            let room = self.room();
            let WriteCapacity::NotKnown(until) = room else { return room };
            if let Ok(Err(_)) = lease::within(until.remaining(), metrics.changed()).await {
                // The Raft core has stopped. Let the proposal go ahead, so that it gets the core's error.
                return WriteCapacity::Enough;
            }
        }
    }

    /// Returns the deadline by which all followers should have responded to this leader. The first call of this function in a Raft term
    /// sets the deadline for that term.
    fn all_had_time(&self) -> Deadline {
        let term = self.inner.raft.as_leader().map(|leader| leader.term()).unwrap_or_default();
        let mut known = self.inner.all_had_time.lock();
        match &*known {
            Some((of, until)) if *of == term => *until,
            _ => {
                let until = Deadline::after(SILENT_AFTER);
                *known = Some((term, until));
                until
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full(ids: &[u64]) -> BTreeMap<u64, String> {
        ids.iter().map(|id| (*id, "/data: full".to_owned())).collect()
    }

    fn verdict(me: u64, full_ones: &[u64], answering: &[u64]) -> WriteCapacity {
        judge(
            me,
            &full(full_ones),
            &BTreeSet::from([1, 2, 3]),
            &answering.iter().copied().collect(),
        )
    }

    #[test]
    fn writes_need_only_a_majority_of_healthy_disks() {
        assert_eq!(verdict(1, &[], &[1, 2, 3]), WriteCapacity::Enough);
        assert_eq!(verdict(1, &[2], &[1, 2, 3]), WriteCapacity::Enough);
        assert_eq!(verdict(1, &[1], &[1, 2, 3]), WriteCapacity::Elsewhere(BTreeSet::from([2, 3])));
    }

    #[test]
    fn writes_are_rejected_without_a_reachable_majority_of_healthy_disks() {
        for (me, full, answering) in [
            (1, &[1, 2][..], &[1, 2, 3][..]),
            (3, &[1, 2], &[1, 2, 3]),
            (1, &[2], &[1, 2]),
            (1, &[1], &[1, 2]),
        ] {
            let WriteCapacity::Nowhere(reason) = verdict(me, full, answering) else {
                panic!("{me} {full:?} {answering:?}");
            };
            assert!(
                full.iter().all(|id| reason.contains(&format!("node {id}, /data: full"))),
                "{reason}"
            );
        }
    }

    #[test]
    fn unreachable_majority_is_not_reported_as_a_disk_problem() {
        assert_eq!(verdict(1, &[], &[1]), WriteCapacity::Enough);
        assert_eq!(verdict(1, &[4], &[1]), WriteCapacity::Enough, "a learner's disk");
    }

    #[test]
    fn single_node_depends_only_on_its_own_disk() {
        let alone = BTreeSet::from([1]);
        assert_eq!(judge(1, &full(&[]), &alone, &alone), WriteCapacity::Enough);
        assert!(matches!(judge(1, &full(&[1]), &alone, &alone), WriteCapacity::Nowhere(_)));
    }
}
