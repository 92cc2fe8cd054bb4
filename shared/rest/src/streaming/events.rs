//! Serves `GET /events`: the recorded events of this node, newest first, as pages; or live as server-sent events (`Accept:
//! text/event-stream`, or `?follow=true`).
//!
//! A streaming client can send its position in the header `Last-Event-ID`. It then gets every later event that is still stored.
//!
//! The route also works without a Raft leader, because the loss of the leader is one of the events. For each streaming client, the server
//! keeps only a position and no queue of events. Only administrators see events about admin-only resources.

use std::{sync::Arc, time::Duration};

use axum::body::Bytes;
use tokio::sync::watch;
use ursa_api::{events::EventBody, lists::LogPage};
use ursa_backend::EventLogReader;
use ursa_model::{Kind, Timestamp, duration::GoDuration, kind::ALL};
use ursa_state::events::{EventFilter, EventReason, EventSeverity, EventSubject, NODE, USER};

use super::follow::{Follower, LAST_EVENT_ID, Permission, SLOW, Source, WhyEnded};
use crate::base::{EVENT_STREAM, Error, HandlerResult, RawHandlerResult, accepts, forward, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

const TITLE: &str = "Could not read the events";
/// Maximum number of events that are read in one batch for a streaming client.
const AT_ONCE: usize = 100;

pub(crate) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Changes"]
        /// Recorded events, or with `follow` a stream of new ones
        GET "/events" => get, Reader, without_leader: true, media: [EVENT_STREAM], query: [
            text("subject", "Only events about this subject, such as `Dataplane/web-1`"), MESH, ZONE,
            text("type", "`Normal` or `Warning`"), text("reason", "Only events with this reason"),
            text("since", "Not before this time, or this long ago"), text("until", "Not after this time"),
            SIZE, typed("offset", "integer", "Only events before the one with this id"),
            flag("follow", "Keep the connection open, and stream new events"),
        ], condition: "Only administrators see events about users and secrets.";
    }
}

async fn get(call: RequestContext) -> HandlerResult<LogPage<EventBody>> {
    let events = call.api().backend.events().ok_or_else(|| {
        Error::no_kind(
            "this control plane keeps no events: events.max_bytes in its configuration is 0, or it has no disk for them".to_owned(),
        )
    })?;
    let filter = filter(&call)?;
    if follows(&call)? {
        return forward(follow(&call, events, filter).await?);
    }
    let size = call.query.size()?;
    let than = match call.query.first("offset") {
        "" => None,
        text => Some(
            text.parse()
                .map_err(|_| invalid("offset", "must be the id of an event: those before it are shown"))?,
        ),
    };
    let read = events.older(filter, than, size + 1).await;
    let mut found = read.map_err(|unavailable| Error::unavailable(&unavailable))?;
    let more = found.len() > size;
    found.truncate(size);
    let last = found.last().map(|event| event.id).filter(|_| more);
    let page = LogPage {
        items: found.iter().map(EventBody::from).collect(),
        next: last.map(|last| call.link_with(&[("offset", &last.to_string())])),
    };
    ok(&page)
}

fn invalid(field: &str, reason: impl Into<String>) -> Error {
    Error::invalid_field(TITLE, field, reason)
}

fn filter(call: &RequestContext) -> Result<EventFilter, Error> {
    let query = &call.query;
    let subject = subject(query.first("subject"))?;
    if let Ok(kind) = subject.kind.parse::<Kind>() {
        call.require_read(kind)?;
    }
    let is_admin = call.is_admin();
    let secret = ALL.iter().filter(|kind| kind.descriptor().admin_only && !is_admin);
    let mesh = match (query.first("mesh"), subject.mesh.as_str()) {
        ("", mesh) | (mesh, "") => mesh.to_owned(),
        (mesh, other) if mesh == other => mesh.to_owned(),
        (mesh, other) => return Err(invalid("mesh", format!("is {mesh:?}, but the subject is in {other:?}"))),
    };
    Ok(EventFilter {
        kind: subject.kind,
        name: subject.name,
        mesh,
        zone: query.first("zone").to_owned(),
        severity: severity(query.first("type"))?,
        reason: reason(query.first("reason"))?.to_owned(),
        since: time("since", query.first("since"))?,
        until: time("until", query.first("until"))?,
        hidden: secret.map(|kind| kind.name()).chain((!is_admin).then_some(USER)).collect(),
    })
}

/// Parses the `subject` filter: `<kind>`, `<kind>/<name>`, or `<kind>/<mesh>/<name>`. The log names resources in the same way.
fn subject(text: &str) -> Result<EventSubject, Error> {
    if text.is_empty() {
        return Ok(EventSubject::default());
    }
    let parts: Vec<&str> = text.split('/').collect();
    let (kind, mesh, name) = match parts.as_slice() {
        [kind] => (*kind, "", ""),
        [kind, name] => (*kind, "", *name),
        [kind, mesh, name] => (*kind, *mesh, *name),
        _ => return Err(invalid("subject", "must be <kind>/<name>, such as Dataplane/web-1")),
    };
    let named = ALL.iter().find(|known| known.name().eq_ignore_ascii_case(kind));
    let named = named.copied().or_else(|| Kind::by_path(kind)).map(Kind::name);
    let kind = named.or([NODE, USER].into_iter().find(|known| known.eq_ignore_ascii_case(kind)));
    let kind = kind.ok_or_else(|| {
        invalid(
            "subject",
            "must begin with the type of a resource, such as Dataplane or Zone, or with Node or User",
        )
    })?;
    Ok(EventSubject {
        kind: kind.to_owned(),
        mesh: mesh.to_owned(),
        name: name.to_owned(),
    })
}

fn severity(text: &str) -> Result<Option<EventSeverity>, Error> {
    match text.to_ascii_lowercase().as_str() {
        "" => Ok(None),
        "normal" => Ok(Some(EventSeverity::Normal)),
        "warning" => Ok(Some(EventSeverity::Warning)),
        _ => Err(invalid("type", "must be Normal or Warning")),
    }
}

fn reason(text: &str) -> Result<&'static str, Error> {
    if text.is_empty() {
        return Ok("");
    }
    let mut names = EventReason::ALL.iter().map(|reason| reason.name());
    names.clone().find(|name| name.eq_ignore_ascii_case(text)).ok_or_else(|| {
        let first = names.next().unwrap_or_default();
        let all = names.fold(first.to_owned(), |all, name| all + ", " + name);
        invalid("reason", format!("must be one of: {all}"))
    })
}

/// Parses an absolute time, or a time relative to now. For example, `5m` means five minutes ago.
fn time(field: &str, text: &str) -> Result<Option<Timestamp>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    // The plus sign of a time zone is decoded as a space, unless the client escaped it.
    if let Some(time) = Timestamp::parse_rfc3339(&text.replace(' ', "+")) {
        return Ok(Some(time));
    }
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
    let ago = match days {
        Some(days) => Some(Duration::from_secs(u64::from(days) * 24 * 3600)),
        None => text.parse::<GoDuration>().ok().map(|ago| ago.0),
    };
    let ago = ago.ok_or_else(|| {
        invalid(
            field,
            "must be a time, such as 2026-01-31T10:00:00Z, or how long ago it was, such as 10m",
        )
    })?;
    let millis = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
    Ok(Some(Timestamp(Timestamp::now().0.saturating_sub(millis))))
}

fn follows(call: &RequestContext) -> Result<bool, Error> {
    let follows = match call.query.first("follow") {
        "" => accepts(&call.headers, EVENT_STREAM),
        "true" => true,
        "false" => false,
        _ => return Err(invalid("follow", "must be true or false")),
    };
    let of_pages = ["offset", "until"].into_iter().find(|name| !call.query.first(name).is_empty());
    match of_pages {
        Some(name) if follows => Err(invalid(name, "cannot be used with follow, which streams new events")),
        _ => Ok(follows),
    }
}

/// Sends the stored events after a position, then new ones as they are recorded.
async fn follow(call: &RequestContext, events: Arc<dyn EventLogReader>, filter: EventFilter) -> RawHandlerResult {
    let after = match call.headers.get(LAST_EVENT_ID).map(|id| id.to_str().unwrap_or_default()) {
        Some(id) => Some(id.parse().map_err(|_| invalid("Last-Event-ID", "must be the id of an event"))?),
        None => filter.since.map(|_| 0),
    };
    let after = match after {
        Some(after) => after,
        None => {
            let newest = events.older(EventFilter::default(), None, 1).await;
            let newest = newest.map_err(|unavailable| Error::unavailable(&unavailable))?;
            newest.first().map_or(0, |event| event.id)
        }
    };
    let kind = filter.kind.parse::<Kind>().ok();
    let follower = Follower {
        permission: Permission::of(call, kind),
        place: call.follower_permit().ok_or_else(Error::too_many_followers)?,
        tasks: events.tasks().clone(),
        ending: call.ending.clone(),
        content_type: EVENT_STREAM,
    };
    let newest = events.newest();
    Ok(follower.respond(Recorded {
        events,
        filter,
        after,
        newest,
        greeted: false,
    }))
}

/// The recorded events after a position, for one client.
struct Recorded {
    events: Arc<dyn EventLogReader>,
    filter: EventFilter,
    after: u64,
    newest: watch::Receiver<u64>,
    greeted: bool,
}

impl Source for Recorded {
    const NAME: &'static str = "events-follower";
    /// Interval of keep-alive messages. It is short, so that the GUI quickly notices when the control plane hangs. This is cheap, because
    /// there are at most `MAX_FOLLOWERS` streams.
    const ALIVE: Duration = Duration::from_secs(1);

    async fn next(&mut self) -> Result<Option<Bytes>, WhyEnded> {
        if !std::mem::replace(&mut self.greeted, true) {
            // Send a keep-alive message first, so that the client sees at once that it is connected.
            return Ok(Some(self.alive()));
        }
        // Mark the receiver as seen before reading, so that an event recorded during the read triggers another read.
        self.newest.mark_unchanged();
        let read = self.events.newer(self.filter.clone(), self.after, AT_ONCE).await;
        let (found, reached) = read.map_err(|_| "the events cannot be read at the moment: ask again")?;
        self.after = reached;
        let mut message = String::new();
        for event in &found {
            // Compact JSON has no line breaks, so it fits on one `data:` line.
            let shown = serde_json::to_string(&EventBody::from(event)).unwrap_or_default();
            message += &format!("id: {}\ndata: {shown}\n\n", event.id);
        }
        Ok(Some(message).filter(|message| !message.is_empty()).map(Bytes::from))
    }

    async fn changed(&mut self) -> Result<(), WhyEnded> {
        let changed = self.newest.changed().await;
        changed.map_err(|_| "no events are kept any more".into())
    }

    fn alive(&mut self) -> Bytes {
        Bytes::from_static(b":\n\n")
    }

    fn end(&self, reason: &str) -> Bytes {
        let reason = match reason {
            SLOW => "the events were not read in time: go on with the id of the last one in Last-Event-ID",
            other => other,
        };
        format!("event: end\ndata: {}\n\n", serde_json::json!({ "reason": reason })).into()
    }
}
