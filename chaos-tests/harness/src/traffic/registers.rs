//! Constant writes and reads through the REST API, at all nodes of the global control plane. The results are a [`RegisterHistory`] for
//! [`crate::oracles::registers`], and the clients' failure counts and latencies.
//!
//! Each key has one writer, which sends a value only after the previous one was acknowledged. If an attempt gets no response, the writer
//! retries it at the next node with the same request id ([`WriteRetryPolicy::SameId`]), or abandons the key ([`WriteRetryPolicy::Never`]). A register is a
//! MeshTrafficPermission that selects no proxy, so it is synced to the zones but has no effect there.
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::{Error, TestHttpClient, TimedResponse};
use crate::oracles::registers::{RegisterHistory, RegisterRead, RegisterWrite};
use crate::processes::wait::{POLL, RateSchedule, pause_until};
use crate::times::DurationHistogram;

/// Deadline of one attempt. If a node does not answer in time, for example because it has no leader, the next node is tried.
const ATTEMPT: Duration = Duration::from_secs(1);
/// How long a writer may keep trying to complete its current write after it was told to stop.
const SETTLE: Duration = Duration::from_secs(60);
/// Maximum number of rejected requests for which the response text is kept.
const KEEP_REFUSALS: usize = 20;

/// The behaviour of a writer when the outcome of a write is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteRetryPolicy {
    /// The writer sends the same write again, with the same request id, until it is acknowledged.
    SameId,
    /// The writer abandons the key and continues with a new one.
    Never,
}

/// The configuration of writers and readers.
#[derive(Clone, Debug)]
pub struct RegisterLoadPlan {
    /// A client per node, with credentials.
    pub nodes: Vec<TestHttpClient>,
    /// The name of the mesh in which the test resources are written.
    pub mesh: String,
    /// Prefix of all keys.
    pub name: String,
    /// Number of writers, each with a key of its own.
    pub writers: u32,
    /// Number of readers, each of which reads every key.
    pub readers: u32,
    /// Operations per second of each writer and reader.
    pub rate: u32,
    /// Whether a writer retries a write attempt that got no response, or abandons the key.
    pub retry: WriteRetryPolicy,
}

/// Statistics of the clients that are not part of the history: failures and latencies.
#[derive(Clone, Debug, Default)]
pub struct RegisterClientStats {
    /// Number of write attempts that were not acknowledged. Each retry counts as a separate attempt.
    pub failed_attempts: u64,
    /// Number of reads that were not answered.
    pub failed_reads: u64,
    /// Time from the first attempt to the acknowledgement.
    pub writes: DurationHistogram,
    /// Time from the request to the answer.
    pub reads: DurationHistogram,
    /// Responses that reject a request as invalid. Each is an error, because no fault of a node justifies it.
    pub refusals: Vec<String>,
}

/// The writer and reader tasks that run in the background. Dropping this value stops them at once.
#[derive(Debug)]
pub struct RegisterClients {
    stop: CancellationToken,
    tasks: JoinSet<()>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    plan: RegisterLoadPlan,
    /// The present key of each writer.
    keys: Mutex<Vec<String>>,
    history: Mutex<RegisterHistory>,
    costs: Mutex<RegisterClientStats>,
}

impl RegisterClients {
    /// Starts writing and reading.
    #[must_use]
    pub fn start(plan: RegisterLoadPlan) -> Self {
        let keys = (0..plan.writers).map(|w| key(&plan.name, w, 0)).collect();
        let shared = Arc::new(Shared {
            plan,
            keys: Mutex::new(keys),
            history: Mutex::default(),
            costs: Mutex::default(),
        });
        let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
        for writer in 0..shared.plan.writers {
            tasks.spawn(write(shared.clone(), writer, stop.clone()));
        }
        for reader in 0..shared.plan.readers {
            tasks.spawn(read(shared.clone(), reader, stop.clone()));
        }
        Self { stop, tasks, shared }
    }

    /// Calls `look` with the history of the reads and writes so far, and returns its result.
    pub fn so_far<T>(&self, look: impl FnOnce(&RegisterHistory) -> T) -> T {
        look(&self.shared.history.lock())
    }

    /// Stops writing, waits for running writes, reads every key once at every node, and returns the whole history.
    pub async fn stop(mut self) -> (RegisterHistory, RegisterClientStats) {
        self.stop.cancel();
        while let Some(ended) = self.tasks.join_next().await {
            if let Err(panicked) = ended {
                self.shared.refused(format!("a client of the test ended: {panicked}"));
            }
        }
        let mut keys: Vec<String> = self.shared.history.lock().writes.iter().map(|w| w.key.clone()).collect();
        keys.sort_unstable();
        keys.dedup();
        for (node, api) in self.shared.plan.nodes.iter().enumerate() {
            for key in &keys {
                self.shared.read_once(api, node, "the last look", key).await;
            }
        }
        (self.shared.history.lock().clone(), self.shared.costs.lock().clone())
    }
}

impl Shared {
    fn refused(&self, why: String) {
        let mut costs = self.costs.lock();
        if costs.refusals.len() < KEEP_REFUSALS {
            costs.refusals.push(why);
        }
    }

    /// A client for each node, with connections of its own.
    fn clients(&self) -> Vec<TestHttpClient> {
        self.plan.nodes.iter().map(|api| api.fork().with_deadline(ATTEMPT)).collect()
    }

    fn pace(&self) -> RateSchedule {
        RateSchedule::every(Duration::from_secs(1) / self.plan.rate.max(1))
    }

    async fn read_once(&self, api: &TestHttpClient, node: usize, client: &str, key: &str) {
        let began = Instant::now();
        let value = match api.get(&path(&self.plan.mesh, key)).await {
            Ok(answer) if answer.status == http::StatusCode::NOT_FOUND => Some(0),
            Ok(answer) if answer.status.is_success() => value(&answer),
            Ok(answer) if is_refusal(&answer) => return self.refused(format!("GET {key}: {} {}", answer.status, answer.text())),
            Ok(_) | Err(_) => {
                self.costs.lock().failed_reads += 1;
                return;
            }
        };
        let ended = Instant::now();
        let Some(value) = value else {
            return self.refused(format!("GET {key}: no value in the answer"));
        };
        self.costs.lock().reads.record(ended - began);
        self.history.lock().reads.push(RegisterRead {
            client: client.to_owned(),
            key: key.to_owned(),
            value,
            began,
            ended,
            node,
        });
    }
}

async fn write(shared: Arc<Shared>, writer: u32, stop: CancellationToken) {
    let (nodes, mut pace, mesh) = (shared.clients(), shared.pace(), shared.plan.mesh.as_str());
    let (mut generation, mut value, mut node) = (0, 0, writer as usize);
    let mut key = key(&shared.plan.name, writer, generation);
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            _due = pace.slot() => {}
        }
        value += 1;
        let (id, began, mut attempts) = (uuid::Uuid::new_v4(), Instant::now(), 0);
        let body = resource(mesh, &key, value);
        let acked = loop {
            let last_began = Instant::now();
            attempts += 1;
            node = (node + 1) % nodes.len();
            // Record the write before it is acknowledged, because a read may already return its value.
            let mut known = RegisterWrite {
                key: key.clone(),
                value,
                began,
                last_began,
                acked: None,
                attempts,
                node: usize::MAX,
                revision: None,
            };
            record(&shared, known.clone());
            match nodes[node].put_once(&path(mesh, &key), &body, id).await {
                Ok(answer) if answer.status.is_success() => {
                    (known.acked, known.node, known.revision) = (Some(answer.received), node, answer.revision());
                    record(&shared, known);
                    shared.costs.lock().writes.record(answer.received - began);
                    break true;
                }
                Ok(answer) if is_refusal(&answer) => {
                    shared.refused(format!("PUT {key} = {value}: {} {}", answer.status, answer.text()));
                    return;
                }
                Ok(_) | Err(_) => shared.costs.lock().failed_attempts += 1,
            }
            if shared.plan.retry == WriteRetryPolicy::Never || (stop.is_cancelled() && began.elapsed() > SETTLE) {
                break false;
            }
            pause_until(last_began + POLL).await;
        };
        if !acked {
            if stop.is_cancelled() {
                return;
            }
            (generation, value) = (generation + 1, 0);
            key = self::key(&shared.plan.name, writer, generation);
            if let Some(current) = shared.keys.lock().get_mut(writer as usize) {
                current.clone_from(&key);
            }
        }
        if attempts > 1 {
            // Restart the schedule, so that a delayed writer does not make up for missed writes.
            pace = shared.pace();
        }
    }
}

/// Adds the write, or updates its entry.
fn record(shared: &Shared, write: RegisterWrite) {
    let mut history = shared.history.lock();
    // Search from the end, because a writer's last write is among the newest entries.
    let known = history
        .writes
        .iter_mut()
        .rev()
        .find(|w| w.key == write.key && w.value == write.value);
    match known {
        Some(known) => *known = write,
        None => history.writes.push(write),
    }
}

async fn read(shared: Arc<Shared>, reader: u32, stop: CancellationToken) {
    let (nodes, mut pace) = (shared.clients(), shared.pace());
    let client = format!("reader {}", reader + 1);
    let mut turn = reader as usize;
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            _due = pace.slot() => {}
        }
        turn += 1;
        let node = turn % nodes.len();
        let key = {
            let keys = shared.keys.lock();
            keys.get((turn / nodes.len()) % keys.len().max(1)).cloned()
        };
        let Some(key) = key else { return };
        let began = Instant::now();
        shared.read_once(&nodes[node], node, &client, &key).await;
        if began.elapsed() > ATTEMPT / 2 {
            pace = shared.pace();
        }
    }
}

/// Whether the server refused the request as invalid. The statuses 408, 409 and 429 do not count, because they depend on the
/// server's state.
fn is_refusal(answer: &TimedResponse) -> bool {
    answer.status.is_client_error()
        && !matches!(
            answer.status,
            http::StatusCode::REQUEST_TIMEOUT | http::StatusCode::TOO_MANY_REQUESTS | http::StatusCode::CONFLICT
        )
}

fn key(name: &str, writer: u32, generation: u32) -> String {
    match generation {
        0 => format!("{name}-{writer}"),
        generation => format!("{name}-{writer}-{generation}"),
    }
}

/// Path of a key in the API.
pub fn path(mesh: &str, key: &str) -> String {
    format!("/meshes/{mesh}/meshtrafficpermissions/{key}")
}

const VALUE: &str = "spiffe://register/";

/// Builds the resource that stores one test key's value. It is a MeshTrafficPermission for a workload that does not exist, so it affects no
/// proxy. The value is encoded in the SPIFFE ID of the permitted caller.
pub(crate) fn resource(mesh: &str, key: &str, value: u64) -> Value {
    json!({
        "type": "MeshTrafficPermission", "mesh": mesh, "name": key,
        "spec": {
            "targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "register"}},
            "rules": [{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": format!("{VALUE}{value}")}}]}}],
        },
    })
}

/// Returns the API path and the body for a probe write. The written resource affects no proxy.
#[must_use]
pub fn probe(mesh: &str, name: &str) -> (String, Value) {
    (path(mesh, name), resource(mesh, name, 1))
}

fn value(answer: &TimedResponse) -> Option<u64> {
    let resource: Value = answer.json::<Value>().map_err(|_: Error| ()).ok()?;
    let text = resource["spec"]["rules"][0]["default"]["allow"][0]["spiffeID"]["value"].as_str()?;
    text.strip_prefix(VALUE)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::atomic::{AtomicU64, Ordering};

    use axum::Router;
    use axum::extract::{Path, State};
    use axum::http::StatusCode;
    use axum::routing::get;
    use axum::{Json, http};

    use super::*;
    use crate::client::HttpTarget;
    use crate::oracles::registers::ReadAnomaly;
    use crate::processes::{PollOutcome, wait_until};

    /// A faulty store for testing the checks. It has three faults. One in every `lie` reads returns an old value. One in every `fail`
    /// writes is applied but not acknowledged. After every `lose` stored writes, the next `lose` writes are acknowledged but lost.
    #[derive(Default)]
    struct Store {
        values: Mutex<BTreeMap<String, Vec<Value>>>,
        calls: AtomicU64,
        lie: u64,
        fail: u64,
        lose: u64,
    }

    impl Store {
        fn every(&self, nth: u64) -> bool {
            nth > 0 && (self.calls.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(nth)
        }

        /// Whether this write is lost. The store keeps `lose` writes, then loses as many, and so on.
        fn loses(&self) -> bool {
            self.lose > 0 && (self.calls.fetch_add(1, Ordering::Relaxed) / self.lose) % 2 == 1
        }
    }

    async fn read_one(State(store): State<Arc<Store>>, Path(name): Path<String>) -> Result<Json<Value>, StatusCode> {
        let lies = store.every(store.lie);
        let values = store.values.lock();
        let values = values.get(&name).ok_or(StatusCode::NOT_FOUND)?;
        // A stale read returns the fifth-newest value. That is old enough to be wrong even while another write is in progress.
        let at = values.len().saturating_sub(if lies { 5 } else { 1 });
        Ok(Json(values[at].clone()))
    }

    async fn write_one(
        State(store): State<Arc<Store>>,
        Path(name): Path<String>,
        headers: http::HeaderMap,
        Json(body): Json<Value>,
    ) -> StatusCode {
        assert_eq!(headers[crate::client::REQUEST_ID_HEADER].len(), 32);
        if !store.loses() {
            store.values.lock().entry(name).or_default().push(body);
        }
        if store.every(store.fail) {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            StatusCode::OK
        }
    }

    async fn judged(store: Store, retry: WriteRetryPolicy) -> (RegisterHistory, RegisterClientStats) {
        let router = Router::new()
            .route("/meshes/default/meshtrafficpermissions/{name}", get(read_one).put(write_one))
            .with_state(Arc::new(store));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, router).await.unwrap() });
        let nodes = vec![
            TestHttpClient::new(HttpTarget::Tcp(address)),
            TestHttpClient::new(HttpTarget::Tcp(address)),
        ];
        let registers = RegisterClients::start(RegisterLoadPlan {
            nodes,
            mesh: "default".into(),
            name: "register".into(),
            writers: 2,
            readers: 2,
            rate: 500,
            retry,
        });
        let enough = async || {
            let done = registers.so_far(|h| (h.acknowledged(), h.reads.len()));
            Ok(PollOutcome::when(done.0 > 150 && done.1 > 150, (), || format!("{done:?}")))
        };
        wait_until("enough operations", Duration::from_secs(60), POLL, enough)
            .await
            .unwrap();
        registers.stop().await
    }

    #[tokio::test]
    async fn correct_store_has_no_violations() {
        let (history, costs) = judged(Store::default(), WriteRetryPolicy::SameId).await;
        assert!(history.violations().is_empty(), "{}", history.violations()[0]);
        assert_eq!(
            (costs.failed_attempts, costs.failed_reads, costs.refusals.len()),
            (0, 0, 0),
            "{costs:?}"
        );
        assert_eq!(history.acknowledged(), history.writes.len());
    }

    #[tokio::test]
    async fn unanswered_write_is_retried_or_retires_its_key() {
        let fails = || Store {
            fail: 10,
            ..Store::default()
        };
        let (history, costs) = judged(fails(), WriteRetryPolicy::SameId).await;
        assert!(history.violations().is_empty() && costs.failed_attempts > 0);
        assert_eq!((history.acknowledged(), history.newest().len()), (history.writes.len(), 2));
        assert!(history.writes.iter().any(|w| w.attempts > 1));
        let (history, _) = judged(fails(), WriteRetryPolicy::Never).await;
        assert!(history.violations().is_empty());
        assert!(history.acknowledged() < history.writes.len() && history.newest().len() > 2);
    }

    #[tokio::test]
    async fn lost_writes_and_wrong_reads_are_violations() {
        let (history, _) = judged(
            Store {
                lose: 20,
                ..Store::default()
            },
            WriteRetryPolicy::SameId,
        )
        .await;
        let lost = |v: &crate::oracles::registers::LinearizabilityViolation| matches!(v.wrong, ReadAnomaly::Missing { .. });
        assert!(history.violations().iter().any(lost));
        let (history, _) = judged(
            Store {
                lie: 9,
                ..Store::default()
            },
            WriteRetryPolicy::SameId,
        )
        .await;
        assert!(!history.violations().is_empty());
    }
}
