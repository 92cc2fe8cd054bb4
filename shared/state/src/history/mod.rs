//! Stores the changes of each revision. The newest revisions are kept uncompressed, and older ones are compressed ("packed") into blocks.
//! [`crate::past`] reads them.
//!
//! The stored history depends only on the calls that add and forget revisions, so every replica packs the same revisions into the same blocks.
//! Clones share all data. Memory is always bounded ([`MAX_REVISIONS`], [`MAX_BYTES`]). `apply` never reads a block.
//!
//! Memory use per revision, not counting its Raft log entry: each of the newest [`RECENT_REVISIONS`] revisions takes 2 to 4 KiB for the values that
//! it replaced. An older revision stores those values as compressed JSON, plus 4 bytes of index per change. For policies of half a KiB, an
//! older revision takes 90 to 250 bytes, as measured by `tests/it/history_cost.rs`.
mod block;
#[cfg(test)]
mod tests;

use std::{ops::Bound, sync::Arc};

use rpds::RedBlackTreeMapSync;
use ursa_model::Timestamp;

use crate::{
    change::{GlobalRevision, Revision, RevisionChanges},
    weight,
};

pub(crate) use block::{Block, Damaged, Packed, PackedChange, hash};

/// Number of recent revisions that are kept uncompressed. Watchers, reconnecting zones and the cache read these revisions to catch up.
pub const RECENT_REVISIONS: usize = 10_000;
/// Maximum total number of resource changes in the uncompressed recent revisions. This limit is needed because one revision may change many
/// resources. The newest revision is never compressed, even if it exceeds the limit.
const RECENT_CHANGES: usize = 50_000;
/// Maximum total size of the replaced values that the uncompressed recent revisions keep. Without it, 10,000 changes of a large resource
/// would fill the memory. The newest revision is never compressed, even if it exceeds the limit.
const RECENT_BYTES: u64 = 256 << 20;
/// Number of revisions in a block. A block is large enough to compress well, and small enough to unpack in much less than a millisecond.
const BLOCK: usize = 64;
/// Maximum uncompressed size of the replaced values in one history block. It limits the work per block, which is compressed and
/// decompressed as a whole. A block with a single revision may be larger.
const BLOCK_BYTES: u64 = 4 << 20;
/// Maximum number of revisions that are kept, regardless of the configured retention.
pub const MAX_REVISIONS: u64 = 1_000_000;
/// Maximum uncompressed size of the replaced resource values in all history blocks, regardless of the configured retention.
pub const MAX_BYTES: u64 = 1 << 30;

/// The size limits of a [`History`]. Only tests use other values than the defaults.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HistoryLimits {
    pub(crate) recent: usize,
    pub(crate) recent_changes: usize,
    pub(crate) recent_bytes: u64,
    pub(crate) block: usize,
    pub(crate) block_bytes: u64,
    pub(crate) revisions: u64,
    pub(crate) bytes: u64,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self {
            recent: RECENT_REVISIONS,
            recent_changes: RECENT_CHANGES,
            recent_bytes: RECENT_BYTES,
            block: BLOCK,
            block_bytes: BLOCK_BYTES,
            revisions: MAX_REVISIONS,
            bytes: MAX_BYTES,
        }
    }
}

/// How much history is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetainedHistorySize {
    pub revisions: u64,
    /// Size of the replaced resource values in the compressed history blocks, before compression. `packed_bytes` is the size after
    /// compression.
    pub bytes: u64,
    pub packed_bytes: u64,
    pub blocks: u64,
}

/// The changes of each retained revision. Recent revisions are kept as they were applied, and older ones are packed into blocks.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) window: HistoryLimits,
    recent: RedBlackTreeMapSync<Revision, Arc<RevisionChanges>>,
    recent_changes: usize,
    recent_bytes: u64,
    /// The blocks, keyed by their last revision.
    blocks: RedBlackTreeMapSync<Revision, Arc<Block>>,
    packed: RetainedHistorySize,
    /// The history floor. The changes of this revision and of all earlier revisions have been discarded.
    floor: Revision,
}

/// Size of the values that a revision replaced or deleted. New values do not count: they are either current, or the old values of a later revision.
fn old_values(changes: &RevisionChanges) -> u64 {
    let before = changes.changes.iter().filter_map(|change| change.before.as_deref());
    before.map(weight::of).sum()
}

/// A part of the history: either a block of revisions, oldest first, or one recent revision.
pub(crate) enum Run<'a> {
    Packed(&'a Block),
    Recent(&'a RevisionChanges),
}

impl History {
    pub(crate) fn starting_at(floor: Revision) -> Self {
        Self { floor, ..Self::default() }
    }

    /// Adds a revision to the uncompressed part of the history, without enforcing any limit. Used when a snapshot is loaded.
    pub(crate) fn restore(&mut self, entry: Arc<RevisionChanges>) {
        self.recent_changes += entry.changes.len();
        self.recent_bytes += old_values(&entry);
        self.recent.insert_mut(entry.revision, entry);
    }

    /// Adds the newest revision. Packs and forgets old revisions as the limits require.
    pub(crate) fn push(&mut self, entry: Arc<RevisionChanges>) {
        self.restore(entry);
        while self.recent.size() >= self.window.recent + self.window.block
            || (self.recent_changes > self.window.recent_changes || self.recent_bytes > self.window.recent_bytes) && self.recent.size() > 1
        {
            self.pack();
        }
        while self.revisions() > self.window.revisions || self.packed.bytes > self.window.bytes {
            match self.blocks.first().map(|(last, _)| *last) {
                Some(last) => self.forget(last),
                None => break,
            }
        }
    }

    /// Compresses the oldest uncompressed revisions into a block. The newest revision always stays uncompressed.
    fn pack(&mut self) {
        let most = self.window.block.min(self.recent.size().saturating_sub(1));
        let mut bytes = 0;
        let oldest = self.recent.values().take(most).take_while(|changes| {
            let first = bytes == 0;
            bytes += old_values(changes);
            first || bytes <= self.window.block_bytes
        });
        let oldest: Vec<Arc<RevisionChanges>> = oldest.cloned().collect();
        let Some(last) = oldest.last().map(|c| c.revision) else { return };
        for changes in &oldest {
            self.drop_recent(changes.revision);
        }
        match Block::of(&oldest) {
            Some(block) => self.insert_block(Arc::new(block)),
            // If the revisions cannot be encoded, discard them. This is not expected, because a resource can always be encoded.
            None => self.forget(last),
        }
    }

    pub(crate) fn insert_block(&mut self, block: Arc<Block>) {
        self.packed.revisions += u64::from(block.head.revisions);
        self.packed.bytes += u64::from(block.head.bytes);
        self.packed.packed_bytes += block.packed_len();
        self.packed.blocks += 1;
        self.blocks.insert_mut(block.head.last, block);
    }

    fn drop_recent(&mut self, revision: Revision) {
        if let Some(changes) = self.recent.get(&revision) {
            self.recent_changes = self.recent_changes.saturating_sub(changes.changes.len());
            self.recent_bytes = self.recent_bytes.saturating_sub(old_values(changes));
            self.recent.remove_mut(&revision);
        }
    }

    /// Forgets what changed up to and including `floor`.
    pub(crate) fn forget(&mut self, floor: Revision) {
        self.floor = self.floor.max(floor);
        while let Some(block) = self.blocks.first().map(|(_, b)| b.clone()).filter(|b| b.head.last <= floor) {
            self.packed.revisions -= u64::from(block.head.revisions);
            self.packed.bytes -= u64::from(block.head.bytes);
            self.packed.packed_bytes -= block.packed_len();
            self.packed.blocks -= 1;
            self.blocks.remove_mut(&block.head.last);
        }
        while let Some(oldest) = self.recent.first().map(|(r, _)| *r).filter(|r| *r <= floor) {
            self.drop_recent(oldest);
        }
    }

    /// Removes the newest revision, to build the view of an earlier one.
    pub(crate) fn remove_newest(&mut self, newest: Revision) {
        self.drop_recent(newest);
    }

    /// The newest revision that is kept, and its time.
    pub(crate) fn newest(&self) -> Option<(Revision, Timestamp)> {
        let recent = self.recent.last().map(|(r, c)| (*r, c.at));
        recent.or_else(|| self.blocks.last().map(|(r, b)| (*r, Timestamp(b.head.last_at))))
    }

    /// In a zone's store: the newest revision of the global control plane that the retained history records.
    pub(crate) fn newest_global(&self) -> Option<GlobalRevision> {
        let recent = self.recent.values().rev().find_map(|c| c.global);
        recent.or_else(|| self.blocks.values().rev().find_map(|b| b.head.global))
    }

    pub(crate) fn floor(&self) -> Revision {
        self.floor
    }

    pub(crate) fn recent_bytes(&self) -> u64 {
        self.recent_bytes
    }

    /// The revision at which the uncompressed part of the history starts. The changes of all later revisions are available uncompressed.
    pub(crate) fn recent_floor(&self) -> Revision {
        self.floor.max(self.blocks.last().map_or(0, |(last, _)| *last))
    }

    pub(crate) fn recent_after(&self, revision: Revision) -> impl DoubleEndedIterator<Item = &Arc<RevisionChanges>> {
        self.recent.range((Bound::Excluded(revision), Bound::Unbounded)).map(|(_, c)| c)
    }

    pub(crate) fn recent(&self) -> impl DoubleEndedIterator<Item = &Arc<RevisionChanges>> {
        self.recent.values()
    }

    pub(crate) fn blocks(&self) -> impl DoubleEndedIterator<Item = &Arc<Block>> {
        self.blocks.values()
    }

    /// Iterates over the blocks and recent revisions that come after revision `after`, oldest first. The first block may also contain
    /// earlier revisions.
    pub(crate) fn runs(&self, after: Revision) -> impl DoubleEndedIterator<Item = Run<'_>> {
        let after = after.max(self.floor);
        let blocks = self.blocks.range((Bound::Excluded(after), Bound::Unbounded));
        blocks
            .map(|(_, block)| Run::Packed(block))
            .chain(self.recent_after(after).map(|changes| Run::Recent(changes)))
    }

    /// Number of stored revisions. The count may include up to one block of revisions that are already compacted and can no longer be read.
    pub(crate) fn revisions(&self) -> u64 {
        self.packed.revisions + self.recent.size() as u64
    }

    pub(crate) fn kept(&self) -> RetainedHistorySize {
        RetainedHistorySize {
            revisions: self.revisions(),
            ..self.packed
        }
    }
}
