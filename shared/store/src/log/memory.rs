//! In-memory index of the log: the position of every entry on disk, and the newest entries themselves. The index has no gaps between the purged entry
//! and the last one. An entry that is not on disk yet is always in memory.
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::sync::watch;

use super::segment_file::SegmentFile;
use super::{DiskWriteRefused, EntryId, Error, PersistedVote, WalEntry, WalFailure};

/// The position of an entry's record on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordPosition {
    pub segment: u64,
    pub offset: u64,
    pub size: usize,
}

#[derive(Debug)]
struct Slot<E> {
    term: u64,
    /// Length of the encoded entry.
    size: usize,
    place: Option<RecordPosition>,
    /// The cached entry. It is boxed, because most slots have none.
    item: Option<Box<E>>,
}

/// An entry in memory, or its position on disk.
#[derive(Debug)]
pub(super) enum Found<E> {
    Here(E),
    On {
        id: EntryId,
        place: RecordPosition,
        part: SegmentFile,
    },
}

/// The in-memory part of the log: the disk position of every entry, and a cache of the newest entries.
#[derive(Debug)]
pub(super) struct Memory<E> {
    pub vote: Option<PersistedVote>,
    pub committed: Option<EntryId>,
    pub purged: Option<EntryId>,
    /// The log index of the first entry in `slots`.
    first: u64,
    slots: VecDeque<Slot<E>>,
    /// The id of the entry that precedes the first entry in `slots`.
    base: Option<EntryId>,
    pub files: BTreeMap<u64, SegmentFile>,
    /// Entries with a lower log index are not cached in memory. Only their position on disk is kept.
    cached_from: u64,
    cached_bytes: usize,
    cache_limit: usize,
    failed: watch::Sender<Option<WalFailure>>,
    /// Why the disk refuses writes at the moment.
    refused: watch::Sender<Option<DiskWriteRefused>>,
    /// Number of syncs, and their total duration.
    pub syncs: (u64, Duration),
}

impl<E> Memory<E> {
    pub(super) fn new(base: Option<EntryId>, cache_limit: usize) -> Self {
        Self {
            vote: None,
            committed: None,
            purged: base,
            first: base.map_or(0, |id| id.index + 1),
            slots: VecDeque::new(),
            base,
            files: BTreeMap::new(),
            cached_from: 0,
            cached_bytes: 0,
            cache_limit,
            failed: watch::Sender::new(None),
            refused: watch::Sender::new(None),
            syncs: (0, Duration::ZERO),
        }
    }

    /// Returns the newest entry. If the log is empty, returns the newest purged entry.
    pub(super) fn last(&self) -> Option<EntryId> {
        match self.slots.back() {
            Some(slot) => Some(EntryId {
                term: slot.term,
                index: self.first + self.slots.len() as u64 - 1,
            }),
            None => self.base,
        }
    }

    /// Indexes of the entries that the log has.
    pub(super) fn range(&self) -> std::ops::Range<u64> {
        self.first..self.first + self.slots.len() as u64
    }

    fn slot(&mut self, index: u64) -> Option<&mut Slot<E>> {
        let nth = index.checked_sub(self.first)?;
        self.slots.get_mut(usize::try_from(nth).ok()?)
    }

    /// Adds an entry that follows the last one. `size` is the length of its encoding.
    pub(super) fn push(&mut self, id: EntryId, size: usize, item: Option<E>, place: Option<RecordPosition>) -> Result<(), Error> {
        self.may_follow(id)?;
        if self.last().is_none() {
            self.first = id.index;
        }
        if item.is_some() {
            self.cached_bytes += size;
        }
        self.slots.push_back(Slot {
            term: id.term,
            size,
            place,
            item: item.map(Box::new),
        });
        Ok(())
    }

    fn may_follow(&self, id: EntryId) -> Result<(), Error> {
        self.last().map_or(Ok(()), |last| follows(id, last))
    }

    /// Checks that these entries can be appended in this order, without a gap.
    pub(super) fn check_run(&self, ids: &[EntryId]) -> Result<(), Error> {
        ids.first().map_or(Ok(()), |first| self.may_follow(*first))?;
        ids.windows(2).try_for_each(|pair| match pair {
            [before, after] => follows(*after, *before),
            _ => Ok(()),
        })
    }

    /// Removes the entries after `to`. When the log's records are replayed at startup, `to` may be older than every entry in this index.
    pub(super) fn truncate_after(&mut self, to: Option<EntryId>) {
        let keep = to.map_or(0, |id| id.index + 1);
        while self.range().end > keep
            && let Some(slot) = self.slots.pop_back()
        {
            self.uncount(&slot);
        }
        if self.base.is_some_and(|base| base.index >= keep) {
            self.base = to.max(self.purged);
        }
        self.settle();
    }

    /// Updates the disk positions of the entries in log file `seq` after that file was re-encrypted. Entries that were truncated during the
    /// re-encryption stay removed.
    pub(super) fn moved(&mut self, seq: u64, part: SegmentFile, places: &[(EntryId, RecordPosition, RecordPosition)]) {
        for (id, from, to) in places {
            if let Some(slot) = self.slot(id.index).filter(|slot| slot.term == id.term && slot.place == Some(*from)) {
                slot.place = Some(*to);
            }
        }
        self.files.insert(seq, part);
    }

    /// Removes the entries up to `upto`. When a snapshot replaces the log, `upto` may be newer than the last entry.
    pub(super) fn purge(&mut self, upto: EntryId) {
        self.purged = self.purged.max(Some(upto));
        while self.first <= upto.index
            && let Some(slot) = self.slots.pop_front()
        {
            self.uncount(&slot);
            self.first += 1;
        }
        if self.base.is_none_or(|base| base.index < upto.index) && self.slots.is_empty() | (self.first == upto.index + 1) {
            self.base = Some(upto);
        }
        self.settle();
    }

    /// If the log has become empty, resets the log index at which `slots` starts.
    fn settle(&mut self) {
        if self.slots.is_empty() {
            self.first = self.base.map_or(0, |id| id.index + 1);
        }
    }

    fn uncount(&mut self, slot: &Slot<E>) {
        if slot.item.is_some() {
            self.cached_bytes = self.cached_bytes.saturating_sub(slot.size);
        }
    }

    /// Whether the first stored entry directly follows the last purged entry, without a gap.
    pub(super) fn is_whole(&self) -> bool {
        self.base.map(|id| id.index) <= self.purged.map(|id| id.index)
    }

    pub(super) fn cache_limit(&self) -> usize {
        self.cache_limit
    }

    /// Returns the failure that has stopped the log, or `None` while the log works.
    pub(super) fn failed(&self) -> Option<WalFailure> {
        self.failed.borrow().clone()
    }

    pub(super) fn watch_refused(&self) -> watch::Receiver<Option<DiskWriteRefused>> {
        self.refused.subscribe()
    }

    pub(super) fn is_refused(&self) -> bool {
        self.refused.borrow().is_some()
    }

    /// Sets or clears the reason why the disk refuses writes. Returns whether the disk has just started or stopped refusing.
    pub(super) fn refuse(&self, now: Option<DiskWriteRefused>) -> bool {
        let news = self.is_refused() != now.is_some();
        self.refused.send_if_modified(|known| {
            let changed = *known != now;
            *known = now;
            changed
        });
        news
    }

    pub(super) fn watch_failed(&self) -> watch::Receiver<Option<WalFailure>> {
        self.failed.subscribe()
    }

    /// Makes all further calls fail. Keeps and returns the first failure.
    pub(super) fn fail(&mut self, failure: WalFailure) -> WalFailure {
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert_with(|| failure.clone());
            first
        });
        self.failed().unwrap_or(failure)
    }
}

impl<E: WalEntry> Memory<E> {
    /// Records the position of an entry that was written (perhaps not synced). An entry that was truncated meanwhile is ignored.
    pub(super) fn written(&mut self, id: EntryId, place: RecordPosition) {
        let Some(slot) = self.slot(id.index) else { return };
        if slot.term != id.term {
            return;
        }
        slot.place = Some(place);
        self.evict();
    }

    fn evict(&mut self) {
        self.cached_from = self.cached_from.clamp(self.first, self.range().end);
        while self.cached_bytes > self.cache_limit {
            let index = self.cached_from;
            let Some(slot) = self.slot(index) else { return };
            if slot.place.is_none() {
                return;
            }
            if slot.item.take().is_some() {
                let size = slot.size;
                self.cached_bytes = self.cached_bytes.saturating_sub(size);
            }
            self.cached_from += 1;
        }
    }

    /// Finds the existing entries of `range`, oldest first. Returns as many as fit into `limit` bytes, but at least one.
    pub(super) fn find(&self, range: std::ops::Range<u64>, limit: usize) -> Result<Vec<Found<E>>, Error> {
        let kept = self.range();
        let (start, end) = (range.start.max(kept.start), range.end.min(kept.end));
        let mut found = Vec::new();
        let mut bytes = 0_usize;
        for index in start..end {
            let nth = usize::try_from(index - self.first).unwrap_or(usize::MAX);
            let Some(slot) = self.slots.get(nth) else { break };
            bytes = bytes.saturating_add(slot.size);
            if bytes > limit && !found.is_empty() {
                break;
            }
            let id = EntryId { term: slot.term, index };
            found.push(match (&slot.item, slot.place) {
                (Some(item), _) => Found::Here(E::clone(item)),
                (None, Some(place)) => match self.files.get(&place.segment) {
                    Some(part) => Found::On {
                        id,
                        place,
                        part: part.clone(),
                    },
                    None => {
                        return Err(Error::Hole {
                            got: id,
                            after: format!("what segment {} held", place.segment),
                        });
                    }
                },
                (None, None) => {
                    return Err(Error::Hole {
                        got: id,
                        after: "what memory held".to_owned(),
                    });
                }
            });
        }
        Ok(found)
    }
}

fn follows(id: EntryId, last: EntryId) -> Result<(), Error> {
    if id.index == last.index + 1 && id.term >= last.term {
        Ok(())
    } else {
        Err(Error::Hole {
            got: id,
            after: last.to_string(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> EntryId {
        EntryId { term, index }
    }

    fn filled(indexes: std::ops::RangeInclusive<u64>) -> Memory<()> {
        let mut memory = Memory::new(None, 0);
        for index in indexes {
            memory.push(id(1, index), 1, None, None).unwrap();
        }
        memory
    }

    #[test]
    fn push_rejects_index_gaps_and_falling_terms() {
        let mut memory = filled(0..=4);
        assert_eq!((memory.last(), memory.range()), (Some(id(1, 4)), 0..5));
        assert!(memory.push(id(1, 6), 1, None, None).is_err());
        assert!(memory.push(id(0, 5), 1, None, None).is_err(), "terms do not fall");
    }

    #[test]
    fn truncate_and_purge_adjust_the_index_range() {
        let mut memory = filled(0..=9);
        memory.truncate_after(Some(id(1, 7)));
        assert_eq!(memory.range(), 0..8);
        memory.purge(id(1, 3));
        assert_eq!(
            (memory.range(), memory.last(), memory.purged),
            (4..8, Some(id(1, 7)), Some(id(1, 3)))
        );
        memory.truncate_after(Some(id(1, 3)));
        assert_eq!((memory.range(), memory.last()), (4..4, Some(id(1, 3))));
        memory.push(id(2, 4), 1, None, None).unwrap();
        memory.purge(id(5, 20));
        assert_eq!((memory.range(), memory.last(), memory.is_whole()), (21..21, Some(id(5, 20)), true));
        memory.truncate_after(None);
        assert_eq!(memory.last(), Some(id(5, 20)), "what is purged stays purged");
    }

    #[test]
    fn whole_log_can_be_truncated() {
        let mut memory = filled(0..=9);
        memory.truncate_after(None);
        assert_eq!((memory.range(), memory.last()), (0..0, None));
        memory.push(id(3, 0), 1, None, None).unwrap();
    }

    #[test]
    fn log_opens_with_a_base_ahead_of_the_purge_marker() {
        // Simulate the replay at startup: the files with the entries up to 10 were deleted, but the purge record that allowed the deletion
        // has not been read yet.
        let mut memory: Memory<()> = Memory::new(Some(id(1, 10)), 0);
        memory.purged = None;
        assert!(!memory.is_whole());
        memory.truncate_after(Some(id(1, 5)));
        assert_eq!(memory.range(), 6..6);
        for index in 6..=20 {
            memory.push(id(2, index), 1, None, None).unwrap();
        }
        memory.purge(id(2, 12));
        assert_eq!((memory.range(), memory.is_whole()), (13..21, true));
    }
}
