//! The stream of changes of one kind, shared by all clients that watch its lists.
//!
//! Input: views of the replicated store and of the observed state. Output: ordered [`Batch`]es. Each change is serialized once, however
//! many clients receive it. A client keeps only its position in the stream. A client that falls behind the buffered batches is served from
//! the store's history, as long as that history is not compacted.
//!
//! A feed and its task exist only while a client watches the kind.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, OnceLock, Weak},
};

use axum::body::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;
use ursa_model::{Kind, Resource, kind::StorageTier};
use ursa_runtime::tasks::TaskExitPolicy;
use ursa_state::{HistoryId, ObservedStateView, ResourceCatalog, ResourceChange, Revision, RevisionChanges, StoreView, weight};

use super::position::Position;
use crate::{ApiContext, base::Envelope};

/// Limits of a feed's buffer: number of batches, and total size of their resources. The newest batch is always kept.
const MAX_BATCHES: usize = 4096;
const MAX_BYTES: u64 = 32 << 20;

/// The wire format of a watch stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// Server-sent events.
    Events,
    /// One JSON document per line.
    Lines,
}

impl Form {
    /// Formats a message. `id` is the position from which a client can resume after it.
    pub(crate) fn message(self, id: Option<&str>, body: &impl Serialize) -> Bytes {
        // Compact JSON has no line breaks, so it fits on one `data:` line.
        let mut text = serde_json::to_string(body).unwrap_or_default();
        if self == Self::Events {
            let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
            text = format!("{id}data: {text}\n");
        }
        text.push('\n');
        text.into()
    }

    /// The last message of a stream.
    pub(crate) fn end(self, id: Option<&str>, body: &impl Serialize) -> Bytes {
        let message = self.message(id, body);
        match self {
            Self::Events => [&b"event: end\n"[..], &message].concat().into(),
            Self::Lines => message,
        }
    }
}

/// The message for an existing, created or updated resource.
#[derive(Serialize)]
pub(crate) struct Put<'a> {
    pub(crate) event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<Revision>,
    pub(crate) resource: Envelope<'a>,
}

/// The message for a deleted resource.
#[derive(Serialize)]
struct Delete<'a> {
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<Revision>,
    resource: Named<'a>,
}

#[derive(Serialize)]
struct Named<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    mesh: &'a str,
    name: &'a str,
}

/// One change, with its messages serialized on first use.
pub(crate) struct FeedEntry {
    change: ResourceChange,
    /// The change's revision, and the stream id from which a client can resume after this change. `None` for observed state, which is not
    /// in the replicated store and has no history to resume from.
    at: Option<(Revision, String)>,
    put: [OnceLock<Bytes>; 2],
    delete: [OnceLock<Bytes>; 2],
}

impl FeedEntry {
    fn new(change: ResourceChange, at: Option<(Revision, String)>) -> Self {
        Self {
            change,
            at,
            put: Default::default(),
            delete: Default::default(),
        }
    }

    /// Returns the message for one client, whose filter is `wants`. `None` if the change does not concern that client. A resource that
    /// stops matching the filter is reported as deleted.
    pub(crate) fn message(&self, api: &ApiContext, form: Form, wants: impl Fn(&Resource) -> bool) -> Option<Bytes> {
        let (id, revision) = self.at.as_ref().map(|(revision, id)| (id.as_str(), *revision)).unzip();
        if let Some(after) = self.change.after.as_deref().filter(|after| wants(after)) {
            let text = self.put[form as usize].get_or_init(|| {
                let resource = api.with_status(after);
                let resource = Envelope(&resource);
                form.message(
                    id,
                    &Put {
                        event: "put",
                        id,
                        revision,
                        resource,
                    },
                )
            });
            return Some(text.clone());
        }
        self.change.before.as_deref().filter(|before| wants(before))?;
        let text = self.delete[form as usize].get_or_init(|| {
            let key = &self.change.key;
            let resource = Named {
                kind: key.kind().name(),
                mesh: key.mesh(),
                name: key.name(),
            };
            form.message(
                id,
                &Delete {
                    event: "delete",
                    id,
                    revision,
                    resource,
                },
            )
        });
        Some(text.clone())
    }
}

/// The changes to one kind that happened together. Never empty.
pub(crate) struct Batch {
    /// The batch's place in the stream. For a kind in the replicated store, it is the store revision. For observed state, which has no
    /// revisions, it is the sequence number of the view.
    pub(crate) position: u64,
    pub(crate) changes: Vec<FeedEntry>,
}

impl Batch {
    /// Builds a batch from a revision's changes to one kind. Returns `None` if there are none.
    fn of_revision(kind: Kind, history: HistoryId, revision: &RevisionChanges) -> Option<Arc<Self>> {
        let of_kind = || revision.changes.iter().filter(|change| change.key.kind() == kind);
        let count = of_kind().count();
        let at = |index: usize| Position {
            history,
            revision: revision.revision,
            part: Some(index + 1).filter(|part| *part < count),
        };
        let entries = of_kind().enumerate().map(|(index, change)| {
            let id = at(index).to_string();
            FeedEntry::new(change.clone(), Some((revision.revision, id)))
        });
        (count > 0).then(|| {
            Arc::new(Self {
                position: revision.revision,
                changes: entries.collect(),
            })
        })
    }

    fn weight(&self) -> u64 {
        let after = self.changes.iter().filter_map(|entry| entry.change.after.as_deref());
        after.map(weight::of).sum()
    }
}

/// The result of asking for the changes after a position.
pub(crate) enum Next {
    Changed(Arc<Batch>),
    /// The watched kind has no changes between the requested position and this one.
    NothingUpTo(u64),
}

/// The error for a client that asks for changes that are neither in the feed's buffer nor in the store's history any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gone;

/// Buffers the recent changes of one kind for all clients that watch it.
pub(crate) struct Feed {
    kind: Kind,
    tier: StorageTier,
    log: Mutex<Log>,
    /// A counter that increases when the feed has new changes. Clients wait on it. The channel is closed when the feed's task has ended.
    newest: watch::Receiver<u64>,
}

struct Log {
    /// The newest view of the watched tier. The other tier is empty, because a stale view would keep old values in memory.
    state: ResourceCatalog,
    /// The start of the buffer: `batches` holds all changes after this stream position.
    floor: u64,
    batches: VecDeque<(u64, Arc<Batch>)>,
    bytes: u64,
}

impl Log {
    fn push(&mut self, batch: Arc<Batch>) {
        let bytes = batch.weight();
        self.bytes += bytes;
        self.batches.push_back((bytes, batch));
        while self.batches.len() > 1 && (self.batches.len() > MAX_BATCHES || self.bytes > MAX_BYTES) {
            if let Some((bytes, oldest)) = self.batches.pop_front() {
                self.bytes -= bytes;
                self.floor = oldest.position;
            }
        }
    }

    /// Adds the changes of a newer view of the store. Returns whether clients must be woken.
    fn take_durable(&mut self, kind: Kind, view: StoreView) -> bool {
        let older = std::mem::replace(&mut self.state.durable, view.clone());
        let history = view.history_id();
        let changes = view.changes_since(older.revision()).ok().filter(|_| history == older.history_id());
        let Some(changes) = changes else {
            // Drop the buffered batches, because the changes since the previous view are unknown. Either the store has a new history id, or
            // this node was far behind.
            self.floor = view.revision();
            self.batches.clear();
            self.bytes = 0;
            return true;
        };
        let batches: Vec<Arc<Batch>> = changes.filter_map(|revision| Batch::of_revision(kind, history, revision)).collect();
        let news = !batches.is_empty();
        batches.into_iter().for_each(|batch| self.push(batch));
        news
    }

    /// Buffers the changes of a newer view of the observed state, which is the state that is kept in memory and not in the Raft log.
    /// Returns whether there were any changes.
    fn take_observed(&mut self, kind: Kind, view: ObservedStateView) -> bool {
        let older = std::mem::replace(&mut self.state.observed, view);
        let changes = self.state.observed.changes(&older, kind);
        let news = !changes.is_empty();
        if news {
            self.push(Arc::new(Batch {
                position: self.state.observed.sequence(),
                changes: changes.into_iter().map(|change| FeedEntry::new(change, None)).collect(),
            }));
        }
        news
    }
}

impl Feed {
    pub(crate) fn tier(&self) -> StorageTier {
        self.tier
    }

    /// Returns the start position for a new client, and the view from which to list the existing resources. For a kind in the replicated
    /// store, that view is `read`. A kind in the in-memory `Observed` tier has no history, so the feed's own view is returned instead.
    pub(crate) fn begin(&self, read: &ResourceCatalog) -> (u64, ResourceCatalog) {
        match self.tier {
            StorageTier::Durable => (read.durable.revision(), read.clone()),
            StorageTier::Observed => {
                let state = self.log.lock().state.clone();
                (state.observed.sequence(), state)
            }
        }
    }

    /// Returns a receiver that is notified when the feed has new changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.newest.clone()
    }

    /// Returns the changes after `position`, which belongs to the store history with the id `history`.
    pub(crate) fn after(&self, history: HistoryId, position: u64) -> Result<Next, Gone> {
        let log = self.log.lock();
        if self.tier == StorageTier::Durable && log.state.durable.history_id() != history {
            return Err(Gone);
        }
        if position >= log.floor {
            let next = log.batches.partition_point(|(_, batch)| batch.position <= position);
            let reached = match self.tier {
                StorageTier::Durable => log.state.durable.revision(),
                StorageTier::Observed => log.state.observed.sequence(),
            };
            let next = log.batches.get(next).map(|(_, batch)| Next::Changed(batch.clone()));
            return Ok(next.unwrap_or(Next::NothingUpTo(reached.max(position))));
        }
        if self.tier == StorageTier::Observed {
            return Err(Gone);
        }
        let view = log.state.durable.clone();
        drop(log);
        let mut changes = view.changes_since(position).map_err(|_| Gone)?;
        let next = changes.find_map(|revision| Batch::of_revision(self.kind, history, revision));
        Ok(next.map_or(Next::NothingUpTo(view.revision()), Next::Changed))
    }

    /// Whether the changes after a position are still available.
    pub(crate) fn keeps(&self, position: u64) -> bool {
        let log = self.log.lock();
        position >= log.floor || (self.tier == StorageTier::Durable && position >= log.state.durable.floor())
    }
}

/// The change feeds of all resource kinds that clients currently watch.
#[derive(Default)]
pub(crate) struct Feeds(Mutex<HashMap<Kind, Weak<Feed>>>);

impl Feeds {
    /// Returns the feed of a kind, and starts it if needed. `None` if the backend does not support watching.
    pub(crate) fn join(&self, kind: Kind, api: &ApiContext, read: &ResourceCatalog) -> Option<Arc<Feed>> {
        let mut all = self.0.lock();
        let running = all.get(&kind).and_then(Weak::upgrade);
        if let Some(feed) = running.filter(|feed| feed.newest.has_changed().is_ok()) {
            return Some(feed);
        }
        let (mut views, tasks) = api.backend.views()?;
        let mut observed = api.backend.observed();
        let tier = read.role.tier(kind);
        let mut state = ResourceCatalog {
            role: read.role,
            durable: StoreView::default(),
            observed: ObservedStateView::default(),
        };
        match tier {
            StorageTier::Durable => state.durable = views.borrow_and_update().clone(),
            StorageTier::Observed => state.observed = observed.borrow_and_update().clone(),
        }
        let (taken, newest) = watch::channel(0);
        let feed = Arc::new(Feed {
            kind,
            tier,
            log: Mutex::new(Log {
                floor: match tier {
                    StorageTier::Durable => state.durable.revision(),
                    StorageTier::Observed => state.observed.sequence(),
                },
                state,
                batches: VecDeque::new(),
                bytes: 0,
            }),
            newest,
        });
        let weak = Arc::downgrade(&feed);
        all.retain(|_, feed| feed.strong_count() > 0);
        all.insert(kind, weak.clone());
        tasks.spawn("list-feed", TaskExitPolicy::Contain, move |cancel| async move {
            loop {
                let alive = tokio::select! {
                    biased;
                    () = cancel.cancelled() => false,
                    () = taken.closed() => false,
                    changed = views.changed(), if tier == StorageTier::Durable => changed.is_ok(),
                    changed = observed.changed(), if tier == StorageTier::Observed => changed.is_ok(),
                };
                let Some(feed) = weak.upgrade().filter(|_| alive) else { return };
                let mut log = feed.log.lock();
                let news = match tier {
                    StorageTier::Durable => log.take_durable(kind, views.borrow_and_update().clone()),
                    StorageTier::Observed => log.take_observed(kind, observed.borrow_and_update().clone()),
                };
                drop(log);
                if news {
                    taken.send_modify(|count| *count += 1);
                }
            }
        });
        Some(feed)
    }
}
