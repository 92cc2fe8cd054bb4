//! Proxies the kubelet's probes to the application.
//!
//! Connections to a Pod reach its Envoy, which requires a client certificate that the kubelet does not have. So the probes are sent to this port
//! instead. The port has no authentication, so it serves only the Pod's own probes, and reveals only whether they succeed.
//!
//! `/8080/health` requests `/health` from port 8080. `/tcp/6379` and `/grpc/9000` check that the port accepts connections.
//! Source of paths and headers: kuma-dp, `app/kuma-dp/pkg/dataplane/probes`.
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use http_body_util::Full;
use percent_encoding::percent_decode_str;
use tokio::net::{TcpSocket, TcpStream};
use ursa_runtime::error::Chain;
use ursa_runtime::lease::within;

use crate::http1;

/// Header with the `Host` value to send to the application.
const HOST: &str = "x-kuma-probes-host";

struct Probes {
    /// Where the application's containers listen.
    application: IpAddr,
    /// Paths of the allowed probes. They are percent-decoded, because the kubelet encodes some characters.
    allowed: BTreeSet<Vec<u8>>,
}

fn decoded(path: &str) -> Vec<u8> {
    percent_decode_str(path).collect()
}
/// Timeout of a probe. The kubelet usually gives up first: `timeoutSeconds` defaults to 1.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum response size. The kubelet reads only 10 KiB.
const MAX_ANSWER: usize = 64 * 1024;

/// What a probe asks.
#[derive(Debug, PartialEq, Eq)]
enum Probe {
    Http { port: u16, path: String },
    Listens { port: u16 },
}

impl Probe {
    fn parse(path: &str) -> Option<Self> {
        let rest = path.strip_prefix('/')?;
        for kind in ["tcp/", "grpc/"] {
            if let Some(port) = rest.strip_prefix(kind) {
                let port = port.parse().ok()?;
                return Some(Self::Listens { port });
            }
        }
        let (port, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        Some(Self::Http {
            port: port.parse().ok()?,
            path: if path.starts_with('/') {
                path.to_owned()
            } else {
                format!("/{path}")
            },
        })
    }
}

/// Returns the probe routes. `application` is the address at which the containers listen.
pub(crate) fn router(application: IpAddr, allowed: &[String]) -> Router {
    let allowed = allowed.iter().map(|path| decoded(path)).collect();
    Router::new().fallback(answer).with_state(Arc::new(Probes { application, allowed }))
}

async fn answer(State(probes): State<Arc<Probes>>, uri: Uri, headers: HeaderMap) -> Response {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let Some(probe) = Probe::parse(path).filter(|_| probes.allowed.contains(&decoded(path))) else {
        return (StatusCode::NOT_FOUND, "this port is for the probes of the Pod's containers\n").into_response();
    };
    match within(PROBE_TIMEOUT, ask(probes.application, &probe, headers)).await {
        Ok(Ok(status)) => status.into_response(),
        Ok(Err(why)) => (StatusCode::SERVICE_UNAVAILABLE, why).into_response(),
        Err(late) => (StatusCode::GATEWAY_TIMEOUT, late.to_string()).into_response(),
    }
}

async fn ask(application: IpAddr, probe: &Probe, mut headers: HeaderMap) -> Result<StatusCode, String> {
    let (Probe::Http { port, .. } | Probe::Listens { port }) = probe;
    let stream = connect(application, *port).await;
    let stream = stream.map_err(|error| format!("the application does not listen on port {port}: {error}\n"))?;
    let Probe::Http { path, .. } = probe else {
        return Ok(StatusCode::OK);
    };
    headers.remove(header::CONNECTION);
    if let Some(host) = headers.remove(HOST) {
        headers.insert(header::HOST, host);
    }
    let mut request = Request::get(path.as_str())
        .body(Full::new(Bytes::new()))
        .map_err(|error| format!("{error}\n"))?;
    *request.headers_mut() = headers;
    let answer = http1::exchange(stream, request, MAX_ANSWER).await;
    answer.map(|(status, _)| status).map_err(|error| format!("{}\n", Chain(&error)))
}

/// Connects from the source address that Envoy uses for the application. Connections from other addresses are redirected to Envoy.
pub(crate) async fn connect(application: IpAddr, port: u16) -> std::io::Result<TcpStream> {
    let (socket, from): (_, IpAddr) = match application {
        // For tests, and where nothing is redirected.
        ip if ip.is_loopback() => return TcpStream::connect((ip, port)).await,
        IpAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::new(127, 0, 0, 6).into()),
        IpAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 6).into()),
    };
    socket.bind((from, 0).into())?;
    socket.connect((application, port).into()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_says_what_is_asked() {
        let http = |port, path: &str| Some(Probe::Http { port, path: path.into() });
        assert_eq!(Probe::parse("/8080/health?deep=1"), http(8080, "/health?deep=1"));
        assert_eq!(Probe::parse("/8080"), http(8080, "/"));
        assert_eq!(Probe::parse("/80?a"), http(80, "/?a"));
        assert_eq!(Probe::parse("/tcp/6379"), Some(Probe::Listens { port: 6379 }));
        assert_eq!(Probe::parse("/grpc/9000"), Some(Probe::Listens { port: 9000 }));
        for path in ["/", "/health", "/tcp/x", "/99999/a"] {
            assert_eq!(Probe::parse(path), None, "{path}");
        }
    }
}
