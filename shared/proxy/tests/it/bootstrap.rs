//! The bootstrap client against a control plane over real TLS.
use std::collections::BTreeMap;
use std::error::Error as _;
use std::time::Duration;

use crate::testing::{CannedReply, FakeControlPlane};
use prometheus_client::metrics::counter::Counter;
use tempfile::TempDir;
use tokio::net::TcpListener;
use ursa_proxy::control_plane::{BootstrapRequest, ControlPlaneClient, Error, RetrySchedule, RetryableFailure};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::{CancellationToken, TaskExitPolicy, TaskGroup, serve, tls};
use ursa_test_kit::network;

const YAML: &str = "admin: {address: {pipe: {path: /run/w/a.sock}}}\n";
const QUICK: RetrySchedule = RetrySchedule {
    backoff: Duration::from_millis(20),
    max_duration: Duration::from_secs(20),
};

struct Fixture {
    cp: FakeControlPlane,
    retries: Counter,
    tasks: TaskGroup,
    _dir: TempDir,
}

impl Fixture {
    async fn new(replies: impl IntoIterator<Item = CannedReply>) -> Self {
        let (tasks, dir) = (TaskGroup::new(), tempfile::tempdir().unwrap());
        let cp = FakeControlPlane::start(&tasks, dir.path(), replies).await;
        Self {
            cp,
            retries: Counter::default(),
            tasks,
            _dir: dir,
        }
    }

    fn client(&self, urls: &[&str], ca_pem: &str, retry: RetrySchedule) -> ControlPlaneClient {
        let control_planes = urls.iter().map(|url| url.parse().unwrap()).collect();
        ControlPlaneClient::new(control_planes, ca_pem.as_bytes(), retry, self.retries.clone()).unwrap()
    }

    async fn fetch(&self) -> Result<String, Error> {
        let client = self.client(&[&self.cp.url], &self.cp.ca_pem, QUICK);
        client
            .fetch(&request(), &CancellationToken::new())
            .await
            .map(|bootstrap| bootstrap.yaml)
    }
}

fn request() -> BootstrapRequest {
    BootstrapRequest {
        mesh: "default".into(),
        name: "frontend-1".into(),
        proxy_type: "dataplane".into(),
        dataplane_token: Some("ey.J.w".into()),
        dynamic_metadata: BTreeMap::from([("k".into(), "v".into())]),
        ..BootstrapRequest::default()
    }
}

/// Returns a URL at which nothing listens.
fn dead_url() -> String {
    format!("https://{}", network::next_address())
}

#[tokio::test]
async fn bootstrap_request_matches_kuma_dps() {
    let fixture = Fixture::new([CannedReply::bootstrap(YAML)]).await;
    assert_eq!(fixture.fetch().await.unwrap(), YAML);
    let requests = fixture.cp.requests();
    let (headers, body) = &requests[0];
    assert_eq!(headers["accept"], "application/json");
    assert_eq!(headers["content-type"], "application/json");
    assert_eq!(headers["host"].to_str().unwrap(), fixture.cp.url.trim_start_matches("https://"));
    assert!(headers.get("authorization").is_none(), "the token is in the body");
    assert_eq!(
        (&body["mesh"], &body["name"], &body["dataplaneToken"]),
        (&"default".into(), &"frontend-1".into(), &"ey.J.w".into())
    );
    assert_eq!(body["dynamicMetadata"]["k"], "v");
}

#[tokio::test]
async fn transient_bootstrap_errors_are_retried() {
    let replies = [
        CannedReply::new(404, ""),
        CannedReply::new(500, "raft has no leader"),
        CannedReply::new(503, ""),
        CannedReply::bootstrap(YAML),
    ];
    let fixture = Fixture::new(replies).await;
    assert_eq!(fixture.fetch().await.unwrap(), YAML);
    assert_eq!((fixture.cp.requests().len(), fixture.retries.get()), (4, 3));
}

#[tokio::test]
async fn rejection_fails_at_once_with_the_control_planes_message() {
    let fixture = Fixture::new([CannedReply::new(422, "token is required\n"), CannedReply::bootstrap(YAML)]).await;
    let error = fixture.fetch().await.unwrap_err();
    assert!(matches!(error, Error::Refused { .. }));
    let wanted = format!(
        "{} refuses this proxy (422 Unprocessable Entity): token is required",
        fixture.cp.url
    );
    assert_eq!(error.to_string(), wanted);
    assert_eq!(fixture.cp.requests().len(), 1);
}

#[tokio::test]
async fn missing_token_error_suggests_the_token_command() {
    // This is the message of Kuma's control plane, which names kuma-dp.
    let words = "Dataplane Token is required. Generate token using 'kumactl generate dataplane-token > /path/file' and provide it via \
                 --dataplane-token-file=/path/file argument to Kuma DP";
    let fixture = Fixture::new([CannedReply::new(422, words)]).await;
    let client = fixture.client(&[&fixture.cp.url], &fixture.cp.ca_pem, QUICK);
    let request = BootstrapRequest {
        dataplane_token: None,
        ..request()
    };
    let told = client.fetch(&request, &CancellationToken::new()).await.err().unwrap().to_string();
    assert!(
        told.contains("`ursactl token dataplane --mesh default --name frontend-1 --valid-for 720h > FILE`"),
        "{told}"
    );
    assert!(told.contains("--dataplane-token-file=FILE") && !told.contains("Kuma DP"), "{told}");
}

#[tokio::test]
async fn non_bootstrap_response_gives_a_clear_error() {
    let fixture = Fixture::new([CannedReply::new(200, "<html>hello</html>")]).await;
    let error = fixture.fetch().await.unwrap_err();
    assert!(matches!(error, Error::Answer { .. }));
    let told = ErrorChain(&error).to_string();
    assert!(told.ends_with("it is not the JSON of a bootstrap answer"), "{told}");
}

/// The client is pointed at a server that speaks only HTTP/2, as the zone sync port does. The error must say that the port is wrong.
#[tokio::test]
async fn wrong_port_is_named_in_the_error() {
    let fixture = Fixture::new([]).await;
    let dir = tempfile::tempdir().unwrap();
    let server = tls::ServerTls::load_or_create(dir.path(), &tls::local_names()).unwrap();
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let (config, owner) = (server.server_config(&["h2"]), fixture.tasks.clone());
    fixture.tasks.spawn("zone-sync", TaskExitPolicy::Ignore, |cancel| {
        serve::https(
            listener,
            config,
            axum::Router::new(),
            serve::ListenerLimits::default(),
            owner,
            cancel,
        )
    });
    let retry = RetrySchedule {
        max_duration: Duration::from_millis(200),
        ..QUICK
    };
    let client = fixture.client(&[&url], server.ca_pem(), retry);
    let told = ErrorChain(&client.fetch(&request(), &CancellationToken::new()).await.err().unwrap()).to_string();
    let wanted = format!("{url} is not the proxy port of a zone control plane; by default that is 5678");
    assert!(told.ends_with(&wanted), "{told}");
}

#[tokio::test]
async fn control_plane_with_an_untrusted_ca_gets_no_token() {
    let fixture = Fixture::new([CannedReply::bootstrap(YAML)]).await;
    let other = Fixture::new([]).await;
    let retry = RetrySchedule {
        max_duration: Duration::from_millis(200),
        ..QUICK
    };
    let client = fixture.client(&[&fixture.cp.url], &other.cp.ca_pem, retry);
    let error = client.fetch(&request(), &CancellationToken::new()).await.err().unwrap();
    assert!(
        matches!(
            error,
            Error::GaveUp {
                source: RetryableFailure::Certificate(_),
                ..
            }
        ),
        "{error:?}"
    );
    let text = ErrorChain(&error).to_string();
    assert!(text.contains("--ca-cert-file") && text.contains("not signed by the CA"), "{text}");
    assert!(error.source().is_some());
    assert!(fixture.cp.requests().is_empty(), "the token was not sent");
}

#[tokio::test]
async fn several_control_planes_are_tried_in_turn() {
    let fixture = Fixture::new([CannedReply::bootstrap(YAML)]).await;
    let dead = dead_url();
    // The backoff is a minute, so the test proves that the second address is tried without waiting.
    let retry = RetrySchedule {
        backoff: Duration::from_secs(60),
        max_duration: Duration::from_secs(120),
    };
    let client = fixture.client(&[&dead, &fixture.cp.url], &fixture.cp.ca_pem, retry);
    let bootstrap = client.fetch(&request(), &CancellationToken::new()).await;
    assert!(bootstrap.is_ok());
    assert_eq!(fixture.retries.get(), 1);
}

#[tokio::test]
async fn fetch_gives_up_at_its_deadline_with_the_last_error() {
    let fixture = Fixture::new([]).await;
    let dead = dead_url();
    let retry = RetrySchedule {
        max_duration: Duration::from_millis(100),
        ..QUICK
    };
    let client = fixture.client(&[&dead], &fixture.cp.ca_pem, retry);
    let error = client.fetch(&request(), &CancellationToken::new()).await.err().unwrap();
    let text = ErrorChain(&error).to_string();
    assert!(
        text.contains(&dead) && text.contains("cannot connect: Connection refused"),
        "{text}"
    );
}

#[tokio::test]
async fn unresponsive_control_plane_times_out() {
    let fixture = Fixture::new([]).await;
    let silent = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let url = format!("https://{}", silent.local_addr().unwrap());
    let retry = RetrySchedule {
        max_duration: Duration::from_millis(100),
        ..QUICK
    };
    let error = fixture
        .client(&[&url], &fixture.cp.ca_pem, retry)
        .fetch(&request(), &CancellationToken::new())
        .await
        .err();
    assert!(
        matches!(
            error,
            Some(Error::GaveUp {
                source: RetryableFailure::Timeout(_),
                ..
            })
        ),
        "{error:?}"
    );
}

#[tokio::test]
async fn cancellation_stops_the_retries() {
    let fixture = Fixture::new([CannedReply::new(503, "")]).await;
    let cancel = CancellationToken::new();
    let client = fixture.client(
        &[&fixture.cp.url],
        &fixture.cp.ca_pem,
        RetrySchedule {
            backoff: Duration::from_secs(60),
            ..QUICK
        },
    );
    let asked = async {
        while fixture.cp.requests().is_empty() {
            tokio::task::yield_now().await;
        }
        cancel.cancel();
    };
    let request = request();
    let (result, ()) = tokio::join!(client.fetch(&request, &cancel), asked);
    assert!(matches!(result.err(), Some(Error::Cancelled)));
}

#[test]
fn invalid_ca_file_is_rejected_at_once() {
    let refused = ControlPlaneClient::new(Vec::new(), b"not PEM", QUICK, Counter::default()).err();
    assert!(matches!(refused, Some(Error::Ca(_))));
}

#[test]
fn system_ca_bundle_is_accepted() {
    let Some(path) = ursa_proxy::host::system_ca_path() else {
        return ursa_test_kit::skip("this machine has no CA bundle");
    };
    let pem = std::fs::read(path).unwrap();
    ControlPlaneClient::new(Vec::new(), &pem, QUICK, Counter::default()).unwrap();
}
