//! Reads earlier revisions of a [`StoreView`]. It can return one resource or all resources at a revision, the differences between two revisions, and
//! the changes of each revision.
//!
//! A retained revision always has the same content, also after snapshots and restarts. Errors name the oldest revision that can be read. The
//! property test in `history/tests.rs` compares reads with a model that keeps every state.
//!
//! Reading one resource, or its changes, unpacks only the blocks that contain its key. Other reads unpack all blocks since the older revision, at a
//! few hundred thousand changes per second. Do not run those reads on an async thread, unless the range is known to be short.
mod walk;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::ControlFlow::{Break, Continue},
    sync::Arc,
    time::Duration,
};

use ursa_model::{Resource, ResourceKey, Timestamp};

use crate::{
    change::{GlobalRevision, ResourceChange, Revision},
    history::{History, RetainedHistorySize, Run},
    view::StoreView,
};
use walk::{Flow, VisitedRevision, visit};

/// Why an earlier revision cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryReadError {
    /// The revision was removed by compaction.
    #[error("revision {asked} is no longer kept: the oldest that can be read is {oldest}")]
    Compacted { asked: Revision, oldest: Revision },
    /// The revision does not exist yet.
    #[error("revision {asked} has not happened yet: the newest is {newest}")]
    Newer { asked: Revision, newest: Revision },
    /// A block of the history cannot be decoded, because of a bug or a hardware fault.
    #[error("the history from revision {first} to {last} cannot be read: {reason}")]
    Damaged { first: Revision, last: Revision, reason: String },
}

/// What a revision did to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeOperation {
    Create,
    Update,
    Delete,
}

/// One entry of the change log: a revision and the resources that it changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub revision: Revision,
    pub at: Timestamp,
    /// The user who requested the change. Empty for the control plane itself.
    pub actor: String,
    pub global: Option<GlobalRevision>,
    /// The changes that match the filter, ordered by key.
    pub changes: Vec<(ResourceKey, ChangeOperation)>,
}

/// Selects the keys to read: one key, or all keys that match a predicate. One key is faster, because it is found by index.
#[derive(Clone, Copy)]
pub enum KeyFilter<'a> {
    Key(&'a ResourceKey),
    Matching(&'a dyn Fn(&ResourceKey) -> bool),
}

/// How much history to keep. The newest revision can always be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryRetention {
    /// Number of revisions to keep. Up to one block (64 revisions) more may stay.
    pub revisions: u64,
    /// Maximum age of a revision. The newest [`HistoryRetention::ALWAYS`] revisions are exempt, so that a wrong clock cannot erase the whole history.
    pub age: Duration,
}

impl HistoryRetention {
    /// Number of newest revisions that are never dropped because of their age.
    pub const ALWAYS: u64 = 1_000;
}

/// Reads the earlier revisions of a [`StoreView`]. Get one from [`StoreView::past`].
#[derive(Clone, Copy, Debug)]
pub struct HistoryReader<'a>(&'a StoreView);

impl StoreView {
    /// Returns a reader for the earlier revisions that are still kept.
    pub fn past(&self) -> HistoryReader<'_> {
        HistoryReader(self)
    }
}

impl HistoryReader<'_> {
    /// The oldest revision that can be read.
    pub fn oldest(&self) -> Revision {
        self.0.history.floor()
    }

    /// Returns the size of the retained history.
    pub fn kept(&self) -> RetainedHistorySize {
        self.0.history.kept()
    }

    fn check(&self, asked: Revision) -> Result<(), HistoryReadError> {
        let (oldest, newest) = (self.oldest(), self.0.revision());
        if asked < oldest {
            Err(HistoryReadError::Compacted { asked, oldest })
        } else if asked > newest {
            Err(HistoryReadError::Newer { asked, newest })
        } else {
            Ok(())
        }
    }

    /// Returns the revision that was the newest at `time`, or `None` if that revision is no longer kept.
    ///
    /// # Errors
    /// See [`HistoryReadError`].
    pub fn revision_at(&self, time: Timestamp) -> Result<Option<Revision>, HistoryReadError> {
        let mut newest = None;
        let nothing = |_: &ResourceKey| false;
        for run in self.0.history.runs(self.oldest()) {
            match &run {
                Run::Packed(block) if block.head.first_at > time.0 => break,
                Run::Packed(block) if block.head.last_at <= time.0 => newest = Some(block.head.last),
                Run::Recent(recent) if recent.at > time => break,
                Run::Recent(recent) => newest = Some(recent.revision),
                Run::Packed(_) => {
                    let _ = visit(&run, KeyFilter::Matching(&nothing), false, &mut |met| {
                        if met.at <= time {
                            newest = Some(met.revision);
                        }
                        Ok(Continue(()))
                    })?;
                }
            }
        }
        // The changes of revisions up to and including `oldest()` have been compacted, so do not return such a revision.
        Ok(newest.filter(|revision| *revision > self.oldest()))
    }

    /// Returns one resource as it was at revision `at`.
    ///
    /// # Errors
    /// See [`HistoryReadError`].
    pub fn get(&self, key: &ResourceKey, at: Revision) -> Result<Option<Arc<Resource>>, HistoryReadError> {
        self.check(at)?;
        let mut found = None;
        self.walk(at, self.0.revision(), KeyFilter::Key(key), &mut |met| match met.changes.first() {
            Some(change) => {
                found = Some(change.before()?);
                Ok(Break(()))
            }
            None => Ok(Continue(())),
        })?;
        Ok(found.unwrap_or_else(|| self.0.get(key).cloned()))
    }

    /// Returns the resources that match the filter as they were at revision `at`, ordered by key.
    ///
    /// # Errors
    /// See [`HistoryReadError`].
    pub fn list_at(&self, wanted: KeyFilter<'_>, at: Revision) -> Result<Vec<Arc<Resource>>, HistoryReadError> {
        self.check(at)?;
        let now = self.0.iter().filter(|r| wanted.has(&r.key));
        let mut all: BTreeMap<ResourceKey, Arc<Resource>> = now.map(|r| (r.key.clone(), r.clone())).collect();
        for (key, before) in self.first_changes(at, self.0.revision(), wanted)? {
            match before {
                Some(before) => all.insert(key, before),
                None => all.remove(&key),
            };
        }
        Ok(all.into_values().collect())
    }

    /// Returns a view of all resources as they were at revision `at`. The view has no history of its own.
    ///
    /// # Errors
    /// See [`HistoryReadError`].
    pub fn view(&self, at: Revision) -> Result<StoreView, HistoryReadError> {
        self.check(at)?;
        if let Ok(view) = self.0.at(at) {
            return Ok(view);
        }
        let mut objects = self.0.objects.clone();
        for (key, before) in self.first_changes(at, self.0.revision(), KeyFilter::Matching(&|_| true))? {
            match before {
                Some(before) => objects.insert_mut(key, before),
                None => {
                    objects.remove_mut(&key);
                }
            }
        }
        let (mut newest, mut moved_global, mut global) = (None, false, None);
        let nothing = |_: &ResourceKey| false;
        for run in self.0.history.runs(self.oldest()).rev() {
            if let Run::Packed(block) = &run
                && block.head.first > at
            {
                moved_global |= block.head.global.is_some();
                continue;
            }
            let _ = visit(&run, KeyFilter::Matching(&nothing), true, &mut |met| {
                if met.revision > self.0.revision() || met.revision <= self.oldest() {
                    return Ok(Continue(()));
                }
                if met.revision > at {
                    moved_global |= met.global.is_some();
                } else {
                    newest = newest.or(Some((met.revision, met.at)));
                    global = global.or(met.global);
                }
                Ok(if newest.is_some() && (global.is_some() || !moved_global) {
                    Break(())
                } else {
                    Continue(())
                })
            })?;
            if newest.is_some() && (global.is_some() || !moved_global) {
                break;
            }
        }
        let (revision, time) = newest.unwrap_or((at, Timestamp::default()));
        Ok(StoreView {
            origin: self.0.origin.clone(),
            history_id: self.0.history_id,
            revision,
            time,
            global: if moved_global { global } else { self.0.global },
            objects,
            history: History::starting_at(revision),
        })
    }

    /// Returns the differences between revisions `from` and `to`, ordered by key. A key that was changed and changed back is left out.
    ///
    /// # Errors
    /// See [`HistoryReadError`].
    pub fn diff(&self, from: Revision, to: Revision, wanted: KeyFilter<'_>) -> Result<Vec<ResourceChange>, HistoryReadError> {
        self.check(from)?;
        self.check(to)?;
        let mut before = self.first_changes(from, to, wanted)?;
        let of_interest = |key: &ResourceKey| wanted.has(key) && before.contains_key(key);
        let wanted_after = match wanted {
            KeyFilter::Key(_) => wanted,
            KeyFilter::Matching(_) => KeyFilter::Matching(&of_interest),
        };
        let mut after = if before.is_empty() || to == self.0.revision() {
            BTreeMap::new()
        } else {
            self.first_changes(to, self.0.revision(), wanted_after)?
        };
        let mut found = Vec::new();
        while let Some((key, before)) = before.pop_first() {
            let after = after.remove(&key).unwrap_or_else(|| self.0.get(&key).cloned());
            let same = match (&before, &after) {
                (Some(before), Some(after)) => before.same_content(after) && before.owner == after.owner,
                (before, after) => before.is_none() && after.is_none(),
            };
            if !same {
                found.push(ResourceChange { key, before, after });
            }
        }
        Ok(found)
    }

    /// Lists what each revision after `from`, up to and including `to`, changed. Returns at most `most` entries, newest first. If `touching` is true,
    /// revisions that changed no matching key are left out.
    ///
    /// # Errors
    /// See [`HistoryReadError`].
    pub fn log(
        &self,
        from: Revision,
        to: Revision,
        wanted: KeyFilter<'_>,
        touching: bool,
        most: usize,
    ) -> Result<Vec<LogEntry>, HistoryReadError> {
        self.check(from)?;
        self.check(to)?;
        let mut found = Vec::new();
        for run in self.0.history.runs(from).rev() {
            if found.len() >= most {
                break;
            }
            match &run {
                Run::Packed(block) if block.head.first > to || (touching && !wanted.may_be_in(block)) => continue,
                Run::Recent(recent) if recent.revision > to => continue,
                _ => {}
            }
            let _ = visit(&run, wanted, true, &mut |met| {
                if met.revision > to || met.revision <= from || (touching && met.changes.is_empty()) {
                    return Ok(Continue(()));
                }
                found.push(LogEntry {
                    revision: met.revision,
                    at: met.at,
                    actor: met.actor.to_owned(),
                    global: met.global,
                    changes: met.changes.into_iter().map(|c| (c.key, c.operation)).collect(),
                });
                Ok(if found.len() < most { Continue(()) } else { Break(()) })
            })?;
        }
        Ok(found)
    }

    /// Returns the newest revision that the retention policy `keep` allows to be compacted at time `now`. Returns `None` if nothing may be
    /// compacted.
    pub fn floor_for(&self, keep: HistoryRetention, now: Timestamp) -> Option<Revision> {
        let oldest_kept = now.0.saturating_sub(u64::try_from(keep.age.as_millis()).unwrap_or(u64::MAX));
        let mut left = self.0.history.revisions();
        let mut floor = None;
        for run in self.0.history.runs(self.oldest()) {
            let (count, last, last_at) = match &run {
                Run::Packed(block) => (u64::from(block.head.revisions), block.head.last, block.head.last_at),
                Run::Recent(recent) => (1, recent.revision, recent.at.0),
            };
            left = left.saturating_sub(count);
            let too_many = left >= keep.revisions;
            let too_old = last_at < oldest_kept && left >= HistoryRetention::ALWAYS;
            if !too_many && !too_old {
                break;
            }
            floor = Some(last);
        }
        floor.filter(|floor| *floor > self.oldest())
    }

    /// For each matching key that changed in the range, returns its value before the first change.
    fn first_changes(&self, after: Revision, upto: Revision, wanted: KeyFilter<'_>) -> Result<Values, HistoryReadError> {
        let mut first = BTreeMap::new();
        self.walk(after, upto, wanted, &mut |met| {
            for change in met.changes {
                if let Entry::Vacant(place) = first.entry(change.key.clone()) {
                    place.insert(change.before()?);
                }
            }
            Ok(Continue(()))
        })?;
        Ok(first)
    }

    /// Calls `each` with the matching changes of every revision after `after`, up to and including `upto`, oldest first.
    fn walk(
        &self,
        after: Revision,
        upto: Revision,
        wanted: KeyFilter<'_>,
        each: &mut dyn FnMut(VisitedRevision<'_>) -> Flow,
    ) -> Result<(), HistoryReadError> {
        for run in self.0.history.runs(after) {
            match &run {
                Run::Packed(block) if block.head.first > upto => break,
                Run::Packed(block) if !wanted.may_be_in(block) => continue,
                Run::Recent(recent) if recent.revision > upto => break,
                _ => {}
            }
            let flow = visit(&run, wanted, false, &mut |met| {
                if met.revision <= after || met.revision > upto {
                    return Ok(Continue(()));
                }
                each(met)
            })?;
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }
}

type Values = BTreeMap<ResourceKey, Option<Arc<Resource>>>;
