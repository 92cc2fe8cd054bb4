//! Helpers for tests of proxies: a fake control plane with scripted replies over real TLS, and a bootstrap that needs no control plane. Compiled into
//! the tests of this crate, of `dataplane` and of `zone-ingress`; never into a library or program.
#![allow(dead_code, unused_imports, reason = "each of them uses a part of it")]

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use ursa_runtime::tls::ServerTls;
use ursa_runtime::{TaskExitPolicy, TaskGroup, serve, tls};
use ursa_test_kit::network;

mod app;
mod program;
mod script;

pub use app::{BODY, FakeApp};
pub use program::{RunningProgram, get};
pub use script::script;

/// A token with a valid format and a fake signature: `{"alg":"HS256"}`, `{"Name":"web-1"}`, `signature`.
pub const TOKEN: &str = "eyJhbGciOiJIUzI1NiJ9.eyJOYW1lIjoid2ViLTEifQ.c2lnbmF0dXJl";

/// One answer of the fake control plane.
#[derive(Clone, Debug)]
pub struct CannedReply {
    /// HTTP status.
    pub status: u16,
    /// Body, as text.
    pub body: String,
}

impl CannedReply {
    /// Creates a reply with this HTTP status and text body.
    pub fn new(status: u16, body: impl Into<String>) -> Self {
        Self { status, body: body.into() }
    }

    /// A bootstrap, encoded as a control plane does.
    pub fn bootstrap(yaml: &str) -> Self {
        let sidecar = json!({"networking": {"address": "127.0.0.1"}, "metrics": {"aggregate": []}});
        Self::new(
            200,
            json!({"bootstrap": STANDARD.encode(yaml), "kumaSidecarConfiguration": sidecar}).to_string(),
        )
    }
}

#[derive(Default)]
struct Script {
    replies: VecDeque<CannedReply>,
    requests: Vec<(HeaderMap, Value)>,
    /// Whether `POST /drain` is left without a response.
    is_silent: bool,
}

/// The requests to one long-polling route, and the answer to them.
struct LongPollRoute {
    reply: watch::Sender<CannedReply>,
    requests: Mutex<Vec<Value>>,
}

impl Default for LongPollRoute {
    fn default() -> Self {
        Self {
            reply: watch::Sender::new(CannedReply::new(404, "")),
            requests: Mutex::default(),
        }
    }
}

/// A control plane that knows `POST /bootstrap`. Ends with the [`TaskGroup`] it was started in.
#[derive(Clone)]
pub struct FakeControlPlane {
    /// `https://127.0.0.1:<port>`.
    pub url: String,
    /// PEM of its CA.
    pub ca_pem: String,
    /// File with the CA's PEM.
    pub ca_file: PathBuf,
    script: Arc<Mutex<Script>>,
    names: Arc<LongPollRoute>,
    metrics: Arc<LongPollRoute>,
}

impl FakeControlPlane {
    /// Starts a control plane that sends `replies` in order, then repeats the last one. Its TLS files go into `dir`.
    ///
    /// # Panics
    /// Any step of the setup fails.
    pub async fn start(tasks: &TaskGroup, dir: &Path, replies: impl IntoIterator<Item = CannedReply>) -> Self {
        tls::install_provider();
        let server = ServerTls::load_or_create(dir, &tls::local_names()).expect("a TLS folder");
        let listener = TcpListener::bind(network::next_address()).await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let script = Arc::new(Mutex::new(Script {
            replies: replies.into_iter().collect(),
            ..Script::default()
        }));
        let app = Router::new()
            .route("/bootstrap", post(bootstrap))
            .route("/drain", post(drain))
            .route("/token", post(async || json!({"token": TOKEN}).to_string()))
            .with_state(script.clone());
        let (names, metrics) = (Arc::<LongPollRoute>::default(), Arc::<LongPollRoute>::default());
        let app = app
            .route("/names", post(answer_long_poll).with_state(names.clone()))
            .route("/meshmetric", post(answer_long_poll).with_state(metrics.clone()));
        // Use a very short drain timeout, so that shutdown closes open connections abruptly, as a crash would.
        let limits = serve::ListenerLimits {
            drain_timeout: Duration::from_millis(50),
            ..serve::ListenerLimits::default()
        };
        let (config, owner) = (server.server_config(&["http/1.1"]), tasks.clone());
        tasks.spawn("fake-control-plane", TaskExitPolicy::Ignore, |cancel| {
            serve::https(listener, config, app, limits, owner, cancel)
        });
        let ca_pem = server.ca_pem().to_owned();
        Self {
            url: format!("https://{address}"),
            ca_pem,
            ca_file: dir.join("ca.crt"),
            script,
            names,
            metrics,
        }
    }

    /// Headers and bodies of the requests so far.
    pub fn requests(&self) -> Vec<(HeaderMap, Value)> {
        self.script.lock().requests.clone()
    }

    /// Makes `POST /names` return these records. Until this is called, the route returns 404, like Kuma's control plane.
    pub fn give_names(&self, version: &str, records: &[(&str, &str)]) {
        let records: Vec<Value> = records.iter().map(|(name, ip)| json!({"name": name, "ips": [ip]})).collect();
        let body = json!({"version": version, "ttl": 30, "records": records});
        self.answer_names_with(CannedReply::new(200, body.to_string()));
    }

    /// Sets the response to `POST /names`. If the response is a 200 and the client already has its version, the server keeps the request
    /// waiting.
    pub fn answer_names_with(&self, reply: CannedReply) {
        self.names.reply.send_replace(reply);
    }

    /// Sets the response to `POST /meshmetric`, as [`Self::answer_names_with`] does for names.
    pub fn answer_metric_settings_with(&self, reply: CannedReply) {
        self.metrics.reply.send_replace(reply);
    }

    /// Bodies of the requests for names so far.
    pub fn requests_for_names(&self) -> Vec<Value> {
        self.names.requests.lock().clone()
    }

    /// Makes the server accept `POST /drain` and never respond. Until this is called, the route returns 404, like Kuma's control plane.
    pub fn leave_drains_unanswered(&self) {
        self.script.lock().is_silent = true;
    }
}

async fn drain(State(script): State<Arc<Mutex<Script>>>) -> StatusCode {
    let is_silent = script.lock().is_silent;
    if is_silent {
        std::future::pending::<()>().await;
    }
    StatusCode::NOT_FOUND
}

async fn answer_long_poll(State(route): State<Arc<LongPollRoute>>, body: String) -> (StatusCode, String) {
    let asked: Value = serde_json::from_str(&body).unwrap_or_default();
    route.requests.lock().push(asked.clone());
    let version = |reply: &CannedReply| serde_json::from_str::<Value>(&reply.body).unwrap_or_default()["version"].clone();
    let mut replies = route.reply.subscribe();
    let news = replies
        .wait_for(|reply| reply.status != 200 || version(reply) != asked["version"])
        .await;
    let reply = news.map_or(CannedReply::new(500, "over"), |reply| reply.clone());
    (StatusCode::from_u16(reply.status).unwrap_or_default(), reply.body)
}

async fn bootstrap(State(script): State<Arc<Mutex<Script>>>, headers: HeaderMap, body: String) -> (StatusCode, String) {
    let mut script = script.lock();
    script.requests.push((headers, serde_json::from_str(&body).unwrap_or_default()));
    let reply = match script.replies.len() {
        0 => CannedReply::new(500, "nothing to say"),
        1 => script.replies[0].clone(),
        _ => script.replies.pop_front().unwrap_or(CannedReply::new(500, "")),
    };
    (StatusCode::from_u16(reply.status).unwrap_or_default(), reply.body)
}

/// A bootstrap that needs no control plane: admin on `socket`, one HTTP listener at `listen` that passes everything to `upstream`.
pub fn static_bootstrap(socket: &Path, listen: SocketAddr, upstream: SocketAddr) -> String {
    let address = |address: SocketAddr| json!({"socket_address": {"address": address.ip(), "port_value": address.port()}});
    let http = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
    let router = "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router";
    // Write the bootstrap as JSON, which is valid YAML.
    json!({
        "node": {"id": "default.test", "cluster": "test"},
        "admin": {"address": {"pipe": {"path": socket, "mode": 0o600}}},
        "static_resources": {
            "listeners": [{
                "name": "self_inbound_dp_http",
                "address": address(listen),
                "filter_chains": [{"filters": [{"name": "envoy.filters.network.http_connection_manager", "typed_config": {
                    "@type": http,
                    "stat_prefix": "self_inbound_dp_http",
                    "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [
                        {"match": {"prefix": "/"}, "route": {"cluster": "app", "timeout": "60s"}}
                    ]}]},
                    "http_filters": [{"name": "envoy.filters.http.router", "typed_config": {"@type": router}}],
                }}]}],
            }],
            "clusters": [{
                "name": "app",
                "type": "STATIC",
                "connect_timeout": "1s",
                "load_assignment": {"cluster_name": "app", "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address(upstream)}}]}]},
            }],
        },
    })
    .to_string()
}

/// Adds an ADS stream to a [`static_bootstrap`], so that a proxy stores it. Envoy subscribes to nothing there.
pub fn with_ads(bootstrap: &str) -> String {
    let mut bootstrap: Value = serde_json::from_str(bootstrap).expect("a bootstrap of the tests");
    let options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
    let tls = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext";
    bootstrap["static_resources"]["clusters"]
        .as_array_mut()
        .expect("clusters")
        .push(json!({
            "name": "system_ads", "type": "STATIC", "connect_timeout": "1s",
            "typed_extension_protocol_options": {options: {
                "@type": format!("type.googleapis.com/{options}"), "explicit_http_config": {"http2_protocol_options": {}}}},
            "transport_socket": {"name": "tls", "typed_config": {"@type": tls}},
        }));
    bootstrap["node"]["metadata"] = json!({"token": TOKEN});
    bootstrap["dynamic_resources"] = json!({"ads_config": {"api_type": "DELTA_GRPC", "transport_api_version": "V3",
        "grpc_services": [{"envoy_grpc": {"cluster_name": "system_ads"}}]}});
    bootstrap.to_string()
}
