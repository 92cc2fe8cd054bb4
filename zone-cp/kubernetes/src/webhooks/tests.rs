//! Tests the reconciler of the mutating webhooks against an in-memory API server, with a paused clock.

use std::{convert::Infallible, sync::Arc};

use http_body_util::Full;
use hyper::{Method, Request, Response, body::Bytes};
use kube::client::Body;
use serde_json::json;
use tokio::{task::JoinSet, time::Instant};
use ursa_runtime::Readiness;

use super::*;

const KIND: &str = "MutatingWebhookConfiguration";
/// Long enough for many periodic checks.
const HOUR: Duration = Duration::from_secs(3600);

#[derive(Clone, Default)]
struct Server {
    /// The webhooks in the mock server's webhook configuration, or `None` if the configuration is deleted.
    webhooks: Option<Value>,
    version: u64,
    forbidden: Vec<&'static str>,
    writes: usize,
}

impl Server {
    fn object(&self) -> Value {
        let metadata = json!({"name": Config::default().webhook_configuration(), "resourceVersion": self.version.to_string()});
        json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": KIND, "metadata": metadata, "webhooks": self.webhooks})
    }
}

fn through(service: &str) -> Value {
    let [_, (_, mutating)] = admission::registrations(&Config::default(), service, "PEM");
    mutating
}

fn wanted() -> Value {
    through("all")
}

async fn answer(server: &watch::Sender<Server>, request: Request<Body>) -> (u16, Value) {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let verb = match query.contains("fieldSelector=metadata.name") {
        _ if request.method() == Method::PATCH => "patch",
        true if query.contains("watch=true") => "watch",
        true => "list",
        false => "get",
    };
    let failure = |code: u16, reason: &str| {
        let status = json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": reason, "message": reason, "code": code});
        (code, status)
    };
    let now = server.borrow().clone();
    match verb {
        _ if now.forbidden.contains(&verb) => failure(403, "Forbidden"),
        "get" if now.webhooks.is_none() => failure(404, "NotFound"),
        "get" => (200, now.object()),
        "list" => {
            let all: Vec<Value> = now.webhooks.iter().map(|_| now.object()).collect();
            (200, json!({"metadata": {"resourceVersion": now.version.to_string()}, "items": all}))
        }
        "watch" => {
            let from = query.split('&').find_map(|pair| pair.strip_prefix("resourceVersion="));
            let from: u64 = from.unwrap().parse().unwrap();
            let next = server.subscribe().wait_for(|server| server.version > from).await.unwrap().clone();
            let change = if next.webhooks.is_some() { "MODIFIED" } else { "DELETED" };
            (200, json!({"type": change, "object": next.object()}))
        }
        // The mock server creates the object if it is missing. A real server would do so for an account with more permissions than the Helm
        // chart grants.
        _ => {
            let written: Value = serde_json::from_slice(&request.into_body().collect_bytes().await.unwrap()).unwrap();
            server.send_modify(|server| {
                server.webhooks = Some(written["webhooks"].clone());
                server.version += 1;
                server.writes += 1;
            });
            (200, server.borrow().object())
        }
    }
}

struct Zone {
    server: Arc<watch::Sender<Server>>,
    lease: watch::Sender<Deadline>,
    reports: mpsc::Receiver<NewEvent>,
    has_service: watch::Sender<Option<bool>>,
    _tasks: JoinSet<()>,
}

impl Zone {
    /// Starts the reconciler against a mock API server that has the empty webhook configuration from the Helm chart. The server rejects the
    /// `forbidden` verbs.
    fn start(forbidden: &[&'static str]) -> Self {
        let server = Arc::new(watch::Sender::new(Server {
            webhooks: Some(Value::Null),
            version: 1,
            forbidden: forbidden.to_vec(),
            writes: 0,
        }));
        let shared = server.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let server = shared.clone();
            async move {
                let (status, body) = answer(&server, request).await;
                let response = Response::builder().status(status).body(Full::new(Bytes::from(format!("{body}\n"))));
                Ok::<_, Infallible>(response.unwrap())
            }
        });
        let (events, reports) = EventRecorder::new();
        let (lease, until) = watch::channel(Deadline::after(HOUR * 24));
        let has_service = watch::Sender::new(Some(true));
        let forms = Registration {
            to_active: through("active"),
            to_all: wanted(),
            has_service: has_service.subscribe(),
        };
        let keeper = Reconciler::new(&Client::new(service, "default"), KIND, forms, "east", Some(until), events);
        let mut tasks = JoinSet::new();
        tasks.spawn(keeper.run(Readiness::new().guard("webhooks"), CancellationToken::new()));
        Self {
            server,
            lease,
            reports,
            has_service,
            _tasks: tasks,
        }
    }

    /// Replaces the webhooks on the mock API server, as another client would. `None` deletes the webhook configuration.
    fn set(&self, webhooks: Option<Value>) {
        self.server.send_modify(|server| {
            server.webhooks = webhooks;
            server.version += 1;
        });
    }

    /// Waits up to an hour, and returns whether the mock server's webhook configuration got the expected webhooks.
    async fn gets_webhooks(&self) -> bool {
        let (mut server, wanted) = (self.server.subscribe(), Some(wanted()["webhooks"].clone()));
        within(HOUR, server.wait_for(|server| server.webhooks == wanted)).await.is_ok()
    }

    /// Returns the next event within an hour, as `reason: message`.
    async fn event(&mut self) -> String {
        let report = within(HOUR, self.reports.recv()).await.ok().flatten();
        report.map_or_else(String::new, |report| format!("{}: {}", report.reason.name(), report.message))
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_webhooks_come_back_with_an_event() {
    let mut zone = Zone::start(&[]);
    assert!(zone.gets_webhooks().await);
    assert_eq!(zone.event().await, "", "a start is no problem");
    let mut with_other_ca = wanted()["webhooks"].clone();
    with_other_ca[1]["clientConfig"]["caBundle"] = "b2xk".into();
    let only_first = json!([wanted()["webhooks"][0]]);
    // Make the changes just after a periodic check, so that only the watch can notice them in time.
    tokio::time::advance(Duration::from_secs(1)).await;
    let begun = Instant::now();
    for broken in [Value::Null, with_other_ca, only_first] {
        zone.set(Some(broken));
        assert!(zone.gets_webhooks().await);
        let event = zone.event().await;
        assert!(
            event.starts_with("WebhooksRestored: Mutating") && event.contains("no sidecar"),
            "{event}"
        );
    }
    assert!(begun.elapsed() < CHECK_INTERVAL);
}

#[tokio::test(start_paused = true)]
async fn webhooks_are_restored_without_list_and_watch_permissions() {
    let zone = Zone::start(&["list", "watch"]);
    assert!(zone.gets_webhooks().await);
    zone.set(Some(Value::Null));
    assert!(zone.gets_webhooks().await);
}

#[tokio::test(start_paused = true)]
async fn deleted_object_is_reported_until_it_is_back() {
    let mut zone = Zone::start(&[]);
    assert!(zone.gets_webhooks().await);
    zone.set(None);
    for _ in 0..10 {
        let event = zone.event().await;
        assert!(event.starts_with("WebhooksMissing") && event.contains("helm upgrade"), "{event}");
    }
    assert_eq!(zone.server.borrow().webhooks, None, "it would outlive the chart");
    zone.set(Some(Value::Null));
    assert!(zone.gets_webhooks().await);
    assert!(zone.event().await.starts_with("WebhooksRestored"));
    assert_eq!(zone.event().await, "");
}

#[tokio::test(start_paused = true)]
async fn missing_permission_is_reported() {
    let mut zone = Zone::start(&["patch"]);
    let event = zone.event().await;
    assert!(
        event.starts_with("WebhooksMissing") && event.contains("cannot be written"),
        "{event}"
    );
    zone.server.send_modify(|server| server.forbidden.clear());
    assert!(zone.gets_webhooks().await);
    zone.server.send_modify(|server| server.forbidden.push("get"));
    let event = zone.event().await;
    assert!(event.starts_with("WebhooksMissing") && event.contains("cannot be read"), "{event}");
}

#[tokio::test(start_paused = true)]
async fn changes_of_other_controllers_stay() {
    let mut zone = Zone::start(&[]);
    assert!(zone.gets_webhooks().await);
    let mut edited = wanted()["webhooks"].clone();
    let of_aks = json!({"key": "control-plane", "operator": "NotIn", "values": ["true"]});
    edited[0]["namespaceSelector"]["matchExpressions"]
        .as_array_mut()
        .unwrap()
        .push(of_aks);
    edited[0]["rules"][0]["scope"] = "*".into();
    edited.as_array_mut().unwrap().push(json!({"name": "other.example.com"}));
    zone.set(Some(edited));
    assert_eq!(zone.event().await, "");
    assert_eq!(zone.server.borrow().writes, 1);
}

#[tokio::test(start_paused = true)]
async fn controller_that_keeps_breaking_the_webhooks_causes_few_writes() {
    let zone = Zone::start(&[]);
    let begun = Instant::now();
    for _ in 0..50 {
        assert!(zone.gets_webhooks().await);
        zone.set(Some(Value::Null));
    }
    assert!(begun.elapsed() > Duration::from_secs(600), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn only_the_holder_of_the_lease_restores_webhooks() {
    let zone = Zone::start(&[]);
    assert!(zone.gets_webhooks().await);
    zone.lease.send_replace(Deadline::after(Duration::ZERO));
    zone.set(Some(Value::Null));
    assert!(!zone.gets_webhooks().await);
    zone.lease.send_replace(Deadline::after(HOUR));
    assert!(zone.gets_webhooks().await);
}

#[tokio::test(start_paused = true)]
async fn webhooks_switch_to_the_all_replicas_service_without_a_warning() {
    let mut zone = Zone::start(&[]);
    let mut server = zone.server.subscribe();
    for (exists, service) in [(true, "all"), (false, "active"), (true, "all")] {
        zone.has_service.send_replace(Some(exists));
        let wanted = Some(through(service)["webhooks"].clone());
        assert!(
            within(GRACE, server.wait_for(|server| server.webhooks == wanted)).await.is_ok(),
            "{service}"
        );
    }
    assert!(within(HOUR, zone.reports.recv()).await.is_err());
}
