//! Reports machines whose clock is wrong. Their proxies reject new certificates, or accept expired ones. A sidecar sends its clock with each request.

use std::{collections::HashMap, net::IpAddr, sync::Arc};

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

/// How long a machine's clock must seem behind, in milliseconds. The requests that an outage has delayed arrive within less time.
const MIN_LAG_MS: u64 = 1_000;
/// With more lagging machines than this, all are judged anew.
const MAX_LAGGING_MACHINES: usize = 100_000;

/// The machines whose last request was dated in the past, each with the time of the first such request.
#[derive(Default)]
struct LaggingMachines(HashMap<IpAddr, u64>);

impl LaggingMachines {
    /// Judges a request that `machine` has dated `sent`. A delay looks like a clock that is behind, so one old date proves nothing.
    fn skew(&mut self, machine: IpAddr, sent: u64, received: u64) -> Option<ClockSkew> {
        let skew = ClockSkew::of_peer(sent, received, received);
        if skew.is_none() || sent > received {
            self.0.remove(&machine);
            return skew;
        }
        if self.0.len() > MAX_LAGGING_MACHINES {
            self.0.clear();
        }
        let since = *self.0.entry(machine).or_insert(received);
        skew.filter(|_| received.saturating_sub(since) >= MIN_LAG_MS)
    }
}

/// The state of [`compare`]. Clones share it.
#[derive(Clone)]
pub(crate) struct Clocks {
    zone: Arc<str>,
    events: EventRecorder,
    /// Allows one event a minute for each machine.
    reported: Arc<LogThrottle>,
    lagging: Arc<Mutex<LaggingMachines>>,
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
    let machine = request.extensions().get::<ConnectionInfo>().map(|peer| peer.addr.ip());
    let response = next.run(request).await;
    if let (Some(theirs), Some(machine), true) = (theirs, machine, response.status().is_success())
        && let Some(error) = clocks.lagging.lock().skew(machine, theirs, now)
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

    /// Returns the verdict for each request of one machine. A request is the second of its date, and that of its arrival.
    fn verdicts<const N: usize>(requests: [(u64, u64); N]) -> [String; N] {
        let mut lagging = LaggingMachines::default();
        let mut skew = |sent: u64, received: u64| lagging.skew([10, 0, 0, 1].into(), sent * 1_000, received * 1_000);
        requests.map(|(sent, received)| skew(sent, received).map(|skew| skew.to_string()).unwrap_or_default())
    }

    #[test]
    fn requests_that_an_outage_has_delayed_show_no_wrong_clock() {
        assert_eq!(verdicts([(0, 90), (10, 90), (92, 92), (20, 120)]), [""; 4]);
    }

    #[test]
    fn wrong_clock_is_named_by_the_first_request_if_ahead_and_by_the_second_if_behind() {
        assert_eq!(verdicts([(90, 0)]), ["90 s ahead of"]);
        assert_eq!(verdicts([(0, 90), (2, 92)]), ["", "90 s behind"]);
    }
}
