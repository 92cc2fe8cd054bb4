//! The diagnostics port of every program: `/ready`, `/healthy`, `/metrics` and `/stages?since=`. Kuma's diagnostics port has the first three as well.
//!
//! A program is ready when all its readiness guards are dropped and it is not shutting down. Otherwise `/ready` lists what is missing.
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::stages::{PropagationLog, PropagationLogEntry};

/// The process's metrics; components register at start, `/metrics` reads.
pub type SharedMetricsRegistry = Arc<Mutex<Registry>>;

/// Creates a registry without a prefix, so that metrics that Kuma also has keep the names that its dashboards use.
pub fn new_registry() -> SharedMetricsRegistry {
    Arc::new(Mutex::new(Registry::default()))
}

/// Creates the registry of a control plane. Every series gets the label `zone`, which Kuma's dashboards need. Pass `None` for the global control
/// plane.
pub fn new_registry_of(zone: Option<&str>) -> SharedMetricsRegistry {
    let zone = zone.unwrap_or("Global").to_owned();
    Arc::new(Mutex::new(Registry::with_labels([("zone".into(), zone.into())].into_iter())))
}

/// Maximum number of entries in one `/stages` response. To get more, the client repeats the request with `since` set to the last entry's
/// number.
const MAX_STAGES: usize = 10_000;
/// Content type of the text that prometheus-client writes.
pub const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[derive(Debug, Default)]
struct Waiting {
    /// For each component that is not ready, by name: the number of `ReadinessGuard`s that still exist for it.
    parts: BTreeMap<String, usize>,
    stopping: bool,
    /// systemd has been notified that the process is ready.
    notified: bool,
}

/// Tracks whether this process is ready for work. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Readiness {
    waiting: Arc<Mutex<Waiting>>,
    cancel: Option<CancellationToken>,
}

/// A guard that marks one named component of the process as not ready, until the guard is dropped.
#[derive(Debug)]
#[must_use = "dropping the guard says that the part is ready"]
pub struct ReadinessGuard {
    name: String,
    waiting: Arc<Mutex<Waiting>>,
}

impl Readiness {
    /// Creates a tracker that is ready as long as no guard exists.
    pub fn new() -> Self {
        Self::default()
    }

    /// Like [`Readiness::new`], but the process also stops being ready when `cancel` is cancelled. This is the first step of a shutdown.
    pub fn until(cancel: CancellationToken) -> Self {
        Self {
            cancel: Some(cancel),
            ..Self::default()
        }
    }

    /// Marks the part `name` as not ready until the guard is dropped or [`ReadinessGuard::ready`] is called.
    pub fn guard(&self, name: impl Into<String>) -> ReadinessGuard {
        let name = name.into();
        *self.waiting.lock().parts.entry(name.clone()).or_default() += 1;
        ReadinessGuard {
            name,
            waiting: self.waiting.clone(),
        }
    }

    /// Marks the process as permanently not ready, because it is shutting down.
    pub fn not_ready(&self) {
        self.waiting.lock().stopping = true;
    }

    /// The sorted names of the parts that are not ready, plus `stopping` during a shutdown. An empty list means ready.
    pub fn unready(&self) -> Vec<String> {
        let waiting = self.waiting.lock();
        let stopping = waiting.stopping || self.cancel.as_ref().is_some_and(CancellationToken::is_cancelled);
        let stopping = stopping.then(|| "stopping".to_owned());
        waiting.parts.keys().cloned().chain(stopping).collect()
    }

    /// Whether all parts are ready and no shutdown has begun.
    pub fn is_ready(&self) -> bool {
        self.unready().is_empty()
    }
}

impl ReadinessGuard {
    /// Marks the part as ready.
    pub fn ready(self) {}
}

impl Drop for ReadinessGuard {
    fn drop(&mut self) {
        let is_first = {
            let mut waiting = self.waiting.lock();
            if let Some(guards) = waiting.parts.get_mut(&self.name) {
                *guards -= 1;
                if *guards == 0 {
                    waiting.parts.remove(&self.name);
                }
            }
            waiting.parts.is_empty() && !waiting.stopping && !std::mem::replace(&mut waiting.notified, true)
        };
        // Tell a systemd unit of `Type=notify` that it has started. Without systemd this does nothing.
        if is_first && let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
            tracing::warn!(%error, "systemd cannot be notified that this process is ready");
        }
    }
}

#[derive(Clone)]
struct Parts {
    readiness: Readiness,
    registry: SharedMetricsRegistry,
    stages: PropagationLog,
}

/// Routes of the diagnostics port. They are served in plaintext. They show no secrets, but should not be publicly reachable.
pub fn router(readiness: Readiness, registry: SharedMetricsRegistry, stages: PropagationLog) -> Router {
    Router::new()
        .route("/ready", get(ready))
        .route("/healthy", get(|| async { "healthy\n" }))
        .route("/metrics", get(metrics))
        .route("/stages", get(stages_since))
        .with_state(Parts {
            readiness,
            registry,
            stages,
        })
}

async fn ready(State(parts): State<Parts>) -> Response {
    let missing = parts.readiness.unready();
    if missing.is_empty() {
        return "ready\n".into_response();
    }
    (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {}\n", missing.join(", "))).into_response()
}

async fn metrics(State(parts): State<Parts>) -> Response {
    let mut text = String::new();
    let encoded = prometheus_client::encoding::text::encode(&mut text, &parts.registry.lock());
    match encoded {
        Ok(()) => ([(header::CONTENT_TYPE, OPENMETRICS)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

#[derive(Deserialize)]
struct Since {
    #[serde(default)]
    since: u64,
}

/// Response of `GET /stages?since=N`. If `oldest` is greater than `N + 1`, entries were evicted before the client read them.
#[derive(Serialize)]
struct StagesAnswer {
    oldest: u64,
    entries: Vec<PropagationLogEntry>,
}

async fn stages_since(State(parts): State<Parts>, Query(query): Query<Since>) -> Response {
    let (oldest, entries) = parts.stages.since_at_most(query.since, MAX_STAGES);
    match serde_json::to_vec(&StagesAnswer { oldest, entries }) {
        Ok(body) => (NO_STORE, [(header::CONTENT_TYPE, "application/json")], body).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

const NO_STORE: [(HeaderName, &str); 1] = [(header::CACHE_CONTROL, "no-store")];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openmetrics;
    use axum::body::Body;
    use http_body_util::BodyExt;
    use prometheus_client::metrics::counter::Counter;
    use tower::ServiceExt;

    async fn get(router: &Router, path: &str) -> (StatusCode, String) {
        let request = http::Request::get(path).body(Body::empty()).unwrap();
        let answer = router.clone().oneshot(request).await.unwrap();
        let status = answer.status();
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    fn parts() -> (Router, Readiness, SharedMetricsRegistry, PropagationLog) {
        let (readiness, registry, stages) = (Readiness::new(), new_registry(), PropagationLog::new(10));
        (
            router(readiness.clone(), registry.clone(), stages.clone()),
            readiness,
            registry,
            stages,
        )
    }

    #[tokio::test]
    async fn readiness_endpoint_lists_unready_components() {
        let (router, readiness, ..) = parts();
        let (store, kds) = (readiness.guard("store"), readiness.guard("kds"));
        let twice = readiness.guard("store");
        assert_eq!(
            get(&router, "/ready").await,
            (StatusCode::SERVICE_UNAVAILABLE, "not ready: kds, store\n".into())
        );
        store.ready();
        drop(kds);
        assert_eq!(readiness.unready(), ["store"]);
        drop(twice);
        assert_eq!(get(&router, "/ready").await, (StatusCode::OK, "ready\n".into()));
        readiness.not_ready();
        assert_eq!(get(&router, "/ready").await.0, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(get(&router, "/healthy").await.0, StatusCode::OK);
    }

    #[test]
    fn cancelled_process_is_not_ready() {
        let cancel = CancellationToken::new();
        let readiness = Readiness::until(cancel.clone());
        assert!(readiness.is_ready());
        cancel.cancel();
        assert_eq!(readiness.unready(), ["stopping"]);
    }

    #[tokio::test]
    async fn metrics_endpoint_serves_valid_openmetrics() {
        let (router, _, registry, _) = parts();
        let counter: Counter = Counter::default();
        counter.inc_by(3);
        registry.lock().register("nacks", "Refused", counter);
        let (status, text) = get(&router, "/metrics").await;
        assert_eq!(status, StatusCode::OK);
        assert!(text.contains("nacks_total 3"), "{text}");
        assert_eq!(openmetrics::problems(&text), Vec::<String>::new(), "{text}");
    }

    #[test]
    fn openmetrics_linter_detects_invalid_expositions() {
        for (text, wanted) in [
            ("# TYPE a gauge\na 1\n", "does not end"),
            ("a 1\n# EOF\n", "before any family"),
            ("# HELP a A.\n# TYPE a counter\na 1\n# EOF\n", "none of its family and type"),
            (
                "# TYPE a gauge\na 1\n# TYPE b gauge\n# TYPE a gauge\n# EOF\n",
                "the family is there twice",
            ),
            ("# TYPE a gauge\na{b=\"c\"} 1\na{b=\"c\"} 2\n# EOF\n", "the series is there twice"),
            ("# TYPE a gauge\n# UNIT a seconds\n# EOF\n", "lacks the unit"),
            ("# TYPE a gauge\na one\n# EOF\n", "no number"),
        ] {
            let found = openmetrics::problems(text);
            assert!(found.iter().any(|problem| problem.contains(wanted)), "{text}: {found:?}");
        }
    }

    #[tokio::test]
    async fn stages_endpoint_resumes_from_a_sequence_number() {
        let (router, _, _, stages) = parts();
        stages.record_at("committed", "h1", 7, "", 1_000);
        stages.record_at("sent", "h1", 7, "east", 2_000);
        let (status, text) = get(&router, "/stages?since=1").await;
        assert_eq!(status, StatusCode::OK);
        let wanted = r#"{"oldest":1,"entries":[{"seq":2,"history":"h1","revision":7,"stage":"sent","subject":"east","at_unix_ns":2000}]}"#;
        assert_eq!(text, wanted);
        assert!(get(&router, "/stages").await.1.contains("\"seq\":1"));
        assert_eq!(get(&router, "/stages?since=x").await.0, StatusCode::BAD_REQUEST);
    }
}
