//! Client of Envoy's admin interface. The bootstrap gives its address: a unix socket with mode 0600 or, with some Kuma control planes, a
//! loopback port.
//!
//! Every call ends within [`DEADLINE`] and reads at most [`MAX_BODY`] bytes.
//!
//! Source: <https://www.envoyproxy.io/docs/envoy/latest/operations/admin>; behaviour checked against Envoy 1.40.
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::Full;
use serde::Deserialize;
use tokio::net::{TcpStream, UnixStream};

use ursa_runtime::TaskGroup;
use ursa_runtime::lease::within;

use crate::http1::{self, Connection};

mod pinned;

use pinned::Pinned;

/// Timeout of an admin call. Envoy's main thread responds in milliseconds unless it is stuck or starved.
pub const DEADLINE: Duration = Duration::from_secs(3);
/// Maximum response size. A config dump of a few thousand clusters has a few MiB.
pub const MAX_BODY: usize = 64 * 1024 * 1024;

/// Admin path that reads the connection counters, with the percent-encoded filter
/// `^(listener\.|http\.self_inbound_dp_).+\.downstream_(cx_active|cx_total|rq_active|cx_tx_bytes_buffered)$`. With `usedonly`, Envoy applies
/// the filter only to metrics that were ever updated, which keeps polling cheap. A metric that was never updated is 0.
const CONNECTION_STATS: &str = "/stats?format=json&usedonly&filter=%5E%28listener%5C.%7Chttp%5C.self_inbound_dp_%29.%2B%5C.downstream_\
    %28cx_active%7Ccx_total%7Crq_active%7Ccx_tx_bytes_buffered%29%24";
/// Prefix of the statistics of a sidecar's inbound HTTP ports. It ends with `INBOUND` of `ursa_zone_xds::names`.
const INBOUND_HTTP: &str = "http.self_inbound_dp_";

/// Where Envoy's admin interface listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAddress {
    /// Path of a unix socket.
    Unix(PathBuf),
    /// A loopback port.
    Tcp(SocketAddr),
}

impl fmt::Display for AdminAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "{}", path.display()),
            Self::Tcp(address) => write!(f, "{address}"),
        }
    }
}

/// Why a call to the admin interface failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nothing listens at the address: Envoy has not started yet, or has exited.
    #[error("cannot connect to Envoy's admin interface at {address}")]
    Connect { address: AdminAddress, source: std::io::Error },
    /// The connection succeeded, but the response is not valid HTTP.
    #[error("Envoy's admin interface did not answer {path}")]
    Exchange { path: String, source: http1::Error },
    /// The connection succeeded, but the response did not arrive in time.
    #[error("Envoy's admin interface did not answer {path} within {DEADLINE:?}")]
    Timeout { path: String },
    /// Envoy rejected the request, or this Envoy version does not support the path.
    #[error("Envoy's admin interface answered {path} with {status}")]
    Status { path: String, status: StatusCode },
    /// The response has an unexpected format.
    #[error("Envoy's answer to {path} is not understood")]
    Answer { path: String, source: serde_json::Error },
    /// A line of the statistics has an unexpected format.
    #[error("Envoy's statistics have a line in an unknown form: {line:?}")]
    Line { line: String },
}

/// Envoy's answer to `/ready`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnvoyReadiness {
    /// Whether the status is 200, which means that Envoy has its configuration and is serving.
    pub live: bool,
    /// Envoy's name for its state: `LIVE`, `DRAINING`, `PRE_INITIALIZING`, `INITIALIZING`.
    pub text: String,
}

/// Counts of client connections, summed over all Envoy listeners that carry application traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionCounts {
    /// Number of connections that are open now.
    pub active: u64,
    /// Number of connections opened since Envoy started. It includes connections that opened and closed between two polls.
    pub total: u64,
    /// Number of open connections to the inbound HTTP ports. It is 0 while one of them has a request, or a response that is not sent yet.
    pub idle: u64,
}

impl ConnectionCounts {
    /// Whether connections are open, and each is an idle connection to an inbound HTTP port.
    pub fn are_all_idle(&self) -> bool {
        self.active > 0 && self.active == self.idle
    }
}

/// Client of one Envoy's admin interface. Cheap to clone. Every call opens a new connection, because Envoy may close idle ones at any time.
#[derive(Clone, Debug)]
pub struct EnvoyAdminClient {
    address: AdminAddress,
    /// Once it is set, all calls use this connection instead.
    pinned: Arc<OnceLock<Pinned>>,
}

impl EnvoyAdminClient {
    /// Creates a client. It does not connect before the first call.
    pub fn new(address: AdminAddress) -> Self {
        Self {
            address,
            pinned: Arc::default(),
        }
    }

    /// Makes all clones use one connection from now on, so that they still reach this Envoy when another one has taken its address.
    pub(crate) async fn pin(&self, tasks: &TaskGroup) -> Result<(), Error> {
        if self.pinned.get().is_none() {
            let connection = self.connect("/").await?;
            self.pinned.get_or_init(|| Pinned::start(connection, tasks));
        }
        Ok(())
    }

    /// Whether [`Self::pin`] was called, which means that a hot restart was tried.
    pub(crate) fn is_pinned(&self) -> bool {
        self.pinned.get().is_some()
    }

    /// The address that this client connects to.
    pub fn address(&self) -> &AdminAddress {
        &self.address
    }

    /// Asks whether Envoy is serving.
    ///
    /// # Errors
    /// Envoy does not respond. An Envoy that is not ready is not an error.
    pub async fn ready(&self) -> Result<EnvoyReadiness, Error> {
        let (status, body) = self.call(Method::GET, "/ready").await?;
        let text = String::from_utf8_lossy(&body).trim().chars().take(64).collect();
        Ok(EnvoyReadiness {
            live: status == StatusCode::OK,
            text,
        })
    }

    /// Makes Envoy fail its health checks: `/ready` returns `503 DRAINING`, and every HTTP response closes its connection (`connection: close`, or
    /// GOAWAY). Envoy still accepts new connections, and does not close idle ones.
    ///
    /// # Errors
    /// Envoy does not respond, or the status is not 200.
    pub async fn fail_health_checks(&self) -> Result<(), Error> {
        self.post("/healthcheck/fail").await
    }

    /// Starts a graceful drain of the inbound listeners, and keeps them open. Without `skip_exit`, Envoy would close them after its drain time and
    /// refuse late clients.
    ///
    /// # Errors
    /// Envoy does not respond, or the status is not 200.
    pub async fn drain_listeners(&self) -> Result<(), Error> {
        self.post("/drain_listeners?inboundonly&graceful&skip_exit").await
    }

    /// Makes Envoy reopen its log after the file was renamed.
    ///
    /// # Errors
    /// Envoy does not respond, or the status is not 200.
    pub async fn reopen_logs(&self) -> Result<(), Error> {
        self.post("/reopen_logs").await
    }

    /// Makes Envoy exit at once, which closes its connections.
    ///
    /// # Errors
    /// Envoy does not respond, or the status is not 200.
    pub async fn quit(&self) -> Result<(), Error> {
        self.post("/quitquitquit").await
    }

    /// Returns Envoy's whole configuration as JSON.
    ///
    /// # Errors
    /// Envoy does not respond, the status is not 200, or the response exceeds [`MAX_BODY`].
    pub async fn config_dump(&self) -> Result<Bytes, Error> {
        self.get("/config_dump?include_eds").await
    }

    /// Forwards a request to Envoy and returns the response unchanged.
    ///
    /// # Errors
    /// Envoy does not respond, or the response exceeds [`MAX_BODY`]. An error status is returned as `Ok`.
    pub async fn relay(&self, method: &str, path: &str) -> Result<(StatusCode, Bytes), Error> {
        let (Ok(method), Ok(_)) = (method.parse(), path.parse::<Uri>()) else {
            return Ok((StatusCode::BAD_REQUEST, Bytes::from_static(b"invalid method or path")));
        };
        self.call(method, path).await
    }

    /// Returns, as text, the statistics whose names match the RE2 expression `filter`. The caller must percent-encode all characters except letters,
    /// digits, `.`, `_`, `*` and `-`.
    ///
    /// # Errors
    /// Fails as [`Self::config_dump`] does.
    pub async fn stats(&self, filter: &str) -> Result<Bytes, Error> {
        self.get(&format!("/stats?filter={filter}")).await
    }

    /// Counts the connections of clients. Skips the admin interface, and the listeners that only this program and the control plane use.
    ///
    /// # Errors
    /// Envoy does not respond, or the response has an unexpected format.
    pub async fn connections(&self) -> Result<ConnectionCounts, Error> {
        let body = self.get(CONNECTION_STATS).await?;
        count(&body).map_err(|source| Error::Answer {
            path: "/stats".to_owned(),
            source,
        })
    }

    /// Sets a runtime value. It fails unless the bootstrap has an admin layer.
    pub(crate) async fn set_runtime(&self, key: &str, value: impl std::fmt::Display) -> Result<(), Error> {
        self.post(&format!("/runtime_modify?{key}={value}")).await
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Bytes, Error> {
        let (status, body) = self.call(Method::GET, path).await?;
        ok(path, status).map(|()| body)
    }

    async fn post(&self, path: &str) -> Result<(), Error> {
        let (status, _) = self.call(Method::POST, path).await?;
        ok(path, status)
    }

    /// Calls `each` with every line of the response, without its newline. Only one line is in memory at a time.
    pub(crate) async fn lines(&self, path: &str, mut each: impl FnMut(&str)) -> Result<(), Error> {
        let mut lines = Lines::default();
        let status = self.stream(Method::GET, path, |part| lines.add(part, &mut each)).await?;
        ok(path.split('?').next().unwrap_or_default(), status)
    }

    async fn call(&self, method: Method, path: &str) -> Result<(StatusCode, Bytes), Error> {
        let mut body = Vec::new();
        let status = self.stream(method, path, |part| body.extend_from_slice(part)).await?;
        Ok((status, body.into()))
    }

    async fn connect(&self, path: &str) -> Result<Connection, Error> {
        let connect = |source| Error::Connect {
            address: self.address.clone(),
            source,
        };
        let connection = match &self.address {
            AdminAddress::Unix(socket) => Connection::open(UnixStream::connect(socket).await.map_err(connect)?).await,
            AdminAddress::Tcp(address) => Connection::open(TcpStream::connect(address).await.map_err(connect)?).await,
        };
        connection.map_err(|source| Error::Exchange {
            path: path.to_owned(),
            source,
        })
    }

    async fn stream(&self, method: Method, path: &str, mut each: impl FnMut(&[u8])) -> Result<StatusCode, Error> {
        let pinned = self.pinned.get();
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "envoy-admin")
            .header(header::CONNECTION, if pinned.is_some() { "keep-alive" } else { "close" })
            .body(Full::default())
            .expect("paths were parsed, or are our own");
        let call = async {
            let status = match pinned {
                Some(pinned) => pinned.exchange(request).await.map(|(status, body)| {
                    each(&body);
                    status
                }),
                None => self.connect(path).await?.stream(request, MAX_BODY, each).await,
            };
            status.map_err(|source| Error::Exchange {
                path: path.to_owned(),
                source,
            })
        };
        within(DEADLINE, call)
            .await
            .unwrap_or_else(|_| Err(Error::Timeout { path: path.to_owned() }))
    }
}

/// Splits a streamed response body into lines. Envoy ends every line with a newline, including the last line.
#[derive(Default)]
struct Lines {
    begun: Vec<u8>,
}

impl Lines {
    fn add(&mut self, part: &[u8], mut each: impl FnMut(&str)) {
        for piece in part.split_inclusive(|byte| *byte == b'\n') {
            self.begun.extend_from_slice(piece);
            if let Some(line) = self.begun.strip_suffix(b"\n") {
                each(&String::from_utf8_lossy(line));
                self.begun.clear();
            }
        }
    }
}

fn ok(path: &str, status: StatusCode) -> Result<(), Error> {
    if status == StatusCode::OK {
        Ok(())
    } else {
        Err(Error::Status {
            path: path.to_owned(),
            status,
        })
    }
}

#[derive(Deserialize)]
struct Stats {
    stats: Vec<Stat>,
}

/// One entry of Envoy's statistics in JSON format. A counter or gauge has a name and a value; the entry for histograms has a different
/// form.
#[derive(Deserialize)]
#[serde(untagged)]
enum Stat {
    Number { name: String, value: u64 },
    Other(serde::de::IgnoredAny),
}

fn count(body: &[u8]) -> Result<ConnectionCounts, serde_json::Error> {
    let (mut sum, mut is_busy) = (ConnectionCounts::default(), false);
    for stat in serde_json::from_slice::<Stats>(body)?.stats {
        let Stat::Number { name, value } = stat else { continue };
        match name.strip_prefix(INBOUND_HTTP).and_then(|rest| rest.rsplit_once('.')) {
            Some((_, "downstream_cx_active")) => sum.idle = sum.idle.saturating_add(value),
            Some((_, "downstream_rq_active" | "downstream_cx_tx_bytes_buffered")) => is_busy |= value > 0,
            _ => {}
        }
        let Some((listener, what)) = name.strip_prefix("listener.").and_then(|rest| rest.rsplit_once('.')) else {
            continue;
        };
        if !carries_traffic(listener) {
            continue;
        }
        match what {
            "downstream_cx_active" => sum.active = sum.active.saturating_add(value),
            "downstream_cx_total" => sum.total = sum.total.saturating_add(value),
            _ => {}
        }
    }
    Ok(if is_busy { ConnectionCounts { idle: 0, ..sum } } else { sum })
}

/// Whether a listener carries application traffic. `listener` is its stat prefix, or its address with `_` for `:`. Returns `false` for per-thread
/// counters, whose names have a suffix such as `.worker_3`.
fn carries_traffic(listener: &str) -> bool {
    let per_thread = listener
        .rsplit_once('.')
        .is_some_and(|(_, last)| last == "main_thread" || last.strip_prefix("worker_").is_some_and(is_number));
    // Listeners on unix sockets are used only by Ursa itself. `system_` is Kuma's prefix for the internal listeners that the control plane
    // adds.
    let internal = listener == "admin" || listener.starts_with(['/', '@']) || listener.starts_with("system_");
    !per_thread && !internal
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_reassembled_from_any_chunk_boundary() {
        let text = "a: 1\n\ngrün: 2\n".as_bytes();
        for at in 0..=text.len() {
            let (mut lines, mut found) = (Lines::default(), Vec::new());
            for part in <[_; 2]>::from(text.split_at(at)) {
                lines.add(part, |line| found.push(line.to_owned()));
            }
            assert_eq!(found, ["a: 1", "", "grün: 2"]);
        }
    }

    #[test]
    fn connection_count_covers_only_traffic_listeners() {
        let body = br#"{"stats":[
            {"name":"listener.127.0.9.1_8080.downstream_cx_active","value":2},
            {"name":"listener.127.0.9.1_8080.downstream_cx_total","value":70},
            {"name":"listener.127.0.9.1_8080.worker_1.downstream_cx_active","value":2},
            {"name":"listener.[__1]_80.downstream_cx_active","value":1},
            {"name":"listener.kri_msvc_default_west__backend_http.downstream_cx_active","value":4},
            {"name":"listener.admin.downstream_cx_active","value":8},
            {"name":"listener.admin.main_thread.downstream_cx_active","value":8},
            {"name":"listener./run/w/kuma-mesh-metric-config.sock.downstream_cx_active","value":16},
            {"name":"listener.system_dynamicconfig.downstream_cx_active","value":32},
            {"histograms":{"supported_quantiles":[]}}]}"#;
        assert_eq!(
            count(body).unwrap(),
            ConnectionCounts {
                active: 7,
                total: 70,
                idle: 0
            }
        );
        assert_eq!(count(b"{\"stats\":[]}").unwrap(), ConnectionCounts::default());
        assert!(count(b"not json").is_err());
    }

    #[test]
    fn connections_are_idle_only_if_closing_them_loses_nothing() {
        let are_idle = |[all, http, requests, unsent]: [u64; 4]| {
            let stats = serde_json::json!({"stats": [
                {"name": "http.self_inbound_dp_8080.downstream_cx_active", "value": http},
                {"name": "http.self_inbound_dp_8080.downstream_cx_tx_bytes_buffered", "value": unsent},
                {"name": "http.self_inbound_dp_8080.downstream_rq_active", "value": requests},
                {"name": "listener.10.0.0.1_8080.downstream_cx_active", "value": all},
            ]});
            count(stats.to_string().as_bytes()).unwrap().are_all_idle()
        };
        assert!(are_idle([2, 2, 0, 0]));
        assert_eq!([[3, 2, 0, 0], [2, 2, 1, 0], [2, 2, 0, 1], [0, 0, 0, 0]].map(are_idle), [false; 4]);
    }

    #[tokio::test]
    async fn missing_admin_socket_error_names_the_path() {
        let admin = EnvoyAdminClient::new(AdminAddress::Unix("/nonexistent/a.sock".into()));
        let error = admin.ready().await.unwrap_err();
        assert!(error.to_string().contains("/nonexistent/a.sock"), "{error}");
    }
}
