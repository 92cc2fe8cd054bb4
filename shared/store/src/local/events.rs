//! Stores events in the node's local database. Events are written as they are reported, read by id, and deleted by age and total size.
//!
//! Ids grow in the order in which events become readable. So a reader that has read up to some id has missed no event with a lower id. An
//! event that is repeated within [`REPEAT_WINDOW`] is stored once, with a count, and gets a new id that is the highest so far.
use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc, watch};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::{Backoff, CancellationToken, heartbeat};
use ursa_state::events::{EventFilter, EventReason, EventRecorder, EventSubject, NewEvent, StoredEvent};

use super::{Db, Error, FULL_SCAN_TIMEOUT, LocalDb, LocalDbTable, LocalWriteBatch, OP_TIMEOUT};

/// An event that is repeated within this time counts as the same event.
const REPEAT_WINDOW: Duration = Duration::from_secs(3600);
/// Maximum number of event reports that are written to the database in one batch.
const MAX_BATCH: usize = 512;
/// Interval at which written events are flushed to the operating system.
const PERIOD: Duration = Duration::from_secs(1);
/// If no event is reported for this many flush intervals (`PERIOD`), expired events are deleted without waiting for the next report.
const IDLE_PERIODS: u32 = 60;
/// Minimum and maximum backoff before events are written again after an error.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Maximum number of concurrent reads. Each read may scan all events.
const READERS: usize = 4;
/// Key of the entry in `LocalDbTable::Marks` that stores the newest revision whose changes were recorded as events.
const RECORDED_REVISION: &[u8] = b"revision";
const ALL: (&[u8], &[u8]) = (&[0; 8], &[u8::MAX; 8]);

/// Limits for the stored events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventRetention {
    /// Maximum age of an event. With `None`, events are not deleted because of their age.
    pub max_age: Option<Duration>,
    /// Maximum total size of the events, in bytes. sled needs a few times as much on disk.
    pub max_bytes: u64,
}

/// A handle to the events that this node has stored. All clones refer to the same events.
#[derive(Clone, Debug)]
pub struct EventLog(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    local: LocalDb,
    keep: EventRetention,
    /// The node that reports the events.
    node: u64,
    /// Id of the newest event.
    newest: watch::Sender<u64>,
    readers: Semaphore,
}

/// The current time in microseconds since 1970.
fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn id_of(key: &[u8]) -> u64 {
    key.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

fn decode(content: &[u8]) -> Result<StoredEvent, Error> {
    serde_json::from_slice(content).map_err(|error| Error::Damaged(error.to_string()))
}

/// The state of the task that writes events: a summary of the events that are stored.
#[derive(Debug, Default)]
struct Writer {
    newest: u64,
    bytes: u64,
    /// The newest store revision whose changes have been recorded as events.
    told: u64,
    /// The events of the last hour, by their deduplication hash.
    recent: HashMap<u64, Recent>,
}

#[derive(Clone, Copy, Debug)]
struct Recent {
    id: u64,
    first: ursa_model::Timestamp,
    count: u64,
    size: u64,
}

impl Writer {
    fn load(db: &Db) -> Result<Self, Error> {
        let mut writer = Self::default();
        let since = now().saturating_sub(micros(REPEAT_WINDOW));
        db.scan(LocalDbTable::Events, ALL, false, |key, value| {
            writer.newest = id_of(key);
            writer.bytes += value.size();
            if writer.newest >= since {
                let event = decode(&value.open()?)?;
                let recent = Recent {
                    id: event.id,
                    first: event.first,
                    count: event.count,
                    size: value.size(),
                };
                writer.recent.insert(event.dedup_hash(), recent);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let told = db.get(LocalDbTable::Marks, RECORDED_REVISION)?;
        writer.told = told.map_or(0, |told| id_of(&told));
        Ok(writer)
    }

    fn write(&mut self, db: &Db, node: u64, reports: Vec<NewEvent>) -> Result<(), Error> {
        let (now, mut batch) = (now(), LocalWriteBatch::default());
        let before = self.told;
        for report in reports {
            let dedup_hash = report.dedup_hash();
            let again = self.recent.get(&dedup_hash).copied();
            let again = again.filter(|recent| recent.id.saturating_add(micros(REPEAT_WINDOW)) >= now);
            if let Some(recent) = again {
                batch.remove(LocalDbTable::Events, &recent.id.to_be_bytes());
                self.bytes = self.bytes.saturating_sub(recent.size);
            }
            self.newest = now.max(self.newest.saturating_add(1));
            if matches!(
                report.reason,
                EventReason::ResourceCreated | EventReason::ResourceChanged | EventReason::ResourceRemoved
            ) {
                self.told = self.told.max(report.revision.unwrap_or(0));
            }
            let event = StoredEvent {
                first: again.map_or(report.at, |recent| recent.first),
                count: again.map_or(0, |recent| recent.count).saturating_add(report.times),
                ..StoredEvent::new(self.newest, node, report)
            };
            let content = serde_json::to_vec(&event).map_err(|error| Error::Damaged(error.to_string()))?;
            let size = db.size_of(content.len());
            self.bytes += size;
            let recent = Recent {
                id: event.id,
                first: event.first,
                count: event.count,
                size,
            };
            self.recent.insert(dedup_hash, recent);
            batch.put(LocalDbTable::Events, &event.id.to_be_bytes(), content);
        }
        if self.told > before {
            batch.put(LocalDbTable::Marks, RECORDED_REVISION, self.told.to_be_bytes().to_vec());
        }
        db.apply(batch)
    }

    /// Deletes the oldest events until the age and size limits in `keep` are met.
    fn forget(&mut self, db: &Db, keep: &EventRetention) -> Result<(), Error> {
        let now = now();
        let oldest = keep.max_age.map_or(0, |age| now.saturating_sub(micros(age)));
        let (mut batch, mut first_kept) = (LocalWriteBatch::default(), 0);
        db.scan(LocalDbTable::Events, ALL, false, |key, value| {
            if id_of(key) >= oldest && self.bytes <= keep.max_bytes {
                return Ok(ControlFlow::Break(()));
            }
            first_kept = id_of(key).saturating_add(1);
            self.bytes = self.bytes.saturating_sub(value.size());
            batch.remove(LocalDbTable::Events, key);
            Ok(ControlFlow::Continue(()))
        })?;
        // Forget the deleted events too. A repetition would otherwise subtract their size a second time.
        let since = now.saturating_sub(micros(REPEAT_WINDOW)).max(first_kept);
        self.recent.retain(|_, recent| recent.id >= since);
        if batch.is_empty() { Ok(()) } else { db.apply(batch) }
    }
}

impl EventLog {
    pub fn new(local: LocalDb, node: u64, keep: EventRetention) -> Self {
        Self(Arc::new(Inner {
            local,
            keep,
            node,
            newest: watch::Sender::new(0),
            readers: Semaphore::new(READERS),
        }))
    }

    /// Writes reported events until cancelled, including those that were reported before the cancellation.
    pub fn run(self, recorder: EventRecorder, mut reports: mpsc::Receiver<NewEvent>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut writer, mut waiting) = (None, Vec::new());
            let (mut lost, mut quiet, mut dirty) = (0, 0, false);
            let mut ticker = heartbeat::every(PERIOD, &cancel);
            let mut backoff = Backoff::new(RETRY.0, RETRY.1);
            loop {
                let mut ends = false;
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => ends = true,
                    _ = ticker.tick() => quiet += 1,
                    count = reports.recv_many(&mut waiting, MAX_BATCH) => ends = count == 0,
                }
                if ends {
                    while let Ok(report) = reports.try_recv() {
                        waiting.push(report);
                    }
                } else {
                    // Wait until the disk accepts writes. Reporters are not blocked meanwhile: reports that do not fit into the queue are
                    // counted as lost.
                    tokio::select! {
                        biased;
                        () = cancel.cancelled() => {}
                        () = self.0.local.has_room() => {}
                    }
                }
                let losses = recorder.counts().1;
                if losses > lost {
                    let message = "events were not kept: there were more than could be written, or they could not be written";
                    waiting.push(NewEvent::new(EventReason::EventsLost, EventSubject::node(self.0.node), message).times(losses - lost));
                    lost = losses;
                }
                let count = waiting.len() as u64;
                let done = if count > 0 {
                    dirty = true;
                    self.write(&mut writer, std::mem::take(&mut waiting)).await
                } else if dirty || quiet >= IDLE_PERIODS {
                    (dirty, quiet) = (false, 0);
                    self.settle(&mut writer).await
                } else {
                    Ok(())
                };
                match done {
                    _ if ends => return,
                    Ok(()) => backoff.reset(),
                    Err(error) => {
                        recorder.lose(count);
                        writer = None;
                        if backoff.attempts() == 0 {
                            tracing::warn!(error = %ErrorChain(&error), "events cannot be written: it will be tried again");
                        }
                        if backoff.wait(&cancel).await && !matches!(error, Error::Refused) {
                            self.0.local.reopen().await;
                        }
                    }
                }
            }
        })
    }

    async fn write(&self, writer: &mut Option<Writer>, reports: Vec<NewEvent>) -> Result<(), Error> {
        self.0.local.takes()?;
        let mut state = match writer.take() {
            Some(state) => state,
            None => self.0.local.ask(FULL_SCAN_TIMEOUT, Writer::load).await?,
        };
        let (node, keep) = (self.0.node, self.0.keep);
        let state = self.0.local.ask(OP_TIMEOUT, move |db| {
            state.write(db, node, reports)?;
            if state.bytes > keep.max_bytes {
                state.forget(db, &keep)?;
            }
            Ok(state)
        });
        let state = state.await?;
        self.0.newest.send_replace(state.newest);
        *writer = Some(state);
        Ok(())
    }

    /// Deletes events that are too old, flushes the others to the operating system, and gives wasted disk space back.
    async fn settle(&self, writer: &mut Option<Writer>) -> Result<(), Error> {
        self.0.local.takes()?;
        let Some(mut state) = writer.take() else { return Ok(()) };
        let keep = self.0.keep;
        let state = self.0.local.ask(OP_TIMEOUT, move |db| {
            state.forget(db, &keep)?;
            db.flush()?;
            Ok(state)
        });
        *writer = Some(state.await?);
        self.0.local.compact(keep.max_bytes).await;
        Ok(())
    }

    /// The newest revision whose changes were recorded as events; `None` if there is none.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn told(&self) -> BoxFuture<'_, Result<Option<u64>, Error>> {
        Box::pin(async move {
            let told = self.0.local.get(LocalDbTable::Marks, RECORDED_REVISION.to_vec()).await?;
            Ok(told.map(|told| id_of(&told)))
        })
    }

    /// Id of the newest event that was written by this process; 0 before the first.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.0.newest.subscribe()
    }

    /// Events with smaller ids than `than`, newest first.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn older(&self, filter: EventFilter, than: Option<u64>, limit: usize) -> BoxFuture<'_, Result<Vec<StoredEvent>, Error>> {
        Box::pin(async move {
            let last = than.unwrap_or(u64::MAX).saturating_sub(1);
            let (events, _) = self.read(filter, (0, last), true, limit).await?;
            Ok(events)
        })
    }

    /// Returns events with ids above `than`, oldest first. Also returns the last id that was scanned, which the caller can pass as `than`
    /// in the next call.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn newer(&self, filter: EventFilter, than: u64, limit: usize) -> BoxFuture<'_, Result<(Vec<StoredEvent>, u64), Error>> {
        Box::pin(async move {
            let (events, reached) = self.read(filter, (than.saturating_add(1), u64::MAX), false, limit).await?;
            Ok((events, reached.unwrap_or(than)))
        })
    }

    async fn read(
        &self,
        filter: EventFilter,
        (first, last): (u64, u64),
        backwards: bool,
        limit: usize,
    ) -> Result<(Vec<StoredEvent>, Option<u64>), Error> {
        let _place = self.0.readers.acquire().await.map_err(|_| Error::Closed)?;
        // An event's id is never smaller than its time in microseconds, so the scan can start at the id that corresponds to `since`.
        let first = first.max(filter.since.map_or(0, |since| since.0.saturating_mul(1000)));
        if first > last {
            return Ok((Vec::new(), None));
        }
        let read = self.0.local.ask(OP_TIMEOUT, move |db| {
            let (mut found, mut reached) = (Vec::new(), None);
            let range = (&first.to_be_bytes()[..], &last.to_be_bytes()[..]);
            db.scan(LocalDbTable::Events, range, backwards, |key, value| {
                if found.len() >= limit {
                    return Ok(ControlFlow::Break(()));
                }
                reached = Some(id_of(key));
                let event = decode(&value.open()?)?;
                if filter.matches(&event) {
                    found.push(event);
                }
                Ok(ControlFlow::Continue(()))
            })?;
            Ok((found, reached))
        });
        read.await
    }
}
