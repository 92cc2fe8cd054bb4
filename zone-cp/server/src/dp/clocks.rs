//! Reports machines whose clock is wrong. Their proxies reject new certificates, or accept expired ones. A sidecar sends its clock with each request.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use ursa_runtime::{
    clock::{self, ClockSkew},
    serve::ConnectionInfo,
    throttle::LogThrottle,
};
use ursa_state::events::{EventDetails, EventReason, EventRecorder, EventSubject, NewEvent};

/// The state of [`compare`]. Clones share it.
#[derive(Clone)]
pub(crate) struct Clocks {
    zone: Arc<str>,
    events: EventRecorder,
    /// Allows one event a minute for each machine.
    reported: Arc<LogThrottle>,
}

impl Clocks {
    pub(crate) fn new(zone: &str, events: EventRecorder) -> Self {
        let (zone, reported) = (zone.into(), Arc::default());
        Self { zone, events, reported }
    }
}

/// A middleware that records an event if the sender's clock is wrong. Only successful requests are
/// checked, so an unauthenticated client cannot cause events.
pub(crate) async fn compare(State(clocks): State<Clocks>, request: Request, next: Next) -> Response {
    let theirs = request
        .headers()
        .get(clock::HEADER)
        .and_then(|value| value.to_str().ok()?.parse().ok());
    let now = clock::now_ms();
    let error = theirs.and_then(|theirs| ClockSkew::of_peer(theirs, now, now));
    let machine = request.extensions().get::<ConnectionInfo>().map(|peer| peer.addr.ip());
    let response = next.run(request).await;
    if let (Some(error), Some(machine), true) = (error, machine, response.status().is_success())
        && clocks.reported.pass(&machine.to_string()).is_some()
    {
        let message = format!("the clock of the machine {machine} is {error} that of its control plane");
        let report = NewEvent::new(EventReason::ClockDiffers, EventSubject::zone(&clocks.zone), message);
        clocks.events.record(report.with_details(EventDetails {
            machine: machine.to_string(),
            ..EventDetails::default()
        }));
    }
    response
}
