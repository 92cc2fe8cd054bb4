//! Constant load in the background of a scenario: a [`LoadPlan`], and its [`LoadStats`] when it is stopped.
//!
//! The load sends `rate` requests per second, however the system responds, unless it has a [backlog limit](LoadGenerator::with_backlog).
//! Each request counts once, as correct or as failed.
//! Latency is measured from when a request was due, so a stall counts for every request that it delayed.
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Pool, RequestTemplate, fire, in_words};
use crate::client::{ConnectionMode, Error, TestHttpConnection, TimedResponse};
use crate::processes::wait::RateSchedule;
use crate::times::DurationHistogram;

/// Maximum number of failures that are kept with their text. Further failures are only counted.
const KEEP_FAILURES: usize = 50;

/// A function that decides whether an HTTP response is correct. It returns `Ok` with a label under which the response is counted, or `Err`
/// with a description of the problem.
pub type ResponseValidator = Arc<dyn Fn(&TimedResponse) -> Result<String, String> + Send + Sync>;

/// A load to generate.
#[derive(Clone)]
pub struct LoadPlan {
    /// Name for the report.
    pub name: String,
    /// The request.
    pub template: RequestTemplate,
    /// Requests per second, at least 1.
    pub rate: u32,
    /// Whether each request opens a new connection, or connections are reused.
    pub mode: ConnectionMode,
    /// Decides which answers are correct.
    pub judge: ResponseValidator,
}

impl fmt::Debug for LoadPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}/s, {:?}", self.name, self.rate, self.mode)
    }
}

/// The statistics of one second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PerSecondLoadStats {
    /// Correct answers to requests that were due in this second.
    pub ok: u64,
    /// Failures of requests that were due in this second.
    pub failed: u64,
    /// Latency of the slowest correct response in this second.
    pub slowest: Duration,
}

/// One failed request.
#[derive(Clone, Debug)]
pub struct RequestFailure {
    /// The time at which the request was scheduled to be sent, measured from the start of the load.
    pub at: Duration,
    /// Why the request failed.
    pub why: String,
}

/// The statistics of a load.
#[derive(Clone, Debug, Default)]
pub struct LoadStats {
    /// Number of correct answers.
    pub ok: u64,
    /// Number of failures.
    pub failed: u64,
    /// Number of requests that were not sent, because the backlog was full.
    pub unsent: u64,
    /// Number of correct responses for each label. The load's response validator (`ResponseValidator`) assigns the labels.
    pub counts: BTreeMap<String, u64>,
    /// Latencies of the correct responses, measured from the time at which each request was scheduled to be sent.
    pub times: DurationHistogram,
    /// The statistics for each second of the load, starting with its first second.
    pub seconds: Vec<PerSecondLoadStats>,
    /// The first failures.
    pub failures: Vec<RequestFailure>,
    /// Number of opened connections.
    pub connections: u64,
}

impl LoadStats {
    /// Number of all sent requests.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.ok + self.failed
    }

    /// A summary in one line: the numbers, and the first failure if there is one.
    #[must_use]
    pub fn summary(&self) -> String {
        let first = self
            .failures
            .first()
            .map(|f| format!("; first failure at {:?}: {}", f.at, f.why))
            .unwrap_or_default();
        let unsent = match self.unsent {
            0 => String::new(),
            unsent => format!("; {unsent} more not sent, because answers were slow"),
        };
        format!(
            "{} of {} right, {} connections{unsent}{first}",
            self.ok,
            self.total(),
            self.connections
        )
    }

    fn count(&mut self, start: Instant, due: Instant, judged: Result<(String, Instant), String>) {
        let at = due.saturating_duration_since(start);
        let second = usize::try_from(at.as_secs()).unwrap_or(usize::MAX);
        while self.seconds.len() <= second {
            self.seconds.push(PerSecondLoadStats::default());
        }
        let series = &mut self.seconds[second];
        match judged {
            Ok((label, received)) => {
                let took = received.saturating_duration_since(due);
                self.ok += 1;
                series.ok += 1;
                series.slowest = series.slowest.max(took);
                self.times.record(took);
                *self.counts.entry(label).or_default() += 1;
            }
            Err(why) => {
                self.failed += 1;
                series.failed += 1;
                if self.failures.len() < KEEP_FAILURES {
                    self.failures.push(RequestFailure { at, why });
                }
            }
        }
    }
}

/// A running load. [`LoadGenerator::stop`] returns its statistics. Dropping it stops the load at once and discards them.
#[derive(Debug)]
pub struct LoadGenerator {
    stop: CancellationToken,
    task: JoinSet<LoadStats>,
}

impl LoadGenerator {
    /// Starts sending.
    #[must_use]
    pub fn start(plan: LoadPlan) -> Self {
        Self::with_backlog(plan, usize::MAX)
    }

    /// Starts sending, but sends nothing while `backlog` requests await their answers.
    #[must_use]
    pub fn with_backlog(plan: LoadPlan, backlog: usize) -> Self {
        let stop = CancellationToken::new();
        let mut task = JoinSet::new();
        task.spawn(send(plan, None, backlog, stop.clone()));
        Self { stop, task }
    }

    /// Stops sending, waits for the requests in flight (at most [`RequestTemplate::within`]), and returns the statistics.
    pub async fn stop(mut self) -> LoadStats {
        self.stop.cancel();
        match self.task.join_next().await {
            Some(Ok(outcome)) => outcome,
            Some(Err(error)) => LoadStats {
                failed: 1,
                failures: vec![RequestFailure {
                    at: Duration::ZERO,
                    why: error.to_string(),
                }],
                ..LoadStats::default()
            },
            None => LoadStats::default(),
        }
    }

    /// Sends exactly `requests` requests, and returns their statistics.
    pub async fn exactly(plan: LoadPlan, requests: u32) -> LoadStats {
        send(plan, Some(requests), usize::MAX, CancellationToken::new()).await
    }
}

type Done = (Instant, Result<TimedResponse, Error>, Option<TestHttpConnection>);

async fn send(plan: LoadPlan, limit: Option<u32>, backlog: usize, stop: CancellationToken) -> LoadStats {
    let template = Arc::new(plan.template);
    let mut pace = RateSchedule::every(Duration::from_secs(1) / plan.rate.max(1));
    let start = Instant::now();
    let (mut outcome, mut pool, mut slots) = (LoadStats::default(), Pool::default(), 0);
    // The number of tasks is bounded: each request times out, so at most about `rate` times the timeout are in flight.
    let mut on_their_way: JoinSet<Done> = JoinSet::new();
    let settle = |outcome: &mut LoadStats, pool: &mut Pool, done: Result<Done, tokio::task::JoinError>| match done {
        Ok((due, answer, conn)) => {
            pool.put(plan.mode, conn);
            let judged = answer.map_err(|e| in_words(&e)).and_then(|a| Ok(((plan.judge)(&a)?, a.received)));
            outcome.count(start, due, judged);
        }
        Err(error) => outcome.count(start, Instant::now(), Err(error.to_string())),
    };
    while limit.is_none_or(|limit| slots < limit) {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(done) = on_their_way.join_next() => settle(&mut outcome, &mut pool, done),
            due = pace.slot() => {
                slots = slots.saturating_add(1);
                if on_their_way.len() >= backlog {
                    outcome.unsent += 1;
                    continue;
                }
                let (template, conn) = (template.clone(), pool.take());
                on_their_way.spawn(async move {
                    let (answer, conn) = fire(&template, conn, due).await;
                    (due, answer, conn)
                });
            }
        }
    }
    while let Some(done) = on_their_way.join_next().await {
        settle(&mut outcome, &mut pool, done);
    }
    outcome.connections = pool.opened;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::HttpTarget;
    use crate::echo::{EchoConfig, EchoReply, EchoWorkload};
    use crate::processes::{POLL, PollOutcome, wait_until};

    fn plan(target: HttpTarget, rate: u32, mode: ConnectionMode) -> LoadPlan {
        let judge: ResponseValidator = Arc::new(|answer| answer.json::<EchoReply>().map(|said| said.zone).map_err(|e| e.to_string()));
        LoadPlan {
            name: "test".into(),
            template: RequestTemplate::patient(target),
            rate,
            mode,
            judge,
        }
    }

    #[tokio::test]
    async fn load_keeps_its_rate_and_counts_by_label() {
        let workload = EchoWorkload::start(EchoConfig::local("a", "west")).await.unwrap();
        let start = Instant::now();
        let kept = LoadGenerator::exactly(plan(HttpTarget::Tcp(workload.address()), 500, ConnectionMode::KeptAlive), 100).await;
        assert!(start.elapsed() >= Duration::from_millis(198), "100 requests at 500/s take 198 ms");
        assert_eq!(
            (kept.ok, kept.failed, kept.counts["west"], kept.times.count()),
            (100, 0, 100, 100),
            "{kept:?}"
        );
        assert!(kept.connections < 100 && workload.connections() < 100);
        let before = workload.connections();
        let new = LoadGenerator::exactly(plan(HttpTarget::Tcp(workload.address()), 500, ConnectionMode::NewConnection), 50).await;
        assert_eq!((new.ok, new.connections, workload.connections() - before), (50, 50, 50));
    }

    #[tokio::test]
    async fn dead_server_fails_every_request_and_the_load_goes_on() {
        let workload = EchoWorkload::start(EchoConfig::local("a", "west")).await.unwrap();
        let address = workload.address();
        let load = LoadGenerator::start(plan(HttpTarget::Tcp(address), 200, ConnectionMode::KeptAlive));
        let busy = async || Ok(PollOutcome::when(workload.connections() > 0, (), || "no connection yet".into()));
        wait_until("the load has begun", Duration::from_secs(30), POLL, busy).await.unwrap();
        drop(workload);
        let dead = LoadGenerator::exactly(plan(HttpTarget::Tcp(address), 200, ConnectionMode::KeptAlive), 20).await;
        assert_eq!((dead.ok, dead.failed), (0, 20));
        let outcome = load.stop().await;
        assert!(outcome.ok > 0 && outcome.failed > 0, "{}", outcome.summary());
        assert_eq!(outcome.seconds.iter().map(|s| s.ok + s.failed).sum::<u64>(), outcome.total());
        assert!(!outcome.failures.is_empty());
    }

    #[tokio::test]
    async fn timeouts_count_as_failures_and_do_not_stop_the_load() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut plan = plan(HttpTarget::Tcp(silent.local_addr().unwrap()), 1000, ConnectionMode::KeptAlive);
        plan.template.within = crate::traffic::LIMIT;
        let outcome = LoadGenerator::exactly(plan, 30).await;
        assert_eq!((outcome.failed, outcome.connections), (30, 30), "{}", outcome.summary());
        assert!(outcome.failures[0].why.contains("no answer within 1s"));
    }

    #[tokio::test(start_paused = true)]
    async fn full_backlog_skips_requests_and_still_counts_failures() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut plan = plan(HttpTarget::Tcp(silent.local_addr().unwrap()), 10, ConnectionMode::KeptAlive);
        plan.template.within = Duration::from_millis(950);
        for (backlog, failed, unsent) in [(10, 30, 0), (4, 12, 18)] {
            let outcome = send(plan.clone(), Some(30), backlog, CancellationToken::new()).await;
            assert_eq!((outcome.failed, outcome.unsent), (failed, unsent));
            assert_eq!(outcome.summary().contains("not sent"), unsent > 0);
        }
    }

    #[tokio::test]
    async fn answer_that_is_not_expected_is_a_failure() {
        let workload = EchoWorkload::start(EchoConfig::local("a", "west")).await.unwrap();
        let judge: ResponseValidator = Arc::new(|answer| Err(format!("got {}", answer.status)));
        let outcome = LoadGenerator::exactly(
            LoadPlan {
                judge,
                ..plan(HttpTarget::Tcp(workload.address()), 1000, ConnectionMode::KeptAlive)
            },
            5,
        )
        .await;
        assert_eq!((outcome.ok, outcome.failed), (0, 5));
        assert_eq!(outcome.failures[0].why, "got 200 OK");
    }
}
