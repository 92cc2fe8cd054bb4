//! How far an Envoy is: which revisions of the zone it has not answered yet, and whether it refuses part of what it was sent.

use std::sync::Arc;

/// How far an Envoy is.
#[derive(Debug)]
pub(super) struct Reached {
    /// The oldest and the newest revision of the zone that concern it and that it has not answered.
    pub(super) due: Option<(u64, u64)>,
    /// Why it does not run all that it was sent.
    pub(super) refusing: Option<Arc<str>>,
}

impl Default for Reached {
    fn default() -> Self {
        Self {
            due: Some((0, 0)),
            refusing: None,
        }
    }
}

impl Reached {
    pub(super) fn concern(&mut self, revision: u64) {
        let oldest = self.due.map_or(revision, |(oldest, _)| oldest);
        self.due = Some((oldest, revision));
    }

    /// It has answered everything up to a revision.
    pub(super) fn answered(&mut self, revision: u64, refusing: Option<Arc<str>>) {
        let later = self.due.filter(|(_, newest)| *newest > revision);
        self.due = later.map(|(oldest, newest)| (oldest.max(revision + 1), newest));
        self.refusing = refusing;
    }

    /// Nothing up to this revision is left that it has not answered.
    pub(super) fn is_at(&self, revision: u64) -> bool {
        self.due.is_none_or(|(oldest, _)| oldest > revision)
    }
}
