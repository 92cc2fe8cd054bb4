//! The handle to the log. It appends and reads entries, and records votes, commits, truncations and purges.
//!
//! Calls take effect on disk in the order in which they return. An entry can be read as soon as its call returns, before it is durable.
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use super::memory::{Found, Memory};
use super::writer::{Job, Op, Writer};
use super::{DiskWriteRefused, EntryId, Error, PersistedVote, WalEntry, WalFailure, WalOptions, record, recover, rewrite, segment};
use crate::defects::{self, InjectedDefect};
use crate::disk::{self, FileSystem};
use crate::seal::DataKeyRing;

/// A callback that runs once a write to the log is durable, or once it is certain that the write will never be durable. It runs on the
/// writer's thread and must not block.
pub type FlushCallback = Box<dyn FnOnce(Result<(), WalFailure>) + Send>;

/// A value that the log keeps alive until its writer has ended. An example is the data folder's lock, which keeps other processes out while the
/// writer can still write.
pub type LogWriterGuard = Box<dyn std::any::Any + Send>;

/// Summary of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    pub vote: Option<PersistedVote>,
    /// Newest entry known to be committed. It may be too low after a crash.
    pub committed: Option<EntryId>,
    /// The newest entry that was purged.
    pub purged: Option<EntryId>,
    /// The newest entry. If the log is empty, this is the newest purged entry.
    pub last: Option<EntryId>,
}

/// Handle to the log. Clones share it. The writer ends when all of them are dropped, see also [`WriteAheadLog::close`].
pub struct WriteAheadLog<E> {
    disk: Arc<dyn FileSystem>,
    dir: Arc<Path>,
    keys: DataKeyRing,
    memory: Arc<Mutex<Memory<E>>>,
    queue: Queue<E>,
}

enum Queue<E> {
    /// The writer runs on its own thread, as it does for real disks. It writes all queued jobs as one batch, and new jobs queue up during
    /// the sync. The watch receiver closes when the thread has ended.
    Thread(mpsc::Sender<Job<E>>, watch::Receiver<()>),
    /// The writer runs on the caller's thread. This is for simulated disks that never block.
    Inline(Arc<Mutex<Writer<E>>>),
}

impl<E> Clone for WriteAheadLog<E> {
    fn clone(&self) -> Self {
        let queue = match &self.queue {
            Queue::Thread(sender, ended) => Queue::Thread(sender.clone(), ended.clone()),
            Queue::Inline(writer) => Queue::Inline(writer.clone()),
        };
        Self {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            keys: self.keys.clone(),
            memory: self.memory.clone(),
            queue,
        }
    }
}

impl<E> std::fmt::Debug for WriteAheadLog<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteAheadLog").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl<E: WalEntry> WriteAheadLog<E> {
    /// Opens the log in `dir`, and creates it if it is missing. Entries are encrypted with `keys`. Blocks on the disk. `guard` is dropped
    /// once the writer has stopped. That happens in [`WriteAheadLog::close`], or some time after the last handle is dropped.
    ///
    /// # Errors
    /// See [`Error`]. A torn tail (an incomplete last write) is repaired and is not an error.
    pub fn open(
        disk: Arc<dyn FileSystem>,
        dir: &Path,
        options: WalOptions,
        keys: &DataKeyRing,
        guard: Option<LogWriterGuard>,
    ) -> Result<Self, Error> {
        let mut writer = recover::open(&disk, dir, options, keys)?;
        writer.guard = guard;
        let memory = writer.memory.clone();
        let dir_name: Arc<Path> = dir.into();
        let queue = if disk.waits() {
            let (sender, receiver) = mpsc::channel(options.queue.max(1));
            let (running, ended) = watch::channel(());
            let spawned = std::thread::Builder::new()
                .name("log-writer".to_owned())
                .spawn(move || run(writer, receiver, running));
            spawned.map_err(|source| Error::Io {
                action: "start the writer of",
                path: dir.to_owned(),
                source,
            })?;
            Queue::Thread(sender, ended)
        } else {
            aside(writer)
        };
        Ok(Self {
            disk,
            dir: dir_name,
            keys: keys.clone(),
            memory,
            queue,
        })
    }

    /// Returns the state of the log, including the effects of queued writes that are not durable yet.
    pub fn state(&self) -> LogState {
        let memory = self.memory.lock();
        LogState {
            vote: memory.vote,
            committed: memory.committed,
            purged: memory.purged,
            last: memory.last(),
        }
    }

    /// Number of syncs since the log was opened, and their total duration.
    pub fn syncs(&self) -> (u64, Duration) {
        self.memory.lock().syncs
    }

    /// Returns a watch that becomes `Some` when the log has failed or is closed.
    pub fn failure(&self) -> watch::Receiver<Option<WalFailure>> {
        self.memory.lock().watch_failed()
    }

    /// Returns a watch channel that holds the error while the disk rejects writes. The log continues to write into its preallocated space.
    /// When that space is used up, writes wait, see [`WriteAheadLog::retry`].
    pub fn refused(&self) -> watch::Receiver<Option<DiskWriteRefused>> {
        self.memory.lock().watch_refused()
    }

    /// Makes the log's writer check whether the disk accepts writes again. If it does, the writer performs the writes that are waiting.
    /// Submitting any other write triggers this check too.
    ///
    /// # Errors
    /// The log accepts no more calls.
    pub async fn retry(&self) -> Result<(), Error> {
        self.submit(Op::Retry, None).await
    }

    /// Appends entries at the end of the log. They can be read as soon as this call returns, and `done` is called when they are durable.
    /// The call waits only for space in the writer's queue. It is cancel-safe: if the future is dropped before it completes, nothing is
    /// appended.
    ///
    /// # Errors
    /// Fails with [`Error::Hole`], or if the log accepts no more calls. `done` is not called in either case.
    pub async fn append(&self, entries: Vec<E>, done: FlushCallback) -> Result<(), Error> {
        self.submit(Op::Append(entries), Some(done)).await
    }

    /// Saves the vote. Durable on return.
    ///
    /// # Errors
    /// After an error, the vote may or may not be durable.
    pub async fn save_vote(&self, vote: PersistedVote) -> Result<(), Error> {
        self.submit_and_wait(Op::Vote(vote)).await
    }

    /// Records that all entries up to `id` are committed. The record becomes durable only with the next sync, so a crash may lose it.
    ///
    /// # Errors
    /// The log accepts no more calls.
    pub async fn save_committed(&self, id: EntryId) -> Result<(), Error> {
        self.submit(Op::Committed(id), None).await
    }

    /// Removes the entries after `to`, or all of them for `None`. Durable on return.
    ///
    /// # Errors
    /// After an error, the removal may or may not be durable.
    pub async fn truncate_after(&self, to: Option<EntryId>) -> Result<(), Error> {
        self.submit_and_wait(Op::Truncate(to)).await
    }

    /// Removes the entries up to `upto`. They cannot be read after the return. Their files are deleted once the removal is durable.
    ///
    /// # Errors
    /// The log accepts no more calls.
    pub async fn purge(&self, upto: EntryId) -> Result<(), Error> {
        self.submit(Op::Purge(upto), None).await
    }

    /// Closes the log and marks it as cleanly closed. Later writes are refused, but reads still work.
    ///
    /// # Errors
    /// An earlier write had failed, or the close record could not be written.
    pub async fn close(&self) -> Result<(), Error> {
        self.submit_and_wait(Op::Close).await?;
        if let Queue::Thread(_, ended) = &self.queue {
            // No value is ever sent. This returns when the thread has ended and has dropped its guard.
            let _ = ended.clone().changed().await;
        }
        Ok(())
    }

    /// Reads the existing entries of `range`, oldest first. Returns as many as fit into `limit` bytes, but at least one.
    ///
    /// # Errors
    /// A file system error, or damage that occurred after the log was opened.
    pub async fn read(&self, range: Range<u64>, limit: usize) -> Result<Vec<E>, Error> {
        let found = self.memory.lock().find(range, limit)?;
        if found.iter().all(|found| matches!(found, Found::Here(_))) || !self.disk.waits() {
            return resolve(found, &self.dir);
        }
        let dir = self.dir.clone();
        let path = dir.to_path_buf();
        let read = disk::run(&*self.disk, move || Ok(resolve(found, &dir))).await;
        read.map_err(|source| Error::Io {
            action: "read entries of",
            path,
            source,
        })?
    }

    /// Numbers of the files that are not encrypted with the active key.
    pub(crate) fn foreign(&self) -> Vec<u64> {
        let (active, memory) = (self.keys.active_id(), self.memory.lock());
        let parts = memory.files.iter();
        parts.filter(|(_, part)| part.key_id() != active).map(|(seq, _)| *seq).collect()
    }

    /// Encrypts everything with the active key: new entries from now on, and every older file.
    ///
    /// # Errors
    /// After an error, some files may still use an old key. No data is lost.
    pub(crate) async fn reseal(&self) -> Result<(), Error> {
        if self.foreign().is_empty() {
            return Ok(());
        }
        self.submit_and_wait(Op::Roll).await?;
        let current = self.memory.lock().files.keys().next_back().copied();
        for seq in self.foreign().into_iter().filter(|seq| Some(*seq) != current) {
            let key = self.keys.active();
            let part = self.memory.lock().files.get(&seq).cloned();
            let (Some(part), Some(key)) = (part, key) else { continue };
            let (disk, dir) = (self.disk.clone(), self.dir.clone());
            let path = segment::path(&dir, seq);
            let failed = |source| Error::Io {
                action: "encrypt anew",
                path,
                source,
            };
            let work = move || Ok::<_, io::Error>(rewrite::rewrite(&*disk, &dir, seq, &part, key)?);
            let replaced = async {
                let mut new = disk::run(&*self.disk, work).await?;
                let (told, done) = oneshot::channel();
                new.done = Some(told);
                self.submit(Op::Replace(Box::new(new)), None).await?;
                done.await.map_err(io::Error::other)?
            };
            replaced.await.map_err(failed)?;
        }
        match self.foreign().is_empty() {
            true => Ok(()),
            // A file still uses an old key. This happens while the disk is full, because the writer then cannot start a new file.
            false => Err(Error::Io {
                action: "encrypt anew all of",
                path: self.dir.to_path_buf(),
                source: io::ErrorKind::StorageFull.into(),
            }),
        }
    }

    async fn submit_and_wait(&self, op: Op<E>) -> Result<(), Error> {
        let (sender, receiver) = oneshot::channel();
        let done: FlushCallback = Box::new(move |result| {
            // The caller may have given up waiting.
            let _ = sender.send(result);
        });
        self.submit(op, Some(done)).await?;
        match receiver.await {
            Ok(result) => Ok(result?),
            Err(_) => Err(WalFailure::Disk("its writer ended".to_owned()).into()),
        }
    }

    async fn submit(&self, op: Op<E>, done: Option<FlushCallback>) -> Result<(), Error> {
        match &self.queue {
            Queue::Thread(sender, _) => {
                let closed = |_| {
                    self.memory
                        .lock()
                        .failed()
                        .unwrap_or(WalFailure::Disk("its writer ended".to_owned()))
                };
                let permit = sender.reserve().await.map_err(closed)?;
                // The in-memory index and the writer's queue are changed under one lock, so both see the jobs in the same order.
                let mut memory = self.memory.lock();
                admit(&mut memory, &op)?;
                let early = defects::on(InjectedDefect::AnswerBeforeSync) && matches!(op, Op::Append(_));
                let mut job = Job { op, done };
                if early {
                    job.acknowledge();
                }
                permit.send(job);
                Ok(())
            }
            Queue::Inline(_) => self.submit_batch(vec![Job { op, done }]),
        }
    }

    /// Submits several jobs that are written with one sync. Use it only with simulated disks that never block.
    pub(super) fn submit_batch(&self, jobs: Vec<Job<E>>) -> Result<(), Error> {
        let Queue::Inline(writer) = &self.queue else { return Ok(()) };
        let mut writer = writer.lock();
        for job in &jobs {
            admit(&mut self.memory.lock(), &job.op)?;
        }
        writer.process(jobs);
        Ok(())
    }
}

/// Applies a write operation to the log's in-memory index. Returns an error if the log rejects the operation.
fn admit<E: WalEntry>(memory: &mut Memory<E>, op: &Op<E>) -> Result<(), Error> {
    if let Some(failure) = memory.failed() {
        return Err(failure.into());
    }
    match op {
        Op::Append(entries) => {
            let ids: Vec<EntryId> = entries.iter().map(WalEntry::id).collect();
            memory.check_run(&ids)?;
            for entry in entries {
                memory.push(entry.id(), entry.encode().len(), Some(entry.clone()), None)?;
            }
        }
        Op::Vote(vote) => memory.vote = Some(*vote),
        Op::Committed(id) => memory.committed = memory.committed.max(Some(*id)),
        Op::Truncate(to) => memory.truncate_after(*to),
        Op::Purge(upto) => memory.purge(*upto),
        Op::Roll | Op::Replace(_) | Op::Retry | Op::Close => {}
    }
    Ok(())
}

/// Loop of the writer's thread.
fn run<E: WalEntry>(mut writer: Writer<E>, mut queue: mpsc::Receiver<Job<E>>, running: watch::Sender<()>) {
    let memory = writer.memory.clone();
    let limit = writer.options.batch_bytes;
    let work = std::panic::AssertUnwindSafe(|| {
        while let Some(first) = queue.blocking_recv() {
            let jobs = gather(first, &mut queue, limit);
            let closes = jobs.iter().any(|job| matches!(job.op, Op::Close));
            writer.process(jobs);
            if closes {
                return;
            }
        }
    });
    if std::panic::catch_unwind(work).is_err() {
        memory.lock().fail(WalFailure::Disk("its writer panicked".to_owned()));
    }
    drop(writer.guard.take());
    drop(running);
}

/// Collects the next batch of writes: `first`, and the jobs that are already in `queue`, until the batch has `limit` bytes.
pub(super) fn gather<E: WalEntry>(first: Job<E>, queue: &mut mpsc::Receiver<Job<E>>, limit: usize) -> Vec<Job<E>> {
    let mut bytes = weight(&first.op);
    let mut jobs = vec![first];
    while bytes < limit
        && let Ok(job) = queue.try_recv()
    {
        bytes += weight(&job.op);
        jobs.push(job);
    }
    jobs
}

/// Sets up the log's writer for a simulated disk. The writer runs on the caller's thread, or as a task if syncs take simulated time.
fn aside<E: WalEntry>(writer: Writer<E>) -> Queue<E> {
    #[cfg(any(test, debug_assertions))]
    if writer.disk.sync_time().is_some() {
        let (sender, receiver) = mpsc::channel(writer.options.queue.max(1));
        let (running, ended) = watch::channel(());
        super::testing::spawn(writer, receiver, running);
        return Queue::Thread(sender, ended);
    }
    Queue::Inline(Arc::new(Mutex::new(writer)))
}

fn weight<E: WalEntry>(op: &Op<E>) -> usize {
    match op {
        Op::Append(entries) => entries.iter().map(|entry| entry.encode().len() + record::HEADER).sum(),
        _ => record::HEADER,
    }
}

fn resolve<E: WalEntry>(found: Vec<Found<E>>, dir: &Path) -> Result<Vec<E>, Error> {
    found
        .into_iter()
        .map(|found| match found {
            Found::Here(entry) => Ok(entry),
            Found::On { id, place, part } => part.read(id, place, &segment::path(dir, place.segment)),
        })
        .collect()
}
