//! The workload behind the sidecars: a small HTTP/1.1 server that answers with its own name and the proven identity of the caller.
//!
//! The server answers every request with 200 and an [`EchoReply`] as JSON. `caller` is read from `x-forwarded-client-cert`. The
//! sidecar sets that header from the client certificate, and removes any value that the client sent. Without a sidecar, the
//! header proves nothing. Source: Envoy documentation, "x-forwarded-client-cert".
//!
//! A request with `?takes=50` is answered after 50 ms. The longest delay is 10 s.
mod xfcc;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent connections, which is more than any sidecar opens. Further connections wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 4096;
/// Maximum number of request headers that a response echoes.
const MAX_HEADERS: usize = 32;
/// The longest response delay that a client can request with the query parameter `takes`.
const MAX_DELAY: Duration = Duration::from_secs(10);
/// How long running requests may take to finish when the workload stops.
const GRACE: Duration = Duration::from_secs(5);

/// The name, zone and listen address of the echo workload.
#[derive(Clone, Debug)]
pub struct EchoConfig {
    /// Address to listen on; port 0 picks a free one.
    pub listen: SocketAddr,
    /// Name of this instance.
    pub instance: String,
    /// The zone that the workload reports in its responses.
    pub zone: String,
}

impl EchoConfig {
    /// Returns the configuration of a workload that listens on a free loopback port.
    #[must_use]
    pub fn local(instance: &str, zone: &str) -> Self {
        Self {
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            instance: instance.into(),
            zone: zone.into(),
        }
    }
}

/// The JSON body of the workload's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EchoReply {
    /// Name of the instance that answered.
    pub instance: String,
    /// The zone of that instance.
    pub zone: String,
    /// The identity that the caller proved to the sidecar (a SPIFFE ID); `None` if it proved none.
    pub caller: Option<String>,
    /// Path and query of the request.
    pub path: String,
    /// `host`, `user-agent` and `x-*` headers of the request, at most 32.
    pub headers: BTreeMap<String, String>,
}

/// A running workload. Dropping it closes the listener and all connections at once.
#[derive(Debug)]
pub struct EchoWorkload {
    address: SocketAddr,
    connections: Arc<AtomicUsize>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl EchoWorkload {
    /// Binds the address, and serves requests in the background.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn start(config: EchoConfig) -> std::io::Result<Self> {
        let listener = TcpListener::bind(config.listen).await?;
        let address = listener.local_addr()?;
        let connections = Arc::new(AtomicUsize::new(0));
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, Arc::new(config), connections.clone(), stop.clone()));
        Ok(Self {
            address,
            connections,
            stop,
            tasks,
        })
    }

    /// The address on which the workload listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Number of accepted connections so far.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Stops accepting, lets requests in progress finish (at most 5 s), then closes.
    pub async fn stop(mut self) {
        self.stop.cancel();
        // Requests that are not finished after the grace period are cut off when `self` is dropped.
        let _in_time = tokio::time::timeout(GRACE, self.tasks.join_next()).await;
    }
}

async fn accept(listener: TcpListener, config: Arc<EchoConfig>, connections: Arc<AtomicUsize>, stop: CancellationToken) {
    let places = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut open = JoinSet::new();
    loop {
        let Ok(place) = places.clone().acquire_owned().await else { return };
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_closed) = open.join_next() => {}
            accepted = listener.accept() => {
                // Ignore an accept error. It affects only one connection, which was closed before it was accepted.
                let Ok((stream, _peer)) = accepted else { continue };
                connections.fetch_add(1, Ordering::Relaxed);
                let (config, stop) = (config.clone(), stop.clone());
                open.spawn(async move {
                    serve(stream, config, stop).await;
                    drop(place);
                });
            }
        }
    }
    drop(listener);
    while open.join_next().await.is_some() {}
}

async fn serve(stream: TcpStream, config: Arc<EchoConfig>, stop: CancellationToken) {
    // Without `TCP_NODELAY`, small answers wait for the peer's delayed ACK.
    let _unsupported = stream.set_nodelay(true);
    let service = service_fn(move |request: Request<Incoming>| {
        let answer = answer(&config, &request);
        let takes = takes(request.uri().query().unwrap_or_default());
        async move {
            if let Some(takes) = takes {
                let _elapsed = tokio::time::timeout(takes, std::future::pending::<()>()).await;
            }
            Ok::<_, Infallible>(answer)
        }
    });
    // Disable the header timeout. It would also close idle connections, which the sidecar's pool may be about to use.
    let connection = http1::Builder::new()
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        // Ignore a connection error, because the HTTP client sees the broken connection itself.
        _done = connection.as_mut() => return,
        () = stop.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    let _done = connection.await;
}

/// Parses the requested delay from the query.
fn takes(query: &str) -> Option<Duration> {
    let asked = query.split('&').find_map(|part| part.strip_prefix("takes="))?;
    Some(Duration::from_millis(asked.parse().ok()?).min(MAX_DELAY))
}

fn answer(config: &EchoConfig, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let said = EchoReply {
        instance: config.instance.clone(),
        zone: config.zone.clone(),
        caller: request
            .headers()
            .get("x-forwarded-client-cert")
            .and_then(|v| v.to_str().ok())
            .and_then(xfcc::caller),
        path: request.uri().path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string),
        headers: some_headers(request.headers()),
    };
    let mut body = serde_json::to_vec(&said).expect("strings and a map of strings always serialise");
    // End with a newline, so that a shell's prompt does not follow on the same line.
    body.push(b'\n');
    let mut response = Response::new(Full::new(Bytes::from(body)));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}

fn some_headers(headers: &HeaderMap) -> BTreeMap<String, String> {
    headers
        .iter()
        .filter(|(name, _)| name.as_str().starts_with("x-") || *name == header::HOST || *name == header::USER_AGENT)
        .take(MAX_HEADERS)
        .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::{HttpTarget, TestHttpClient};

    #[test]
    fn query_parameter_sets_a_bounded_response_delay() {
        assert_eq!(takes("a=b&takes=50"), Some(Duration::from_millis(50)));
        assert_eq!(takes("takes=99999999"), Some(MAX_DELAY));
        assert_eq!((takes(""), takes("takes=soon")), (None, None));
    }

    #[tokio::test]
    async fn echo_reply_names_instance_zone_path_and_caller() {
        let workload = EchoWorkload::start(EchoConfig::local("backend-1", "west")).await.unwrap();
        let answer = TestHttpClient::new(HttpTarget::Tcp(workload.address()))
            .get("/cart?id=7")
            .await
            .unwrap();
        assert!(answer.text().ends_with("}\n"), "a shell's prompt would follow on the same line");
        let said: EchoReply = answer.json().unwrap();
        assert_eq!(
            (said.instance.as_str(), said.zone.as_str(), said.path.as_str()),
            ("backend-1", "west", "/cart?id=7")
        );
        assert_eq!(said.caller, None);
        assert!(said.headers.contains_key("host"));
    }

    #[tokio::test]
    async fn stop_is_graceful() {
        let workload = EchoWorkload::start(EchoConfig::local("a", "east")).await.unwrap();
        let address = workload.address();
        let api = TestHttpClient::new(HttpTarget::Tcp(address));
        api.get("/").await.unwrap();
        workload.stop().await; // an idle connection must not delay the stop
        assert!(TcpStream::connect(address).await.is_err());
    }
}
