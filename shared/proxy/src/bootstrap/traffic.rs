//! Tells the control plane of this zone which calls Envoy has counted: `POST /traffic`, an extension of Ursa. The form is in [`ursa_traffic::report`].
//!
//! Only what changed is sent. While no control plane answers, nothing is lost and no memory is used: the next report covers the longer time.
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::StatusCode;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;
use ursa_runtime::lease::within;
use ursa_runtime::{Backoff, CancellationToken};
use ursa_traffic::report::{Cluster, Received, Report, limit};

use super::client::{Client, Failure, Session, reason};
use super::exchange::{self, Exchange};
use crate::admin::Admin;
use crate::counters::{self, Total, Totals};
use crate::readiness::Phase;
use crate::token::Token;

const PATH: &str = "/traffic";
/// Between two reports, unless the control plane wants another pause.
const INTERVAL: Duration = Duration::from_secs(2);
/// Seconds after which a proxy that only holds connections says so again.
const REMIND: u64 = 10;
/// What a control plane may ask for.
const LONGEST: Duration = Duration::from_secs(30);
/// The pause is this many times as long as reading took, nearly all of which is work of Envoy's main thread: 0.08 ms for each cluster. A larger
/// factor saves processor time and delays reports: see "Counting calls" in `docs/reference/benchmarks.md`.
const SHARE: u32 = 180;
/// For the answer to a report.
const DEADLINE: Duration = Duration::from_secs(10);
/// An answer has some bytes.
const MAX_ANSWER: usize = 64 * 1024;

/// Why a report did not arrive.
#[derive(Debug, thiserror::Error)]
pub(super) enum Interruption {
    #[error(transparent)]
    Failure(#[from] Failure),
    #[error("it refuses this proxy's report, or takes none ({0}): {1}")]
    Refused(StatusCode, String),
    #[error(transparent)]
    Envoy(#[from] crate::admin::Error),
}

/// Reports the calls of one proxy.
pub struct Traffic {
    client: Client,
    report: Report,
    token: Token,
    state: State,
    /// The log says already that Envoy's statistics cannot be read.
    has_warned: bool,
}

/// What was reported, and what is on its way.
#[derive(Default)]
struct State {
    /// What the reports so far add up to.
    known: Totals,
    since: Option<Instant>,
    /// A report that may have arrived: it is sent again as it is, so that nothing counts twice.
    unconfirmed: Option<Report>,
    number: u64,
}

impl State {
    /// Makes the next report, if there is something new. The one before must be confirmed.
    fn next(&mut self, now: Totals, at: Instant) {
        let seconds = self.since.map_or(0, |since| at.duration_since(since).as_secs());
        // Connections count as open only while somebody says so.
        let mut is_due = seconds >= REMIND;
        let clusters = now.iter().filter_map(|(name, total)| {
            let before = self.known.get(name);
            let counts = total.since(before.unwrap_or(&Total::default()));
            is_due |= !counts.is_empty() || before.is_some_and(|before| before.open() != total.open());
            (!counts.is_empty() || total.open() > 0).then(|| Cluster {
                name: name.clone(),
                open: total.open(),
                counts,
            })
        });
        let clusters = limit(clusters.collect());
        if !is_due || clusters.is_empty() && self.known.values().all(|total| total.open() == 0) {
            return;
        }
        self.number += 1;
        self.unconfirmed = Some(Report {
            number: self.number,
            seconds,
            clusters,
            ..Report::default()
        });
        (self.known, self.since) = (now, Some(at));
    }
}

impl Traffic {
    /// For the proxy `name`; `instance` names this run.
    pub fn new(client: Client, mesh: &str, name: &str, token: Token, instance: &str) -> Self {
        let report = Report {
            mesh: mesh.to_owned(),
            name: name.to_owned(),
            instance: instance.to_owned(),
            ..Report::default()
        };
        Self {
            client,
            report,
            token,
            state: State::default(),
            has_warned: false,
        }
    }

    /// Reports from the moment that Envoy runs until `cancel`. No loss of the control plane ends it.
    pub fn run(self, phases: watch::Receiver<Phase>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        let client = self.client.clone();
        Box::pin(exchange::run(self, client, phases, cancel))
    }

    /// The unconfirmed report as it is sent, with the current token.
    fn body(&mut self) -> Option<Bytes> {
        let report = self.state.unconfirmed.as_mut()?;
        report.mesh.clone_from(&self.report.mesh);
        report.name.clone_from(&self.report.name);
        report.instance.clone_from(&self.report.instance);
        report.dataplane_token = self.token.get();
        Some(serde_json::to_vec(report).expect("texts and numbers are always JSON").into())
    }

    async fn send(session: &mut Session, body: Bytes) -> Result<Duration, Interruption> {
        let answer = within(DEADLINE, session.post(PATH, body, MAX_ANSWER)).await;
        match answer.unwrap_or(Err(Failure::Timeout(DEADLINE)))? {
            (StatusCode::OK, body) => {
                let received = serde_json::from_slice(&body).unwrap_or(Received { next: INTERVAL.as_secs() });
                Ok(Duration::from_secs(received.next))
            }
            (status, body) if status.is_client_error() => Err(Interruption::Refused(status, reason(&body))),
            (status, body) => Err(Failure::Status(status, reason(&body)).into()),
        }
    }
}

impl Exchange for Traffic {
    type Interruption = Interruption;
    const NAME: &'static str = "traffic";
    const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

    fn is_refusal(interruption: &Interruption) -> bool {
        matches!(interruption, Interruption::Refused(..))
    }

    async fn talk(&mut self, mut session: Session, admin: &Admin, pause: &mut Backoff) -> Interruption {
        let mut read_before = Duration::MAX;
        loop {
            let begun = Instant::now();
            if self.state.unconfirmed.is_none() {
                match counters::read(admin).await {
                    Ok(totals) => self.state.next(totals, begun),
                    Err(error) => {
                        if matches!(error, crate::admin::Error::Line { .. }) && !std::mem::replace(&mut self.has_warned, true) {
                            warn!(%error, "calls are not counted: use the Envoy of this release");
                        }
                        return error.into();
                    }
                }
            }
            // The shorter one of two: a reading may have waited for other work of Envoy.
            let took = begun.elapsed();
            let read = took.min(std::mem::replace(&mut read_before, took));
            let next = match self.body() {
                None => INTERVAL,
                Some(body) => match Self::send(&mut session, body).await {
                    Ok(next) => {
                        self.state.unconfirmed = None;
                        pause.reset();
                        next
                    }
                    Err(why) => return why,
                },
            };
            let next = next.clamp(INTERVAL, LONGEST).max(read.saturating_mul(SHARE).min(LONGEST));
            // The time is over when the wait does not end by itself.
            let _time_is_over = within(next, std::future::pending::<()>()).await.is_err();
        }
    }
}

#[cfg(test)]
mod tests {
    use ursa_traffic::Counts;

    use super::*;

    fn totals(requests: u64) -> Totals {
        let counts = Counts {
            requests,
            ..Counts::default()
        };
        [(
            "kri".to_owned(),
            Total {
                counts,
                ..Total::default()
            },
        )]
        .into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_has_what_no_report_had_before() {
        let mut state = State::default();
        let begin = Instant::now();
        let requests = |report: &Report| report.clusters[0].counts.requests;
        let mut next = |requests, at| {
            state.next(totals(requests), at);
            state.unconfirmed.take()
        };
        let first = next(5, begin).unwrap();
        assert_eq!((first.number, requests(&first)), (1, 5));
        assert!(next(5, begin).is_none(), "nothing is new");
        let second = next(8, begin + Duration::from_secs(60)).unwrap();
        assert_eq!((second.number, requests(&second), second.seconds), (2, 3, 60));
        // Envoy began anew.
        assert_eq!(requests(&next(1, begin).unwrap()), 1);
    }
}
