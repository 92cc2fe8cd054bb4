//! `ursactl gui`: serves a control plane's GUI to a local browser, with no certificate warning and no token to paste.
//!
//! The command listens on loopback and forwards requests over TLS, verified with the context's CA. The printed URL contains a key
//! that replaces the token, so the browser never sees the token. Anyone who has the URL acts as the user. Other pages in the
//! browser get no access.
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use clap::Args;
use hyper::http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::json;
use ursa_api::index::ApiIndex;
use ursa_ctl_client::client::{runtime, tls_config};
use ursa_ctl_client::error::{Error, Result};
use ursa_ctl_client::forward::PortForwardTarget;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::within;
use ursa_runtime::{CancellationToken, TaskGroup, serve};

use crate::access::ConnectionArgs;
use crate::terminal::{note, print};

/// If a node does not respond within this time, the next node is tried in parallel.
const SILENCE: Duration = Duration::from_secs(2);
/// Timeout for a forwarded request. A control plane responds within a minute.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The header with a request's id, which lets the control plane apply a repeated write only once.
const REQUEST_ID: &str = "ursa-request-id";
/// Maximum request size. The API's own limit is lower.
const MAX_BODY: usize = 16 * 1024 * 1024;
/// Hop-by-hop headers, which are not forwarded.
const HOP_BY_HOP_HEADERS: [header::HeaderName; 4] = [header::CONNECTION, header::TRANSFER_ENCODING, header::UPGRADE, header::HOST];

#[derive(Args, Clone, Debug)]
pub struct GuiArgs {
    /// Local port to listen on [default: a free port]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    port: u16,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

struct Forwarder {
    client: ursa_runtime::outbound::OutboundHttpClient<Body>,
    /// The `host:port` of each node.
    nodes: Vec<String>,
    /// The port in a cluster that takes the place of the nodes.
    forward: Option<PortForwardTarget>,
    /// Index of the node that responded last. It is tried first.
    best: AtomicUsize,
    /// The user's token as an `Authorization` header. `None` for anonymous access.
    token: Option<HeaderValue>,
    /// The key that the browser sends instead of the token.
    key: String,
    /// The address of this server.
    host: String,
}

impl GuiArgs {
    pub fn run(&self) -> Result<()> {
        let context = self.access.resolve()?;
        if self.access.open()?.read_as::<ApiIndex>("/")?.gui.is_empty() {
            return Err(Error::failed("this control plane has no GUI"));
        }
        let tls = Arc::unwrap_or_clone(tls_config(&context)?);
        let token = (!context.token.is_empty()).then(|| format!("Bearer {}", context.token));
        let token = token.map(HeaderValue::try_from).transpose();
        let key = format!("{:032x}", rand::random::<u128>());
        runtime()?.block_on(async {
            let listener = serve::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, self.port))).await;
            let listener = listener.map_err(|error| Error::failed(format!("port {}: {error}", self.port)))?;
            let host = listener.local_addr().map_err(|error| Error::failed(error.to_string()))?.to_string();
            let forwarder = Forwarder {
                client: ursa_runtime::outbound::client(tls),
                nodes: context.addresses,
                forward: context.forward,
                best: AtomicUsize::new(0),
                token: token.map_err(|_| Error::usage("the token contains invalid characters"))?,
                key: key.clone(),
                host: host.clone(),
            };
            print(&format!("http://{host}/gui/#key={key}\n"))?;
            note("Open this address in a browser on this machine; keep it as secret as your token. Press Ctrl-C to stop.");
            let app = Router::new().fallback(forward).with_state(Arc::new(forwarder));
            serve::http(
                listener,
                app,
                serve::ListenerLimits::default(),
                TaskGroup::new(),
                CancellationToken::new(),
            )
            .await;
            Ok(())
        })
    }
}

/// An error response in the API's format, which the GUI can display.
fn refuse(status: StatusCode, title: &str, detail: &str) -> Response {
    (
        status,
        axum::Json(json!({"status": status.as_u16(), "title": title, "detail": detail})),
    )
        .into_response()
}

async fn forward(State(forwarder): State<Arc<Forwarder>>, request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    let shown = |name| {
        head.headers
            .get(name)
            .and_then(|value: &HeaderValue| value.to_str().ok())
            .unwrap_or_default()
    };
    // Guard against DNS rebinding: another site can point its own name at this machine.
    if shown(header::HOST) != forwarder.host {
        return refuse(
            StatusCode::FORBIDDEN,
            "Wrong host name",
            "open the address that `ursactl gui` has printed",
        );
    }
    let is_page = head.uri.path().starts_with("/gui");
    if !is_page && shown(header::AUTHORIZATION).strip_prefix("Bearer ") != Some(&forwarder.key) {
        return refuse(
            StatusCode::FORBIDDEN,
            "No key",
            "open the address that `ursactl gui` has printed, with the key in it",
        );
    }
    head.headers.remove(header::AUTHORIZATION);
    if let Some(token) = forwarder.token.clone().filter(|_| !is_page) {
        head.headers.insert(header::AUTHORIZATION, token);
    }
    clean(&mut head.headers);
    if !head.method.is_safe()
        && !head.headers.contains_key(REQUEST_ID)
        && let Ok(id) = HeaderValue::try_from(format!("{:032x}", rand::random::<u128>().max(1)))
    {
        head.headers.insert(REQUEST_ID, id);
    }
    match to_bytes(body, MAX_BODY).await {
        Ok(body) => forwarder.answer(&head, &body).await,
        Err(_) => refuse(StatusCode::PAYLOAD_TOO_LARGE, "Too large", "a request has at most 16 MiB"),
    }
}

fn clean(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP_HEADERS {
        headers.remove(name);
    }
}

type Head = hyper::http::request::Parts;
/// A node's response, or the reason why there is none.
type Answered = std::result::Result<Response, String>;

impl Forwarder {
    async fn answer(&self, head: &Head, body: &Bytes) -> Response {
        let best = self.best.load(Ordering::Relaxed);
        let nodes: Vec<usize> = (0..self.nodes.len()).map(|place| (best + place) % self.nodes.len()).collect();
        let answer = within(REQUEST_TIMEOUT, self.first_answer(&nodes, head, body)).await;
        answer
            .unwrap_or_else(|_| Err("no node answers".to_owned()))
            .unwrap_or_else(|why| refuse(StatusCode::BAD_GATEWAY, "The control plane does not answer", &why))
    }

    /// Returns the first response from any node. If a node is slow, the next one is tried in parallel, because a hung node still
    /// accepts connections.
    fn first_answer<'a>(
        &'a self,
        nodes: &'a [usize],
        head: &'a Head,
        body: &'a Bytes,
    ) -> Pin<Box<dyn Future<Output = Answered> + Send + 'a>> {
        Box::pin(async move {
            let Some((node, others)) = nodes.split_first() else {
                return Err("there is no node to ask".to_owned());
            };
            let mut first = pin!(self.ask(*node, head, body));
            let answer = within(SILENCE, &mut first).await;
            if others.is_empty() {
                return match answer {
                    Ok(answer) => answer,
                    Err(_) => first.await,
                };
            }
            let mut next = self.first_answer(others, head, body);
            match answer {
                Ok(Ok(answer)) => Ok(answer),
                Ok(Err(_)) => next.await,
                Err(_) => tokio::select! {
                    answer = &mut first => if answer.is_ok() { answer } else { next.await },
                    answer = &mut next => if answer.is_ok() { answer } else { first.await },
                },
            }
        })
    }

    async fn ask(&self, place: usize, head: &Head, body: &Bytes) -> Answered {
        // This blocks while kubectl starts, but no other request could pass meanwhile.
        let local = self
            .forward
            .as_ref()
            .map(PortForwardTarget::local_address)
            .transpose()
            .map_err(|error| error.to_string())?;
        let node = local.as_ref().or(self.nodes.get(place)).map_or("", String::as_str);
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut request = Request::new(Body::from(body.clone()));
        *request.method_mut() = head.method.clone();
        *request.headers_mut() = head.headers.clone();
        *request.uri_mut() = format!("https://{node}{path}")
            .parse()
            .map_err(|error| format!("{node}: {error}"))?;
        let answer = self.client.request(request).await;
        let (mut head, body) = answer.map_err(|error| format!("{node}: {}", ErrorChain(&error)))?.into_parts();
        self.best.store(place, Ordering::Relaxed);
        clean(&mut head.headers);
        Ok(Response::from_parts(head, Body::new(body)))
    }
}
