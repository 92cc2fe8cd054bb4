//! Preallocated space of the log. It makes syncs cheaper and shows early that the disk is full.
//!
//! Some space is always preallocated after the last record. When the disk is full, votes and the records for commits and purges still fit
//! there, so the node can still follow, vote and purge. Only entries need more space, and the callers stop submitting them. On a file
//! system that cannot preallocate, or does not guarantee the space, the write itself fails instead. `tests/full.rs` here rejects writes at
//! random points, also with power losses.
use std::io;
use std::sync::Arc;

use super::WalEntry;
use super::writer::{self, WriteError, Writer, refused_or_failed};
use crate::disk;
use crate::seal::DataKey;

/// Each preallocation step is the segment size divided by this number.
const RESERVED_PART: u64 = 4;
/// Minimum number of bytes to preallocate when checking for free space.
const PROBE: u64 = 4096;

impl<E: WalEntry> Writer<E> {
    /// Preallocates more space in the current log file, if too little would be left after the write buffer is written. On a file system
    /// without preallocation, the log still works, but more slowly.
    ///
    /// # Errors
    /// [`WriteError::Refused`]: the disk is full, and the buffer does not fit into the preallocated space.
    pub(super) fn reserve(&mut self) -> Result<(), WriteError> {
        let end = self.current.written + self.buf.len() as u64;
        if end + self.room() <= self.current.reserved && self.no_room.is_none() {
            return Ok(());
        }
        match self.take_to(end + self.room() + self.part()) {
            Some(refusal) if end > self.current.reserved => Err(WriteError::Refused(refusal)),
            _ => Ok(()),
        }
    }

    /// Whether at least half of the preallocated space is left. The log accepts new entries only while this is true, which lets a follower
    /// with a full disk keep up for a while. The other half is reserved for a batch that was already submitted. Without this reserve, that
    /// batch could block a vote that is queued behind it.
    pub(super) fn has_room(&self) -> bool {
        self.current.written + self.room() / 2 <= self.current.reserved
    }

    fn room(&self) -> u64 {
        self.options.room_bytes
    }

    fn part(&self) -> u64 {
        self.options.segment_bytes / RESERVED_PART
    }

    /// Preallocates space up to this offset. Returns the reason if the disk refused.
    fn take_to(&mut self, upto: u64) -> Option<io::Error> {
        let reserved = self.current.reserved;
        let upto = if upto > reserved { upto } else { reserved + PROBE };
        let refusal = match self.current.file.reserve(reserved, upto - reserved) {
            Ok(()) => {
                self.current.reserved = upto;
                None
            }
            Err(error) if disk::is_refusal(&error) => Some(error),
            Err(error) => {
                tracing::debug!(%error, "no space can be reserved for the log");
                None
            }
        };
        self.no_room = refusal.as_ref().map(ToString::to_string);
        refusal
    }

    /// Releases unused preallocated space. Durable with the next sync.
    pub(super) fn trim(&mut self) -> Result<(), WriteError> {
        if self.current.reserved > self.current.written {
            self.current.file.set_len(self.current.written).map_err(refused_or_failed)?;
            self.current.reserved = self.current.written;
        }
        Ok(())
    }

    /// Starts the next log file. First it releases the current file's unused space and syncs that file, because recovery expects every file
    /// except the newest to be complete. If the disk has no space for another file, the log continues to use the current one.
    pub(super) fn roll(&mut self, key: Option<Arc<DataKey>>) -> Result<(), WriteError> {
        if self.take_to(self.current.reserved + self.room() + self.part()).is_some() {
            return Ok(());
        }
        let is_trimmed = self.current.reserved == self.current.written;
        self.trim()?;
        if !is_trimmed || self.current.durable < self.current.written {
            self.sync()?;
        }
        match writer::begin(&*self.disk, &self.dir, self.current.seq + 1, key) {
            Ok(next) => {
                self.head.previous_len = Some(self.current.written);
                self.current = next;
                self.open_current();
            }
            Err(error) if disk::is_refusal(&error) => self.no_room = Some(error.to_string()),
            Err(error) => return Err(WriteError::Failed(error)),
        }
        Ok(())
    }
}
