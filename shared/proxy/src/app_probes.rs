//! Proxies the kubelet's probes to the application.
//!
//! Connections to a Pod reach its Envoy, which requires a client certificate that the kubelet does not have. So the kubelet sends its
//! probes to this server instead. The server has no authentication, so it serves only the Pod's own probes, and reveals only whether they
//! succeed.
//!
//! `/8080/health` requests `/health` from port 8080. `/https/8443/health` does so with TLS. `/tcp/6379` checks that the port accepts connections.
//! `/grpc/9000` and `/grpc/9000/SERVICE` call gRPC's health check.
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
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use tokio::net::{TcpSocket, TcpStream};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::within;

use crate::http1;

mod grpc;
#[cfg(test)]
mod tests;
mod tls;

/// Request header that specifies the probe to run. If present, it is used instead of the request path. A sidecar of an earlier release
/// ignores the header, and runs the simpler probe that the request path specifies.
const PROBE: &str = "x-ursa-probe";
/// Characters that are valid in a header value, but must be percent-encoded in a URL.
const NOT_IN_URL: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');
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

/// The check that a probe asks for.
#[derive(Debug, PartialEq, Eq)]
enum Probe {
    Http { port: u16, path: String, has_tls: bool },
    Grpc { port: u16, service: String },
    Listens { port: u16 },
}

impl Probe {
    fn parse(path: &str) -> Option<Self> {
        let rest = path.strip_prefix('/')?;
        if let Some(port) = rest.strip_prefix("tcp/") {
            return Some(Self::Listens { port: port.parse().ok()? });
        }
        if let Some(rest) = rest.strip_prefix("grpc/") {
            let (port, service) = rest.split_once('/').unwrap_or((rest, ""));
            return Some(Self::Grpc {
                port: port.parse().ok()?,
                service: percent_decode_str(service).decode_utf8_lossy().into_owned(),
            });
        }
        let (rest, has_tls) = rest.strip_prefix("https/").map_or((rest, false), |rest| (rest, true));
        let (port, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        Some(Self::Http {
            has_tls,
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

async fn answer(State(probes): State<Arc<Probes>>, uri: Uri, mut headers: HeaderMap) -> Response {
    let named = headers
        .remove(PROBE)
        .map(|path| percent_encode(path.as_bytes(), NOT_IN_URL).to_string());
    let path = named.as_deref().or(uri.path_and_query().map(|path| path.as_str())).unwrap_or("/");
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
    let (Probe::Http { port, .. } | Probe::Grpc { port, .. } | Probe::Listens { port }) = probe;
    let stream = connect(application, *port).await;
    let stream = stream.map_err(|error| format!("the application does not listen on port {port}: {error}\n"))?;
    let (path, has_tls) = match probe {
        Probe::Listens { .. } => return Ok(StatusCode::OK),
        Probe::Grpc { service, .. } => return Box::pin(grpc::check(stream, service)).await.map(|()| StatusCode::OK),
        Probe::Http { path, has_tls, .. } => (path, *has_tls),
    };
    headers.remove(header::CONNECTION);
    if let Some(host) = headers.remove(HOST) {
        headers.insert(header::HOST, host);
    }
    let mut request = Request::get(path.as_str())
        .body(Full::new(Bytes::new()))
        .map_err(|error| format!("{error}\n"))?;
    *request.headers_mut() = headers;
    let answer = match has_tls {
        true => {
            Box::pin(async { Ok::<_, String>(http1::exchange(tls::connect(stream, application).await?, request, MAX_ANSWER).await) })
                .await?
        }
        false => http1::exchange(stream, request, MAX_ANSWER).await,
    };
    answer
        .map(|(status, _)| status)
        .map_err(|error| format!("{}\n", ErrorChain(&error)))
}

/// Connects to the application from the same source address that Envoy uses (127.0.0.6 or ::6). A connection from any other address would
/// be redirected to Envoy.
pub(crate) async fn connect(application: IpAddr, port: u16) -> std::io::Result<TcpStream> {
    let (socket, from): (_, IpAddr) = match application {
        // Tests and proxies without redirection use a loopback address, which needs no special source address.
        ip if ip.is_loopback() => return TcpStream::connect((ip, port)).await,
        IpAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::new(127, 0, 0, 6).into()),
        IpAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 6).into()),
    };
    socket.bind((from, 0).into())?;
    socket.connect((application, port).into()).await
}
