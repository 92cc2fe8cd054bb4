//! Reports machines whose clock is wrong. Their proxies reject new certificates, or accept expired ones. A sidecar sends its clock with each request.

use std::{collections::HashSet, net::SocketAddr, sync::Arc};

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use parking_lot::Mutex;
use ursa_runtime::{
    clock::{self, ClockSkew},
    serve::ConnectionInfo,
    throttle::LogThrottle,
};
use ursa_state::events::{EventDetails, EventReason, EventRecorder, EventSubject, NewEvent};

/// With more lagging connections than this, all are judged anew. Nothing else removes one that has closed.
const MAX_LAGGING_CONNECTIONS: usize = 100_000;

/// The connections whose last request was dated in the past.
#[derive(Default)]
struct LaggingConnections(HashSet<SocketAddr>);

impl LaggingConnections {
    /// Judges a request that its sender has dated `sent`. A request that an outage has delayed looks like a clock that is behind. So the
    /// connection's next request must agree, which a sidecar sends only after the response.
    fn skew(&mut self, peer: SocketAddr, sent: u64, received: u64) -> Option<ClockSkew> {
        let skew = ClockSkew::of_peer(sent, received, received);
        if skew.is_none() || sent > received {
            self.0.remove(&peer);
            return skew;
        }
        if self.0.len() > MAX_LAGGING_CONNECTIONS {
            self.0.clear();
        }
        let is_first = self.0.insert(peer);
        skew.filter(|_| !is_first)
    }
}

/// The state of [`compare`]. Clones share it.
#[derive(Clone)]
pub(crate) struct Clocks {
    zone: Arc<str>,
    events: EventRecorder,
    /// Allows one event a minute for each machine.
    reported: Arc<LogThrottle>,
    lagging: Arc<Mutex<LaggingConnections>>,
}

impl Clocks {
    pub(crate) fn new(zone: &str, events: EventRecorder) -> Self {
        Self {
            zone: zone.into(),
            events,
            reported: Arc::default(),
            lagging: Arc::default(),
        }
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
    let peer = request.extensions().get::<ConnectionInfo>().map(|peer| peer.addr);
    let response = next.run(request).await;
    if let (Some(theirs), Some(peer), true) = (theirs, peer, response.status().is_success())
        && let Some(error) = clocks.lagging.lock().skew(peer, theirs, now)
        && let machine = peer.ip()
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict for each request from one address. A request is its port, the second of its date, and that of its arrival.
    fn verdicts<const N: usize>(requests: [(u16, u64, u64); N]) -> [String; N] {
        let mut lagging = LaggingConnections::default();
        requests.map(|(port, sent, received)| {
            let skew = lagging.skew(([10, 0, 0, 1], port).into(), sent * 1_000, received * 1_000);
            skew.map(|skew| skew.to_string()).unwrap_or_default()
        })
    }

    #[test]
    fn requests_that_outages_have_delayed_show_no_wrong_clock() {
        assert_eq!(verdicts([(1, 0, 90), (2, 10, 100), (1, 92, 92), (1, 200, 290)]), [""; 4]);
    }

    #[test]
    fn wrong_clock_is_named_beside_a_right_one_behind_the_same_nat() {
        assert_eq!(verdicts([(1, 90, 0)]), ["90 s ahead of"]);
        assert_eq!(verdicts([(1, 0, 90), (2, 91, 91), (1, 2, 92)]), ["", "", "90 s behind"]);
    }
}
