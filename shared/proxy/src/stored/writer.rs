//! The thread that writes the stored configuration.
//!
//! A control plane sends only changes, so a log that has lost records cannot be completed. While the file must not or cannot exist, the log
//! therefore goes on in memory, and the file is made from it later.
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use super::Shared;
use super::content::StoredContent;
use super::file::{self, RecordLog};
use super::record::Record;

/// The log is compacted when it exceeds twice its size after the last compaction by this many bytes.
const SLACK_BYTES: u64 = 1024 * 1024;
/// Maximum number of commands that share one sync.
const BATCH: usize = 256;

pub(super) enum Command {
    /// Appends a record. The sender is dropped when the record is on the disk, or the file is gone.
    Append(Record, Option<oneshot::Sender<()>>),
    /// Says whether the control plane refuses the proxy.
    SetRefused(bool),
    /// Makes the next flush compact the log, however short it is.
    Compact,
    /// Syncs and compacts the log, and retries after a failure.
    Flush,
    Stop,
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    log: RecordLog,
    /// Length above which the next flush compacts the log.
    limit: u64,
    /// Whether a control plane has sent anything in this run. Until then, the file of the previous run is not out of date.
    has_news: bool,
    is_refused: bool,
    /// Whether the last write to the disk has failed.
    has_failed: bool,
}

fn limit_of(compacted: &RecordLog) -> u64 {
    2 * compacted.length() + SLACK_BYTES
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, content: &StoredContent) -> io::Result<Self> {
        let log = RecordLog::in_memory(content)?;
        Ok(Self {
            shared,
            limit: limit_of(&log),
            log,
            has_news: false,
            is_refused: false,
            has_failed: false,
        })
    }

    /// Carries out commands until [`Command::Stop`].
    pub(super) fn run(mut self, mut queue: mpsc::Receiver<Command>) {
        let mut batch = Vec::new();
        while queue.blocking_recv_many(&mut batch, BATCH) > 0 {
            let is_last = batch.iter().any(|command| matches!(command, Command::Stop));
            let mut waiting = Vec::new();
            if let Err(error) = self.handle(batch.drain(..), &mut waiting) {
                self.shared.abandon(&error.to_string());
            }
            if self.shared.is_abandoned.load(Ordering::SeqCst) {
                return self.shared.remove_file();
            }
            if is_last {
                return;
            }
            if queue.is_empty() {
                self.shared.is_stalled.store(false, Ordering::SeqCst);
            }
        }
    }

    /// Handles a batch, and adds the senders that wait for it to `waiting`. An error means that the log has lost a record.
    fn handle(&mut self, batch: impl Iterator<Item = Command>, waiting: &mut Vec<oneshot::Sender<()>>) -> io::Result<()> {
        let (mut has_response, mut is_flush) = (false, false);
        for command in batch {
            match command {
                Command::Append(record, done) => {
                    waiting.extend(done);
                    has_response |= matches!(record, Record::Sent(_));
                    self.has_news |= matches!(record, Record::Sent(_) | Record::Topic(_));
                    if let Err(error) = self.log.append(&record) {
                        self.fail(&error)?;
                        self.log.append(&record)?;
                    }
                }
                Command::SetRefused(is_refused) => self.set_refused(is_refused)?,
                Command::Compact => self.limit = 0,
                Command::Flush | Command::Stop => is_flush = true,
            }
        }
        let is_too_long = is_flush && self.log.length() > self.limit;
        let path = &self.shared.path;
        let written = match self.log.is_at(path) {
            true if is_too_long => self.write_file(),
            true if is_flush || !waiting.is_empty() => self.log.sync(),
            true => Ok(()),
            // During a hot restart, the file belongs to the process to which the control plane sends responses.
            false if !self.has_news || !(has_response || (is_flush && !file::is_in_use(path))) => Ok(()),
            false if self.is_refused || self.shared.is_stalled.load(Ordering::SeqCst) || (self.has_failed && !is_flush) => {
                self.shared.remove_file();
                Ok(())
            }
            false => self.write_file(),
        };
        match written {
            Err(error) => self.fail(&error),
            Ok(()) if is_too_long && !self.log.is_at(&self.shared.path) => self.move_to_memory(),
            Ok(()) => Ok(()),
        }
    }

    fn set_refused(&mut self, is_refused: bool) -> io::Result<()> {
        if std::mem::replace(&mut self.is_refused, is_refused) == is_refused {
            return Ok(());
        }
        if !is_refused {
            self.has_news = true;
            return Ok(());
        }
        self.shared.remove_file();
        info!("removed the stored configuration, because the control plane refuses this proxy");
        self.move_to_memory()
    }

    /// Writes the compacted log to a new file.
    fn write_file(&mut self) -> io::Result<()> {
        let Shared { path, is_stalled, .. } = &*self.shared;
        self.log = RecordLog::on_disk(path, &self.log.content()?, || !is_stalled.load(Ordering::SeqCst))?;
        self.shared.is_stale.store(false, Ordering::SeqCst);
        self.limit = limit_of(&self.log);
        if std::mem::take(&mut self.has_failed) {
            info!(file = %path.display(), "the configuration is stored again");
        }
        Ok(())
    }

    /// Removes the file, which is about to be out of date.
    fn fail(&mut self, error: &io::Error) -> io::Result<()> {
        self.shared.metrics.stored_config_write_failures.inc();
        if !std::mem::replace(&mut self.has_failed, true) {
            let file = self.shared.path.display();
            warn!(%file, %error, "cannot store the configuration: for now, a restart of this proxy needs a control plane");
        }
        let moved = self.move_to_memory();
        self.shared.remove_file();
        moved
    }

    fn move_to_memory(&mut self) -> io::Result<()> {
        self.log = RecordLog::in_memory(&self.log.content()?)?;
        self.limit = limit_of(&self.log);
        Ok(())
    }
}
