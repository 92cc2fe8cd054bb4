//! Tracks which members' disks currently refuse writes. Each member reports its disk state in every message. Reasons are truncated, so that
//! a member cannot fill another member's memory.
use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::log::DiskWriteRefused;

/// Maximum length of a stored reason, in characters.
const MAX_REASON: usize = 300;

/// State of the disks of all members.
#[derive(Debug)]
pub(crate) struct Disks {
    /// The path of this node's log, for use in messages.
    place: String,
    own: watch::Receiver<Option<DiskWriteRefused>>,
    others: watch::Sender<BTreeMap<u64, String>>,
    /// The other members that currently reject all log entries because of their disks.
    closed: Mutex<BTreeSet<u64>>,
}

impl Disks {
    /// Creates the state. `place` is the path that identifies this node's disk in messages to the operator.
    pub(crate) fn new(place: String, own: watch::Receiver<Option<DiskWriteRefused>>) -> Self {
        Self {
            place,
            own,
            others: watch::Sender::default(),
            closed: Mutex::default(),
        }
    }

    /// Why this node's disk refuses writes, if it does.
    pub(crate) fn own(&self) -> Option<String> {
        let own = self.own.borrow();
        own.as_ref().map(|own| format!("{}: {}", self.place, own.reason))
    }

    /// Returns the reason if this node currently rejects log entries because of its disk. If the node accepted them, they would wait for
    /// disk space, and would block the votes that are queued behind them.
    pub(crate) fn closed(&self) -> Option<String> {
        let closed = self.own.borrow().as_ref().is_some_and(|own| own.closed);
        if closed { self.own() } else { None }
    }

    /// Returns the reason if member `node` currently rejects all log entries because of its disk.
    pub(crate) fn closed_of(&self, node: u64) -> Option<String> {
        let closed = self.closed.lock().contains(&node);
        if closed { self.of(node) } else { None }
    }

    /// Why another member's disk refuses writes, if it does.
    pub(crate) fn of(&self, node: u64) -> Option<String> {
        self.others.borrow().get(&node).cloned()
    }

    /// Whether all disks work, as far as is known.
    pub(crate) fn are_well(&self) -> bool {
        self.own.borrow().is_none() && self.others.borrow().is_empty()
    }

    /// The other members whose disks refuse writes, with the reasons.
    pub(crate) fn others(&self) -> watch::Receiver<BTreeMap<u64, String>> {
        self.others.subscribe()
    }

    /// Stores the disk state that a member reports. `reason` is empty if its disk works, and `closed` is true if it accepts no entries.
    pub(crate) fn note(&self, node: u64, reason: &str, closed: bool) {
        {
            let mut all = self.closed.lock();
            if closed && !reason.is_empty() {
                all.insert(node);
            } else {
                all.remove(&node);
            }
        }
        self.others.send_if_modified(|known| match (known.get(&node), reason) {
            (None, "") => false,
            (Some(_), "") => known.remove(&node).is_some(),
            (Some(had), _) if had.chars().eq(reason.chars().take(MAX_REASON)) => false,
            _ => {
                known.insert(node, reason.chars().take(MAX_REASON).collect());
                true
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_disk_faults_are_kept_while_they_are_reported() {
        let own = watch::Sender::new(None);
        let disks = Disks::new("/data".to_owned(), own.subscribe());
        let mut others = disks.others();
        disks.note(2, "", false);
        assert!(disks.are_well() && !others.has_changed().unwrap());
        disks.note(2, "full", false);
        assert!(!disks.are_well() && others.has_changed().unwrap());
        others.mark_unchanged();
        disks.note(2, "full", false);
        assert!(!others.has_changed().unwrap(), "no news");
        assert_eq!(disks.of(2).as_deref(), Some("full"));
        disks.note(2, &"x".repeat(10_000), false);
        assert_eq!(disks.of(2).unwrap().len(), MAX_REASON);
        others.mark_unchanged();
        disks.note(2, &"x".repeat(10_000), false);
        assert!(!others.has_changed().unwrap(), "no news");
        disks.note(2, "", false);
        assert!(disks.are_well());
        disks.note(2, "full", true);
        assert_eq!(disks.closed_of(2).as_deref(), Some("full"));
        disks.note(2, "full", false);
        assert_eq!((disks.closed_of(2), disks.of(2).as_deref()), (None, Some("full")));
        let refused = |closed| {
            Some(DiskWriteRefused {
                reason: "no space".to_owned(),
                closed,
            })
        };
        own.send_replace(refused(false));
        assert_eq!((disks.own().as_deref(), disks.closed()), (Some("/data: no space"), None));
        own.send_replace(refused(true));
        assert_eq!(disks.closed().as_deref(), Some("/data: no space"));
    }
}
