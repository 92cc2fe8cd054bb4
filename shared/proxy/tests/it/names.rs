//! Tests how the proxy fetches the mesh's DNS names from a control plane, over real TLS.
use std::sync::Arc;
use std::time::Duration;

use crate::testing::{CannedReply, FakeControlPlane};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tempfile::TempDir;
use ursa_proxy::control_plane::{BootstrapRequest, ControlPlaneClient, DnsTable, DnsTableWatcher, RetrySchedule};
use ursa_proxy::token::DataplaneToken;
use ursa_runtime::config::RedactedValue;
use ursa_runtime::{CancellationToken, TaskExitPolicy, TaskGroup};
use ursa_test_kit::wait;

const BACKEND: &str = "backend.svc.mesh.local";

struct Fixture {
    tasks: TaskGroup,
    dir: TempDir,
    tables: Arc<Mutex<Vec<DnsTable>>>,
}

impl Fixture {
    fn new() -> Self {
        Self {
            tasks: TaskGroup::new(),
            dir: tempfile::tempdir().unwrap(),
            tables: Arc::default(),
        }
    }

    /// Starts a fake control plane. All control planes of this fixture share one CA.
    async fn control_plane(&self, tasks: &TaskGroup) -> FakeControlPlane {
        FakeControlPlane::start(tasks, self.dir.path(), [CannedReply::new(503, "")]).await
    }

    fn follow(&self, control_planes: &[&FakeControlPlane]) {
        self.follow_by(Self::client(control_planes));
    }

    fn client(control_planes: &[&FakeControlPlane]) -> ControlPlaneClient {
        let urls = control_planes.iter().map(|cp| cp.url.parse().unwrap()).collect();
        let retry = RetrySchedule {
            backoff: Duration::from_millis(20),
            max_duration: Duration::from_secs(20),
        };
        ControlPlaneClient::new(urls, control_planes[0].ca_pem.as_bytes(), retry, Counter::default()).unwrap()
    }

    fn follow_by(&self, client: ControlPlaneClient) {
        let feed = DnsTableWatcher::new(
            client,
            "default",
            "web-1",
            DataplaneToken::new(Some(RedactedValue::new("ey.J.w".to_owned()))),
        );
        let tables = self.tables.clone();
        self.tasks.spawn("names", TaskExitPolicy::Ignore, |cancel| async move {
            feed.follow(|names| tables.lock().push(names), &cancel).await;
        });
    }

    /// Returns one IP address for each DNS table received so far: the first address of its first record.
    fn addresses(&self) -> Vec<String> {
        let tables = self.tables.lock();
        tables.iter().map(|names| names.records[0].ips[0].to_string()).collect()
    }

    async fn until(&self, addresses: &[&str]) {
        wait::for_state("the names", async || self.addresses(), |found| found == addresses).await;
    }
}

#[tokio::test]
async fn long_poll_delivers_a_changed_name_table() {
    let fixture = Fixture::new();
    let cp = fixture.control_plane(&fixture.tasks).await;
    cp.give_names("1", &[(BACKEND, "241.0.0.1")]);
    fixture.follow(&[&cp]);
    wait::until("the second request", async || cp.requests_for_names().len() == 2).await;
    cp.give_names("2", &[(BACKEND, "241.0.0.2")]);
    fixture.until(&["241.0.0.1", "241.0.0.2"]).await;
    wait::until("the third request", async || cp.requests_for_names().len() == 3).await;
    let requests = cp.requests_for_names();
    let first = serde_json::json!({"mesh": "default", "name": "web-1", "dataplaneToken": "ey.J.w"});
    assert_eq!(requests[0], first);
    assert_eq!((&requests[1]["version"], &requests[2]["version"]), (&"1".into(), &"2".into()));
}

#[tokio::test]
async fn not_modified_response_keeps_the_names() {
    let fixture = Fixture::new();
    let cp = fixture.control_plane(&fixture.tasks).await;
    cp.give_names("1", &[(BACKEND, "241.0.0.1")]);
    fixture.follow(&[&cp]);
    fixture.until(&["241.0.0.1"]).await;
    cp.answer_names_with(CannedReply::new(304, ""));
    wait::until("more requests", async || cp.requests_for_names().len() >= 4).await;
    assert_eq!(fixture.addresses(), ["241.0.0.1"]);
    cp.give_names("2", &[(BACKEND, "241.0.0.2")]);
    fixture.until(&["241.0.0.1", "241.0.0.2"]).await;
}

#[tokio::test]
async fn unknown_proxy_retries_until_it_is_registered() {
    let fixture = Fixture::new();
    let cp = fixture.control_plane(&fixture.tasks).await;
    fixture.follow(&[&cp]);
    wait::until("another try", async || cp.requests_for_names().len() >= 3).await;
    cp.give_names("1", &[(BACKEND, "241.0.0.1")]);
    fixture.until(&["241.0.0.1"]).await;
}

#[tokio::test]
async fn only_an_http_response_counts_as_declining_the_feed() {
    let fixture = Fixture::new();
    let cp = fixture.control_plane(&fixture.tasks).await;
    let feed = |cp: &FakeControlPlane| DnsTableWatcher::new(Fixture::client(&[cp]), "default", "web-1", DataplaneToken::new(None));
    let cancel = ursa_runtime::CancellationToken::new();
    let answered = feed(&cp);
    tokio::select! {
        () = answered.declined() => assert!(!cp.requests_for_names().is_empty()),
        () = answered.follow(drop, &cancel) => panic!("it follows until it is cancelled"),
    }

    for status in [429, 503] {
        cp.answer_names_with(CannedReply::new(status, "try again later"));
        let (busy, before) = (feed(&cp), cp.requests_for_names().len());
        tokio::select! {
            biased;
            () = busy.declined() => panic!("names may still come after a {status}"),
            () = busy.follow(drop, &cancel) => panic!("it follows until it is cancelled"),
            () = wait::until("three tries", async || cp.requests_for_names().len() >= before + 3) => {}
        }
    }

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut closing = cp;
    closing.url = format!("https://{}", listener.local_addr().unwrap());
    let unanswered = feed(&closing);
    let close_three_connections = async {
        for _ in 0..3 {
            drop(listener.accept().await.unwrap());
        }
    };
    tokio::select! {
        biased;
        () = unanswered.declined() => panic!("nobody has answered"),
        () = unanswered.follow(drop, &cancel) => panic!("it follows until it is cancelled"),
        () = close_three_connections => {}
    }
}

#[tokio::test]
async fn lost_control_plane_is_replaced_by_the_next_one() {
    let fixture = Fixture::new();
    let first_tasks = TaskGroup::new();
    let first = fixture.control_plane(&first_tasks).await;
    let second = fixture.control_plane(&fixture.tasks).await;
    first.give_names("1", &[(BACKEND, "241.0.0.1")]);
    second.give_names("1", &[(BACKEND, "241.0.0.1")]);
    fixture.follow(&[&first, &second]);
    wait::until("the second request", async || first.requests_for_names().len() == 2).await;
    assert!(second.requests_for_names().is_empty(), "one is enough");
    first_tasks.shutdown(Duration::from_secs(5)).await;
    wait::until("a request to the other", async || !second.requests_for_names().is_empty()).await;
    assert_eq!(
        second.requests_for_names()[0]["version"],
        "1",
        "what is known need not be sent again"
    );
    assert_eq!(fixture.addresses(), ["241.0.0.1"]);
    second.give_names("2", &[(BACKEND, "241.0.0.2")]);
    fixture.until(&["241.0.0.1", "241.0.0.2"]).await;
}

#[tokio::test]
async fn another_control_plane_is_asked_when_one_refuses() {
    let fixture = Fixture::new();
    let first = fixture.control_plane(&fixture.tasks).await;
    let second = fixture.control_plane(&fixture.tasks).await;
    first.answer_names_with(CannedReply::new(403, "the token is of another proxy"));
    second.give_names("1", &[(BACKEND, "241.0.0.1")]);
    fixture.follow(&[&first, &second]);
    fixture.until(&["241.0.0.1"]).await;
}

/// Envoy connects only to the control plane that returned its bootstrap. So the proxy must request the mesh's DNS names from that same
/// control plane.
#[tokio::test]
async fn names_are_requested_from_the_control_plane_that_served_the_bootstrap() {
    let fixture = Fixture::new();
    let other = fixture.control_plane(&fixture.tasks).await;
    let reply = CannedReply::bootstrap("admin: {address: {pipe: {path: /run/w/a.sock}}}\n");
    let origin = FakeControlPlane::start(&fixture.tasks, fixture.dir.path(), [reply]).await;
    other.give_names("1", &[(BACKEND, "241.0.0.1")]);
    origin.give_names("2", &[(BACKEND, "241.0.0.2")]);
    let client = Fixture::client(&[&other, &origin]);
    let fetched = client.fetch(&BootstrapRequest::default(), &CancellationToken::new()).await;
    assert!(fetched.is_ok());
    fixture.follow_by(client);
    fixture.until(&["241.0.0.2"]).await;
    assert!(other.requests_for_names().is_empty());
}

/// The proxy learns the other nodes of its zone from the bootstrap.
#[tokio::test]
async fn another_node_of_the_zone_is_asked_when_one_is_lost() {
    let fixture = Fixture::new();
    let other = fixture.control_plane(&fixture.tasks).await;
    other.give_names("2", &[(BACKEND, "241.0.0.2")]);
    let port: u16 = other.url.rsplit_once(':').unwrap().1.parse().unwrap();
    let socket = serde_json::json!({"socket_address": {"address": "127.0.0.1", "port_value": port}});
    let endpoints = serde_json::json!([{"lb_endpoints": [{"endpoint": {"address": socket}}]}]);
    let yaml = serde_json::json!({
        "admin": {"address": {"pipe": {"path": "/run/w/a.sock"}}},
        "static_resources": {"clusters": [{"name": "system_ads", "load_assignment": {"endpoints": endpoints}}]},
    });
    let lost = TaskGroup::new();
    let origin = FakeControlPlane::start(&lost, fixture.dir.path(), [CannedReply::bootstrap(&yaml.to_string())]).await;
    origin.give_names("1", &[(BACKEND, "241.0.0.1")]);
    let client = Fixture::client(&[&origin]);
    let fetched = client.fetch(&BootstrapRequest::default(), &CancellationToken::new()).await;
    assert!(fetched.is_ok());
    fixture.follow_by(client);
    fixture.until(&["241.0.0.1"]).await;
    lost.shutdown(Duration::from_secs(5)).await;
    fixture.until(&["241.0.0.1", "241.0.0.2"]).await;
}
