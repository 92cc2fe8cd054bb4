//! The audit log: tracing events with target `audit`, one line for every write, tap, token use and denied request. Each has the user, the
//! address, the action and the revision, and never a token or a secret.

use std::{fmt, net::SocketAddr};

use http::{Method, StatusCode};
use tracing::info;
use ursa_state::{
    Revision,
    events::{EventReason, EventRecorder, EventSubject, NewEvent},
};

use super::auth::ApiCaller;

/// The tracing target of all audit log events.
pub(crate) const TARGET: &str = "audit";

struct Address(Option<SocketAddr>);

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(addr) => addr.fmt(f),
            None => f.write_str("unknown"),
        }
    }
}

/// Logs that a token was accepted.
pub(crate) fn token_used(caller: &ApiCaller, method: &Method, path: &str) {
    if let Some(jti) = &caller.jti {
        info!(target: TARGET, event = "token_used", user = %caller.user.name, jti, peer = %Address(caller.peer), %method, path);
    }
}

/// Logs that a token was refused.
pub(crate) fn token_refused(peer: Option<SocketAddr>, method: &Method, path: &str, reason: &dyn fmt::Display) {
    info!(target: TARGET, event = "token_refused", peer = %Address(peer), %method, path, %reason);
}

/// Logs that the caller lacks permission, and records an event.
pub(crate) fn denied(caller: &ApiCaller, method: &Method, path: &str, what: &dyn fmt::Display, events: &EventRecorder) {
    info!(target: TARGET, event = "denied", user = %caller.user.name, peer = %Address(caller.peer), %method, path, %what);
    // Leave the request path out of the event. Otherwise a client that tries many paths would flood the event log.
    let message = format!("cannot access {what}");
    events.record(NewEvent::new(
        EventReason::AccessDenied,
        EventSubject::user(&caller.user.name),
        message,
    ));
}

/// Logs the result of a write.
pub(crate) fn written(
    caller: &ApiCaller,
    method: &Method,
    subject: &str,
    revision: Revision,
    status: StatusCode,
    request_id: &dyn fmt::Display,
) {
    info!(
        target: TARGET, event = "write", user = %caller.user.name, jti = caller.jti.as_deref().unwrap_or_default(), peer = %Address(caller.peer),
        %method, subject, revision, status = status.as_u16(), %request_id
    );
}

/// Logs that the store refused a write, or that the write's outcome is unknown.
pub(crate) fn write_failed(caller: &ApiCaller, method: &Method, subject: &str, reason: &dyn fmt::Display, request_id: &dyn fmt::Display) {
    info!(
        target: TARGET, event = "write_failed", user = %caller.user.name, jti = caller.jti.as_deref().unwrap_or_default(),
        peer = %Address(caller.peer), %method, subject, %reason, %request_id
    );
}

/// Logs that a token was issued, and records an event.
pub(crate) fn token_issued(
    caller: &ApiCaller,
    kind: &dyn fmt::Display,
    subject: &str,
    jti: &str,
    expires: time::OffsetDateTime,
    revision: Revision,
    events: &EventRecorder,
) {
    let end = ursa_model::Timestamp(u64::try_from(expires.unix_timestamp()).unwrap_or_default() * 1000).rfc3339();
    let message = format!(
        "{} created a {kind} token for {subject}, with id {jti}, which expires at {end}",
        caller.user.name
    );
    let report = NewEvent::new(EventReason::TokenIssued, EventSubject::user(&caller.user.name), message);
    events.record(report);
    info!(
        target: TARGET, event = "token_issued", user = %caller.user.name, peer = %Address(caller.peer), %kind, subject, issued = jti, %expires,
        revision
    );
}

/// A running tap. Dropping it logs its end.
pub(crate) struct Tap {
    user: String,
    id: u64,
}

impl Tap {
    /// Logs that a user has begun a tap, and records an event.
    pub(crate) fn start(caller: &ApiCaller, request: &ursa_traffic::tap::TapRequest, events: &EventRecorder) -> Self {
        let (user, mesh, service) = (caller.user.name.clone(), &request.mesh, &request.service);
        info!(
            target: TARGET, event = "tap_started", %user, jti = caller.jti.as_deref().unwrap_or_default(), peer = %Address(caller.peer),
            tap = request.id, mesh, service, from = request.from, path = request.path, failed = request.failed
        );
        events.record(NewEvent::new(
            EventReason::TapStarted,
            EventSubject::user(&user),
            format!("{user} taps the service {service} of mesh {mesh}"),
        ));
        Self { user, id: request.id }
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        info!(target: TARGET, event = "tap_ended", user = %self.user, tap = self.id);
    }
}
