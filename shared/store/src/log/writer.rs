//! The only code that writes the log. It turns jobs into records, in order, with one write and at most one sync per batch.
//!
//! - A batch is synced before the next one is written, and a job is acknowledged only after the sync that covers it.
//! - After a failure every job gets that error, and nothing more is written.
//! - A batch that the disk refused is retried with the same bytes at the same offset. No other batch is written before it.
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::handle::{FlushCallback, LogWriterGuard};
use super::memory::{Memory, RecordPosition};
use super::record::{self, Content};
use super::rewrite::Rewritten;
use super::segment::{self, Head, Sealing};
use super::segment_file::{self, SegmentFile};
use super::{DiskWriteRefused, EntryId, PersistedVote, WalEntry, WalFailure, WalOptions};
use crate::defects::{self, InjectedDefect};
use crate::disk::{self, DiskFile, FileSystem};
use crate::seal::{DataKey, DataKeyRing};

/// An operation that is queued for the log's writer.
pub(super) enum Op<E> {
    Append(Vec<E>),
    Vote(PersistedVote),
    /// Records the newest committed entry. It causes no sync, because after a crash the node learns the commit index from the leader again.
    Committed(EntryId),
    Truncate(Option<EntryId>),
    Purge(EntryId),
    /// Tries again to write the batch that the disk rejected.
    Retry,
    /// Starts a new file, with the active key.
    Roll,
    /// Renames a re-encrypted copy of a log file over the original.
    Replace(Box<Rewritten>),
    Close,
}

pub(super) struct Job<E> {
    pub op: Op<E>,
    pub done: Option<FlushCallback>,
}

impl<E> Job<E> {
    /// Reports that the job is durable.
    pub(super) fn acknowledge(&mut self) {
        if let Some(done) = self.done.take() {
            done(Ok(()));
        }
    }

    fn finish(self, result: Result<(), WalFailure>) {
        if let Some(done) = self.done {
            done(result);
        }
    }
}

/// Why a batch was not written.
#[derive(Debug)]
pub(super) enum WriteError {
    /// The disk refused the write before anything was synced. The same bytes can be written at the same offset later.
    Refused(io::Error),
    Failed(io::Error),
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

/// Classifies the error of a call that needs disk space, or that creates, renames or removes a file. Never use it for a sync.
pub(super) fn refused_or_failed(error: io::Error) -> WriteError {
    if disk::is_refusal(&error) {
        WriteError::Refused(error)
    } else {
        WriteError::Failed(error)
    }
}

/// Metadata about the batch of records that is encoded in the writer's buffer.
pub(super) struct Batch {
    /// Number of jobs from the front of `Writer::waiting` that this batch contains.
    jobs: usize,
    placed: Vec<(EntryId, RecordPosition)>,
    sync: bool,
    closes: bool,
    purges: bool,
}

/// The file that is being written.
#[derive(Debug)]
pub(super) struct Current {
    pub seq: u64,
    pub file: Arc<dyn DiskFile>,
    /// The key of the file's entries, or `None` if they are not encrypted.
    pub key: Option<Arc<DataKey>>,
    /// End of the written data, synced or not.
    pub written: u64,
    /// End of the synced data.
    pub durable: u64,
    /// Length of the file, including its preallocated space. All bytes after the offset `written` are zeros.
    pub reserved: u64,
    /// Whether the file's directory entry has been synced.
    pub named: bool,
}

/// The log's writer. It encodes queued jobs as records, and writes them to disk in batches.
pub(super) struct Writer<E> {
    pub disk: Arc<dyn FileSystem>,
    pub dir: PathBuf,
    pub options: WalOptions,
    pub keys: DataKeyRing,
    pub memory: Arc<Mutex<Memory<E>>>,
    pub current: Current,
    /// The log's state after all records so far. It becomes the head record of the next file.
    pub head: Head,
    /// For each log file, by file number: the highest log index in that file, or `None` if the file has no entry.
    pub newest_in: BTreeMap<u64, Option<u64>>,
    pub buf: Vec<u8>,
    /// Jobs whose callbacks have not run yet.
    pub waiting: Vec<Job<E>>,
    /// The batch in the buffer, if it was not written yet.
    pub batch: Option<Batch>,
    /// Why the last preallocation was refused, if it was.
    pub no_room: Option<String>,
    /// A value, such as the folder's lock, that is kept alive for as long as anything may be written.
    pub guard: Option<LogWriterGuard>,
}

impl<E: WalEntry> Writer<E> {
    /// Queues `jobs` behind the waiting jobs, and writes them all. Callbacks run on this thread.
    pub(super) fn process(&mut self, jobs: Vec<Job<E>>) {
        let retries = jobs.iter().any(|job| matches!(job.op, Op::Retry));
        self.waiting.extend(jobs.into_iter().filter(|job| !matches!(job.op, Op::Retry)));
        if retries && self.waiting.is_empty() {
            self.look_for_room();
        }
        while !self.waiting.is_empty() {
            let failed = self.memory.lock().failed();
            if let Some(failure) = failed {
                return self.give_up(failure);
            }
            let (what, error) = match self.write() {
                Ok(batch) => {
                    self.finish(&batch);
                    continue;
                }
                Err(WriteError::Refused(error)) if !self.waiting.iter().any(|job| matches!(job.op, Op::Close)) => {
                    return self.publish_disk_state(Some(error.to_string()));
                }
                // The log is being closed, so the rejected write would never be retried. Treat it as a failure.
                Err(WriteError::Refused(error)) => (
                    "the log is closed while the disk refuses writes: what was not written is lost, and was never acknowledged",
                    error,
                ),
                Err(WriteError::Failed(error)) => ("the log can no longer be written: this node stops", error),
            };
            tracing::error!(segment = self.current.seq, %error, "{what}");
            let failure = self.memory.lock().fail(WalFailure::Disk(error.to_string()));
            self.give_up(failure);
        }
    }

    /// Publishes whether the disk accepts writes.
    fn publish_disk_state(&self, reason: Option<String>) {
        let closed = self.batch.is_some() || !self.has_room();
        let refused = reason.clone().map(|reason| DiskWriteRefused { reason, closed });
        if !self.memory.lock().refuse(refused) {
            return;
        }
        match reason {
            Some(reason) => tracing::error!(
                segment = self.current.seq,
                reason,
                "the disk refuses writes: this node accepts none until it recovers"
            ),
            None => tracing::info!("the disk accepts writes again"),
        }
    }

    /// Runs the callbacks of the jobs in a batch that was written.
    fn finish(&mut self, batch: &Batch) {
        if batch.closes {
            // Mark the log as closed before the callback runs, so that the caller finds it closed.
            self.memory.lock().fail(WalFailure::Closed);
        }
        self.publish_disk_state(self.no_room.clone());
        let mut rewritten = Vec::new();
        for job in self.waiting.drain(..batch.jobs) {
            match job.op {
                Op::Replace(new) => rewritten.push(new),
                _ => job.finish(Ok(())),
            }
        }
        for new in rewritten {
            let is_there = new.seq < self.current.seq && self.newest_in.contains_key(&new.seq);
            new.take_place(&*self.disk, &self.dir, is_there, &self.memory);
        }
        if batch.purges {
            self.remove_old();
        }
    }

    /// Fails all jobs. Nothing is written any more.
    fn give_up(&mut self, failure: WalFailure) {
        if self.waiting.iter().any(|job| matches!(job.op, Op::Close)) {
            self.memory.lock().fail(WalFailure::Closed);
        }
        for job in self.waiting.drain(..) {
            job.finish(Err(failure.clone()));
        }
    }

    /// If the disk was rejecting writes, checks whether it has free space again. The writer calls this when no job is waiting.
    fn look_for_room(&mut self) {
        let refused = self.memory.lock().is_refused();
        if refused {
            self.buf.clear();
            // The result is not needed, because nothing is waiting to be written.
            let _ = self.reserve();
            self.publish_disk_state(self.no_room.clone());
        }
    }

    /// Encodes the waiting jobs, unless that was done before, and writes them with at most one sync.
    fn write(&mut self) -> Result<Batch, WriteError> {
        let batch = match self.batch.take() {
            Some(batch) => batch,
            None => {
                self.buf.clear();
                let key = self.keys.active();
                let is_other = key.as_ref().map(|key| key.id()) != self.current.key.as_ref().map(|key| key.id());
                if is_other || self.current.written >= self.options.segment_bytes {
                    self.roll(key)?;
                }
                let jobs = std::mem::take(&mut self.waiting);
                let encoded = self.encode(&jobs);
                self.waiting = jobs;
                encoded?
            }
        };
        if self.buf.is_empty() {
            if batch.sync && self.current.durable < self.current.written {
                self.sync()?;
            }
            return Ok(batch);
        }
        let written = self.reserve().and_then(|()| {
            let file = &self.current.file;
            file.write_at(self.current.written, &self.buf).map_err(refused_or_failed)
        });
        if let Err(trouble) = written
            && !(matches!(trouble, WriteError::Refused(_)) && defects::on(InjectedDefect::RefusedCountsAsWritten))
        {
            self.batch = Some(batch);
            return Err(trouble);
        }
        self.current.written += self.buf.len() as u64;
        self.current.reserved = self.current.reserved.max(self.current.written);
        if batch.closes {
            self.trim()?;
        }
        if !batch.placed.is_empty() {
            let mut memory = self.memory.lock();
            for (id, place) in &batch.placed {
                memory.written(*id, *place);
            }
        }
        if batch.sync {
            self.sync()?;
        }
        Ok(batch)
    }

    /// Puts the records of all waiting jobs into the buffer.
    fn encode(&mut self, jobs: &[Job<E>]) -> io::Result<Batch> {
        let mut batch = Batch {
            jobs: jobs.len(),
            placed: Vec::new(),
            sync: false,
            closes: false,
            purges: false,
        };
        let mut committed = None;
        for job in jobs {
            match &job.op {
                // Write only the newest commit record, and write it after the entries. A commit record must never refer to an entry that
                // comes later in the file.
                Op::Committed(id) => committed = committed.max(Some(*id)),
                Op::Append(entries) => {
                    for entry in entries {
                        batch.placed.push((entry.id(), self.append(entry)?));
                    }
                    batch.sync = true;
                }
                Op::Vote(vote) => {
                    self.head.vote = Some(*vote);
                    self.put(&Content::Vote(*vote));
                    batch.sync |= !defects::on(InjectedDefect::VoteNotSynced);
                }
                Op::Truncate(to) => {
                    self.head.last = (*to).max(self.head.purged);
                    if !defects::on(InjectedDefect::TruncateNotWritten) {
                        self.put(&Content::Truncate(*to));
                    }
                    batch.sync = true;
                }
                Op::Purge(upto) => {
                    self.purge(*upto);
                    batch.purges = true;
                    batch.sync = true;
                }
                // Request a sync, because the new file's directory entry becomes durable only with the file's first sync.
                Op::Roll => batch.sync = true,
                Op::Retry | Op::Replace(_) => {}
                Op::Close => {
                    self.put(&Content::Close);
                    batch.closes = true;
                    batch.sync = true;
                }
            }
        }
        if let Some(id) = committed
            && self.head.committed < Some(id)
        {
            self.head.committed = Some(id);
            self.put(&Content::Committed(id));
        }
        Ok(batch)
    }

    /// Adds a record to the batch. Returns its offset in the file, and its size.
    fn put(&mut self, content: &Content<'_>) -> (u64, usize) {
        record::encode(&mut self.buf, self.current.seq, self.current.written, self.current.durable, content)
    }

    fn append(&mut self, entry: &E) -> io::Result<RecordPosition> {
        let (id, begin) = (entry.id(), self.current.written + self.buf.len() as u64);
        let payload = segment_file::seal(self.current.key.as_deref(), id, self.current.seq, begin, entry.encode())?;
        let (offset, size) = self.put(&Content::Entry(id, &payload));
        self.head.last = Some(id);
        let newest = self.newest_in.entry(self.current.seq).or_default();
        *newest = (*newest).max(Some(id.index));
        Ok(RecordPosition {
            segment: self.current.seq,
            offset,
            size,
        })
    }

    fn purge(&mut self, upto: EntryId) {
        self.head.purged = self.head.purged.max(Some(upto));
        self.head.last = self.head.last.max(self.head.purged);
        let current = self.current.seq;
        let needed = self
            .newest_in
            .iter()
            .find(|(seq, newest)| **seq == current || **newest > Some(upto.index));
        self.head.first_segment = needed.map_or(current, |(seq, _)| *seq);
        self.put(&Content::Purge {
            upto,
            first_segment: self.head.first_segment,
        });
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        let begun = Instant::now();
        let synced = self.current.file.sync_data();
        let took = begun.elapsed();
        {
            let mut memory = self.memory.lock();
            let (count, time) = memory.syncs;
            memory.syncs = (count + 1, time + took);
        }
        if !defects::on(InjectedDefect::FailedSyncIgnored) {
            synced?;
        }
        if !self.current.named {
            if !defects::on(InjectedDefect::FolderOfLogNotSynced) {
                self.disk.sync_dir(&self.dir)?;
            }
            self.current.named = true;
        }
        self.current.durable = self.current.written;
        Ok(())
    }

    /// Adds the current log file to the in-memory index, and puts the file header and the `Head` record into the write buffer.
    pub(super) fn open_current(&mut self) {
        let seq = self.current.seq;
        let part = SegmentFile {
            file: self.current.file.clone(),
            key: self.current.key.clone(),
        };
        let sealing = part.key_id().map(|key| Sealing { key, instead: None });
        self.memory.lock().files.insert(seq, part);
        self.newest_in.insert(seq, None);
        self.buf.extend_from_slice(&segment::header(seq, sealing.is_some()));
        let mut head = self.head.encode();
        head.extend(sealing.iter().flat_map(Sealing::encode));
        self.put(&Content::Head(&head));
    }

    /// Writes and syncs the start of a new log file: the file header and the `Head` record.
    pub(super) fn flush_head(&mut self) -> io::Result<()> {
        self.current.file.write_at(0, &self.buf)?;
        self.current.written = self.buf.len() as u64;
        self.current.reserved = self.current.written;
        self.buf.clear();
        self.sync()
    }

    /// Deletes the files that the last synced purge record has made obsolete. If that fails, they are deleted when the log is next opened.
    fn remove_old(&mut self) {
        let old: Vec<u64> = self.newest_in.range(..self.head.first_segment).map(|(seq, _)| *seq).collect();
        for seq in old {
            let path = segment::path(&self.dir, seq);
            if let Err(error) = self.disk.remove(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove an old log segment");
                return;
            }
            self.newest_in.remove(&seq);
            self.memory.lock().files.remove(&seq);
        }
    }
}

/// Creates an empty log file with the number `seq`.
pub(super) fn begin(disk: &dyn FileSystem, dir: &std::path::Path, seq: u64, key: Option<Arc<DataKey>>) -> io::Result<Current> {
    let file = disk.create(&segment::path(dir, seq))?;
    Ok(Current {
        seq,
        file,
        key,
        written: 0,
        durable: 0,
        reserved: 0,
        named: false,
    })
}
