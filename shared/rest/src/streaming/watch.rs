//! Serves lists with `?watch`, as server-sent events or JSON lines. A client gets the existing resources, a message that the list is complete, and then every
//! change.
//!
//! Filters and permissions are the same as without `watch`. The changes come from a [`Feed`] that all clients of a kind share. Only a position is kept for
//! each client.

use std::sync::Arc;

use axum::body::Bytes;
use serde::Serialize;
use tokio::sync::watch;
use ursa_model::{Kind, Resource, ResourceKey, kind::StorageTier};
use ursa_state::{HistoryId, ResourceCatalog, Revision};

use super::feed::{Batch, Feed, Feeds, Form, Gone, Next, Put};
use super::follow::{Follower, LAST_EVENT_ID, Permission, Source, WhyEnded};
use super::position::Position;
use crate::base::{EVENT_STREAM, Envelope, Error, Filter, LINES, QueryString, RawHandlerResult, accepts, query::WATCH_TITLE as TITLE};
use crate::routing::{RequestContext, Shared};

const AGAIN: &str = "watch without revision and Last-Event-ID to start again with the full list";
/// Target size in bytes of one chunk of the initial list. A single resource may be larger.
const CHUNK_BYTES: usize = 32 * 1024;
/// Maximum number of resources examined before yielding to other tasks.
const AT_ONCE: usize = 1000;

/// Rejects the `watch` parameter on a route that cannot be watched. `instead` tells the user what to do.
pub(crate) fn refuse(query: &QueryString, instead: &str) -> Result<(), Error> {
    match query.watch()? {
        true => Err(Error::invalid_field(TITLE, "watch", instead)),
        false => Ok(()),
    }
}

/// The position from which the request wants to resume, if any.
fn resumed(call: &RequestContext, kind: Kind) -> Result<Option<Position>, Error> {
    // A reconnecting browser repeats its original URL, and sends its current position in the header.
    let (field, text) = match call.headers.get(LAST_EVENT_ID) {
        Some(id) => ("Last-Event-ID", id.to_str().unwrap_or("?")),
        None => ("revision", call.query.first("revision")),
    };
    if text.is_empty() {
        return Ok(None);
    }
    let position: Position = text
        .parse()
        .map_err(|_| Error::invalid_field(TITLE, field, "must be a revision, or the id of an event of such a list"))?;
    call.require_kept(kind, field)?;
    let view = &call.catalog.durable;
    let asked = match (position.history, call.query.first("history")) {
        (HistoryId(0), "") => view.history_id().to_string(),
        (HistoryId(0), history) => history.to_owned(),
        (history, _) => history.to_string(),
    };
    if asked != view.history_id().to_string() {
        let reason = format!("this control plane is at history {}, not {asked}: {AGAIN}", view.history_id());
        return Err(Error::compacted(field, reason));
    }
    if position.revision > view.revision() {
        let reason = format!("has not happened yet: the newest revision is {}", view.revision());
        return Err(Error::invalid_field(TITLE, field, reason));
    }
    if before(position) < view.floor() {
        let reason = format!(
            "the changes after revision {} are not available any more, only those after {}: {AGAIN}",
            position.revision,
            view.floor()
        );
        return Err(Error::compacted(field, reason));
    }
    Ok(Some(Position {
        history: view.history_id(),
        ..position
    }))
}

/// Returns the newest revision that the client has received completely.
fn before(position: Position) -> Revision {
    position.revision.saturating_sub(u64::from(position.part.is_some()))
}

/// Starts the streaming response to a list request that has `?watch`.
pub(crate) fn start(kind: Kind, overview: bool, feeds: &Feeds, call: &RequestContext) -> RawHandlerResult {
    if overview {
        let reason = "an overview cannot be watched: watch the list without _overview, and that of the insights";
        return Err(Error::invalid_field(TITLE, "watch", reason));
    }
    if let Some(name) = ["size", "offset", "after"]
        .into_iter()
        .find(|name| !call.query.first(name).is_empty())
    {
        return Err(Error::invalid_field(
            TITLE,
            name,
            "cannot be used with watch, which streams the whole list",
        ));
    }
    let filter = Filter::parse(kind, &call.query, &call.route)?;
    let mesh = call.mesh()?;
    call.authorize()?;
    let resumed = resumed(call, kind)?;
    let no_feed = || Error::not_yet("this control plane does not support watching lists");
    let place = call.watcher_permit().ok_or_else(Error::too_many_watchers)?;
    let (_, tasks) = call.api().backend.views().ok_or_else(no_feed)?;
    let feed = feeds.join(kind, call.api(), &call.catalog).ok_or_else(no_feed)?;
    let (form, content_type) = match accepts(&call.headers, EVENT_STREAM) {
        true => (Form::Events, EVENT_STREAM),
        false => (Form::Lines, LINES),
    };
    let newest = feed.subscribe();
    let (at, state) = feed.begin(&call.catalog);
    let stage = match resumed {
        Some(_) => Stage::Behind,
        None => Stage::Listing(Box::new(Listing {
            state,
            last: ResourceKey::first(kind, mesh),
            total: 0,
        })),
    };
    let follower = Follower {
        permission: Permission::of(call, Some(kind)),
        place,
        tasks,
        ending: call.ending.clone(),
        content_type,
    };
    Ok(follower.respond(Watcher {
        shared: call.shared.clone(),
        mesh: mesh.to_owned(),
        filter,
        form,
        history: call.catalog.durable.history_id(),
        at: resumed.map_or(at, before),
        resumed,
        batch: None,
        done: 0,
        is_lost: false,
        stage,
        feed,
        newest,
    }))
}

/// The phase of a client's stream.
enum Stage {
    /// The client is receiving the initial list.
    Listing(Box<Listing>),
    /// The client has resumed, and is catching up on the changes that it missed.
    Behind,
    /// The client is up to date, and receives changes as they happen.
    Current,
}

struct Listing {
    state: ResourceCatalog,
    /// The key of the last resource examined.
    last: ResourceKey,
    /// The number of resources that were sent to the client so far.
    total: usize,
}

/// One client that watches a list.
struct Watcher {
    shared: Arc<Shared>,
    mesh: String,
    filter: Filter,
    form: Form,
    history: HistoryId,
    /// The stream position up to which the client has received all changes.
    at: u64,
    /// The stream position that the client asked to resume from. It is cleared after the first read of the change feed.
    resumed: Option<Position>,
    /// The batch of changes that is being sent to the client. The field `done` counts how many of its changes are already handled.
    batch: Option<Arc<Batch>>,
    done: usize,
    /// Whether the client has fallen so far behind that its next changes are no longer available.
    is_lost: bool,
    stage: Stage,
    feed: Arc<Feed>,
    newest: watch::Receiver<u64>,
}

/// The message that tells a client that it is up to date.
#[derive(Serialize)]
struct Mark<'a> {
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<Revision>,
    /// The number of resources in the initial list. It is set only in the message that ends that list.
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<usize>,
}

#[derive(Serialize)]
struct End<'a> {
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    reason: &'a str,
}

fn wants(mesh: &str, filter: &Filter, resource: &Resource) -> bool {
    (mesh.is_empty() || resource.mesh() == mesh) && filter.matches(resource)
}

impl Watcher {
    /// The position from which the client can resume. `None` if it must start again with a full list.
    fn position(&self) -> Option<Position> {
        if self.is_lost || self.feed.tier() == StorageTier::Observed || matches!(self.stage, Stage::Listing(_)) {
            return None;
        }
        Some(self.resumed.unwrap_or(Position {
            history: self.history,
            revision: self.batch.as_ref().map_or(self.at, |batch| batch.position),
            part: self.batch.as_ref().map(|_| self.done),
        }))
    }

    fn mark(&self, total: Option<usize>) -> Bytes {
        let position = self.position();
        let id = position.map(|position| position.to_string());
        let mark = Mark {
            event: "mark",
            id: id.as_deref(),
            revision: position.map(|position| position.revision),
            total,
        };
        self.form.message(id.as_deref(), &mark)
    }

    /// Returns the next chunk of the initial list. The chunk is empty if none of the resources examined in this call matches the filter.
    /// Returns `None` at the end of the list.
    fn listed(&mut self) -> Option<Bytes> {
        let Stage::Listing(listing) = &mut self.stage else {
            return None;
        };
        let Listing { state, last, total } = listing.as_mut();
        let mut message = Vec::new();
        let mut looked = 0;
        let mut reached = None;
        for resource in state.after(last.clone()).take(AT_ONCE) {
            if !self.mesh.is_empty() && resource.mesh() != self.mesh {
                break;
            }
            looked += 1;
            reached = Some(&resource.key);
            if wants(&self.mesh, &self.filter, resource) {
                *total += 1;
                let shown = self.shared.api.with_status(resource);
                let item = Put {
                    event: "item",
                    id: None,
                    revision: None,
                    resource: Envelope(&shown),
                };
                message.extend_from_slice(&self.form.message(None, &item));
            }
            if message.len() >= CHUNK_BYTES {
                break;
            }
        }
        if let Some(reached) = reached.cloned() {
            *last = reached;
        }
        (looked > 0).then(|| message.into())
    }

    /// The next change that the client wants; `None` if there is none yet.
    fn changed_resource(&mut self) -> Result<Option<Bytes>, Gone> {
        loop {
            let batch = match self.batch.take() {
                Some(batch) => batch,
                None => {
                    let next = self.feed.after(self.history, self.at)?;
                    let resumed = self.resumed.take();
                    match next {
                        Next::Changed(batch) => {
                            let resumed = resumed.filter(|position| position.revision == batch.position);
                            self.done = resumed.and_then(|position| position.part).unwrap_or_default();
                            batch
                        }
                        Next::NothingUpTo(reached) => {
                            self.at = reached;
                            return Ok(None);
                        }
                    }
                }
            };
            while let Some(entry) = batch.changes.get(self.done) {
                self.done += 1;
                let wants = |resource: &Resource| wants(&self.mesh, &self.filter, resource);
                if let Some(message) = entry.message(&self.shared.api, self.form, wants) {
                    if self.done < batch.changes.len() {
                        self.batch = Some(batch);
                    } else {
                        self.at = batch.position;
                    }
                    return Ok(Some(message));
                }
            }
            self.at = batch.position;
        }
    }
}

impl Source for Watcher {
    const NAME: &'static str = "list-watcher";

    async fn next(&mut self) -> Result<Option<Bytes>, WhyEnded> {
        const LATE: &str = "the next changes are not available any more";
        // Mark the receiver as seen before reading, so that a change during the read triggers another read.
        self.newest.mark_unchanged();
        while let Stage::Listing(listing) = &self.stage {
            let total = listing.total;
            if !self.feed.keeps(self.at) {
                self.is_lost = true;
                return Err(LATE.into());
            }
            match self.listed() {
                Some(message) if message.is_empty() => tokio::task::yield_now().await,
                Some(message) => return Ok(Some(message)),
                None => {
                    self.stage = Stage::Current;
                    return Ok(Some(self.mark(Some(total))));
                }
            }
        }
        let message = self.changed_resource().map_err(|Gone| {
            self.is_lost = true;
            LATE
        })?;
        if message.is_none() && matches!(self.stage, Stage::Behind) {
            self.stage = Stage::Current;
            return Ok(Some(self.mark(None)));
        }
        Ok(message)
    }

    async fn changed(&mut self) -> Result<(), WhyEnded> {
        let changed = self.newest.changed().await;
        changed.map_err(|_| "the control plane is stopping: ask another node, or try again".into())
    }

    fn alive(&mut self) -> Bytes {
        // Advance the position from which the client can resume, even though none of the resources that it watches has changed.
        if let Ok(Next::NothingUpTo(reached)) = self.feed.after(self.history, self.at) {
            self.at = reached;
        }
        self.mark(None)
    }

    fn end(&self, reason: &str) -> Bytes {
        let id = self.position().map(|position| position.to_string());
        let reason = match &id {
            Some(id) => format!("{reason}; go on with revision={id}"),
            None => format!("{reason}; {AGAIN}"),
        };
        let end = End {
            event: "end",
            id: id.as_deref(),
            reason: &reason,
        };
        self.form.end(id.as_deref(), &end)
    }
}
