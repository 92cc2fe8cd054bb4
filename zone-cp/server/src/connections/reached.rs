//! Tracks an Envoy's progress: the zone revisions that it has not acknowledged or rejected yet, and whether it rejects part of its
//! configuration.

use std::sync::Arc;

use super::running::Running;

/// The progress of one Envoy.
#[derive(Debug)]
pub(super) struct Reached {
    /// The oldest and the newest zone revision that affect this Envoy and that it has not acknowledged or rejected yet.
    pub(super) due: Option<(u64, u64)>,
    /// Envoy's reason for rejecting part of its configuration.
    pub(super) refusing: Option<Arc<str>>,
    pub(super) running: Running,
}

impl Default for Reached {
    fn default() -> Self {
        Self {
            due: Some((0, 0)),
            refusing: None,
            running: Running::default(),
        }
    }
}

impl Reached {
    pub(super) fn concern(&mut self, revision: u64) {
        let oldest = self.due.map_or(revision, |(oldest, _)| oldest);
        self.due = Some((oldest, revision));
        self.running.is_stale = true;
    }

    /// Records that Envoy has acknowledged or rejected everything up to a revision.
    pub(super) fn answered(&mut self, revision: u64, refusing: Option<Arc<str>>) {
        let later = self.due.filter(|(_, newest)| *newest > revision);
        self.due = later.map(|(oldest, newest)| (oldest.max(revision + 1), newest));
        self.refusing = refusing;
    }

    /// Whether Envoy has acknowledged or rejected everything up to this revision.
    pub(super) fn is_at(&self, revision: u64) -> bool {
        self.due.is_none_or(|(oldest, _)| oldest > revision)
    }
}
