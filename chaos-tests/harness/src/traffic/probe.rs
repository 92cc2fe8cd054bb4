//! A probe that measures when the cluster accepts writes. It sends a small write every [`PERIOD`], to each node in turn, without waiting
//! for responses. This is more precise than a client that waits for each response.
//!
//! Each write is sent on schedule, even if earlier writes have no response yet, and each has its own deadline. So the probe measures an
//! outage with a precision of [`PERIOD`], whichever node has the fault. No write is sent twice. The probe does not check for lost writes;
//! [`super::registers`] does that.
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::registers::{path, resource};
use crate::MESH;
use crate::client::TestHttpClient;
use crate::processes::wait::{POLL, PollOutcome, RateSchedule, wait_until};

/// Time between two writes.
pub const PERIOD: Duration = Duration::from_millis(50);
/// Timeout of one probe write. During an election, a node holds writes until there is a new leader. The probe keeps sending new writes in
/// that time.
const ATTEMPT: Duration = Duration::from_secs(1);
/// Number of resources that are written in turn, so that concurrent writes do not conflict.
const KEYS: u64 = 8;

/// A running probe. Dropping it stops it.
#[derive(Debug)]
pub struct WriteProbe {
    stop: CancellationToken,
    /// The task that sends the writes. It is aborted when the probe is dropped.
    _task: JoinSet<()>,
    seen: Arc<Mutex<ProbeResults>>,
}

#[derive(Debug, Default)]
struct ProbeResults {
    accepted: Vec<Accepted>,
    last_failure: String,
}

/// An acknowledged write.
#[derive(Clone, Copy, Debug)]
struct Accepted {
    sent: Instant,
    acked: Instant,
    node: usize,
}

impl WriteProbe {
    /// Starts a probe, and waits until every node has accepted a write, so that the connections are open.
    ///
    /// # Errors
    /// If a node accepts no write within `deadline`.
    pub async fn start(nodes: &[TestHttpClient], deadline: Duration) -> anyhow::Result<Self> {
        anyhow::ensure!(!nodes.is_empty(), "no node to write to");
        let probe = Self::at_once(nodes);
        wait_until("every node accepts a write", deadline, POLL, async || {
            let seen = probe.seen.lock();
            let missing = (0..nodes.len()).find(|node| !seen.accepted.iter().any(|a| a.node == *node));
            Ok(PollOutcome::when(missing.is_none(), (), || {
                format!("none at node {missing:?}, last failure: {}", seen.last_failure)
            }))
        })
        .await?;
        Ok(probe)
    }

    /// Starts a probe without waiting for an accepted write. The first write to each node includes the time to connect.
    #[must_use]
    pub fn at_once(nodes: &[TestHttpClient]) -> Self {
        Self::with_attempt_deadline(nodes, ATTEMPT)
    }

    /// Starts a probe like [`Self::at_once`], but with `attempt` as the timeout of each write. Use it for nodes that have a high network
    /// latency between them.
    #[must_use]
    pub fn with_attempt_deadline(nodes: &[TestHttpClient], attempt: Duration) -> Self {
        let (stop, seen, mut task) = (CancellationToken::new(), Arc::<Mutex<ProbeResults>>::default(), JoinSet::new());
        task.spawn(run(nodes.to_vec(), attempt, stop.clone(), seen.clone()));
        Self { stop, _task: task, seen }
    }

    /// Returns the time of the earliest acknowledgement among the writes that were sent at `from` or later.
    #[must_use]
    pub fn first_accepted(&self, from: Instant) -> Option<Instant> {
        let seen = self.seen.lock();
        seen.accepted.iter().filter(|a| a.sent >= from).map(|a| a.acked).min()
    }

    /// Waits until a write that was sent at `from` or later is accepted. Returns the time from `from` until that write was accepted.
    ///
    /// # Errors
    /// If no such write is accepted within `deadline`.
    pub async fn accepted_after(&self, from: Instant, what: &str, deadline: Duration) -> anyhow::Result<Duration> {
        let (at, _) = wait_until(what, deadline, POLL, async || {
            Ok(match self.first_accepted(from) {
                Some(at) => PollOutcome::Ready(at),
                None => PollOutcome::NotYet(self.seen.lock().last_failure.clone()),
            })
        })
        .await?;
        Ok(at - from)
    }

    /// Returns the longest interval within `from..until` in which no write was acknowledged. The interval may start at `from` or end at
    /// `until`.
    #[must_use]
    pub fn longest_pause(&self, from: Instant, until: Instant) -> Duration {
        let seen = self.seen.lock();
        longest_pause(seen.accepted.iter().map(|a| a.acked), from, until)
    }

    /// Stops the probe. The resources that it wrote are not deleted. [`paths`] lists them.
    pub fn stop(self) {
        self.stop.cancel();
    }
}

/// The paths of all resources that probes write.
pub fn paths() -> impl Iterator<Item = String> {
    (0..KEYS).map(|turn| path(MESH, &key(turn)))
}

fn longest_pause(acks: impl Iterator<Item = Instant>, from: Instant, until: Instant) -> Duration {
    let mut acks: Vec<Instant> = acks.filter(|at| (from..until).contains(at)).collect();
    acks.extend([from, until]);
    acks.sort_unstable();
    acks.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

fn key(turn: u64) -> String {
    format!("probe-{}", turn % KEYS)
}

async fn run(nodes: Vec<TestHttpClient>, attempt: Duration, stop: CancellationToken, seen: Arc<Mutex<ProbeResults>>) {
    let mut idle: Vec<VecDeque<TestHttpClient>> = nodes.iter().map(|_| VecDeque::new()).collect();
    // Each write ends after `attempt` at the latest, so at most `attempt / PERIOD` writes are in flight.
    let mut on_their_way: JoinSet<(usize, TestHttpClient)> = JoinSet::new();
    let (mut pace, mut turn) = (RateSchedule::every(PERIOD), 0_u64);
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            Some(done) = on_their_way.join_next() => {
                if let Ok((node, client)) = done && let Some(idle) = idle.get_mut(node) {
                    idle.push_back(client);
                }
            }
            _due = pace.slot() => {
                turn += 1;
                let node = usize::try_from(turn).unwrap_or_default() % nodes.len();
                let client = idle[node].pop_front().unwrap_or_else(|| nodes[node].fork().with_deadline(attempt));
                let (key, seen) = (key(turn), seen.clone());
                on_their_way.spawn(async move {
                    let sent = Instant::now();
                    match client.put(&path(MESH, &key), &resource(MESH, &key, turn)).await.and_then(crate::client::TimedResponse::success) {
                        Ok(answer) => seen.lock().accepted.push(Accepted { sent, acked: answer.received, node }),
                        Err(error) => seen.lock().last_failure = super::in_words(&error),
                    }
                    (node, client)
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use axum::Router;
    use axum::extract::State;
    use axum::http::StatusCode;
    use axum::routing::put;

    use super::*;
    use crate::client::HttpTarget;

    const LONG: Duration = Duration::from_secs(30);

    async fn answer(State(takes): State<Arc<AtomicBool>>) -> StatusCode {
        if takes.load(Ordering::Relaxed) {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        }
    }

    /// Starts a fake control plane node that accepts writes only while `takes` is true.
    async fn node(takes: Arc<AtomicBool>, server: &mut JoinSet<()>) -> TestHttpClient {
        let router = Router::new()
            .route("/meshes/default/meshtrafficpermissions/{name}", put(answer))
            .with_state(takes);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        server.spawn(async move { axum::serve(listener, router).await.unwrap() });
        TestHttpClient::new(HttpTarget::Tcp(address))
    }

    #[tokio::test]
    async fn probe_finds_first_write_after_fault_despite_a_hung_node() {
        let (takes, mut server) = (Arc::new(AtomicBool::new(true)), JoinSet::new());
        let nodes = [
            node(takes.clone(), &mut server).await,
            node(Arc::new(AtomicBool::new(true)), &mut server).await,
        ];
        let probe = WriteProbe::start(&nodes, LONG).await.unwrap();
        // Simulate a node that accepts connections but never responds.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hanging = [nodes[0].clone(), TestHttpClient::new(HttpTarget::Tcp(silent.local_addr().unwrap()))];
        let refused = WriteProbe::start(&hanging, Duration::from_millis(200)).await.unwrap_err();
        assert!(refused.to_string().contains("none at node Some(1)"), "{refused}");
        probe.stop();

        let probe = WriteProbe::start(&nodes[..1], LONG).await.unwrap();
        takes.store(false, Ordering::Relaxed);
        let fault = Instant::now();
        let none = probe.accepted_after(fault + PERIOD, "a write", PERIOD * 8).await.unwrap_err();
        assert!(none.to_string().contains("503"), "{none}");
        takes.store(true, Ordering::Relaxed);
        let healed = Instant::now();
        let took = probe.accepted_after(fault + PERIOD, "a write", LONG).await.unwrap();
        assert!(fault + PERIOD + took >= healed);
        assert!(probe.longest_pause(fault, Instant::now()) >= PERIOD * 4);
    }

    #[test]
    fn longest_pause_includes_both_ends_of_the_window() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let pause = |until: u64| longest_pause([at(10), at(30)].into_iter(), at(0), at(until)).as_millis();
        assert_eq!((pause(35), pause(100)), (20, 70));
    }
}
