//! Shared code for the streams that an Envoy opens in addition to ADS: [`super::hds`] and [`super::load`].

use std::{pin::Pin, time::Duration};

use futures::Stream;
use time::OffsetDateTime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use ursa_model::{Kind, ResourceKey};
use ursa_runtime::{
    error::ErrorChain,
    lease,
    tasks::{TaskExitPolicy, TaskGroup},
};
use ursa_zone_world::proxy::ProxyId;

use super::registrar::DataplaneRegistrar;

/// How long to wait for a client's first message, and how long to wait for its ADS stream to register its Dataplane.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The stream of responses that the server sends on an HDS or LRS call.
pub(super) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
/// The sending half of [`Answers`].
pub(super) type Sender<T> = mpsc::Sender<Result<T, Status>>;

/// Runs `serve` as a task, until it ends or the control plane stops. Its error is the stream's last message.
pub(super) fn spawn<T, F>(tasks: &TaskGroup, name: &'static str, serve: impl FnOnce(Sender<T>) -> F) -> Response<Answers<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, answers) = mpsc::channel(1);
    let serving = Box::pin(serve(sender.clone()));
    tasks.spawn(name, TaskExitPolicy::Ignore, move |cancel| async move {
        let ended = cancel.run_until_cancelled(serving).await;
        if let Err(status) = ended.unwrap_or_else(|| Err(stopping())) {
            // Ignore a send error, which only means that the client has disconnected.
            let _ = sender.send(Err(status)).await;
        }
    });
    Response::new(Box::pin(ReceiverStream::new(answers)))
}

fn stopping() -> Status {
    Status::unavailable("the zone control plane is stopping")
}

/// The dataplane token that a stream was opened with.
pub(super) fn token<T>(request: &Request<T>) -> Option<String> {
    request.metadata().get("authorization")?.to_str().ok().map(str::to_owned)
}

/// Waits for the client's first message. Returns `None` if the client closes the stream first.
pub(super) async fn first<T>(messages: &mut Streaming<T>) -> Result<Option<T>, Status> {
    let first = lease::within(OPEN_TIMEOUT, messages.message()).await;
    first.map_err(|_| Status::deadline_exceeded(format!("no request within {OPEN_TIMEOUT:?}")))?
}

/// Waits until the Dataplane of the Envoy with this node ID is stored, and checks that the token is valid for that Dataplane.
pub(super) async fn authenticate(
    registrar: &DataplaneRegistrar,
    node_id: &str,
    token: Option<&str>,
) -> Result<(ProxyId, ResourceKey), Status> {
    let proxy = ProxyId::parse(node_id).ok_or_else(|| Status::invalid_argument(format!("node id {node_id:?} is not <mesh>.<name>")))?;
    let key = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name).map_err(|e| Status::invalid_argument(e.to_string()))?;
    let mut views = registrar.views.clone();
    let view = match lease::within(OPEN_TIMEOUT, views.wait_for(|view| view.get(&key).is_some())).await {
        Ok(view) => view.map_err(|_| stopping())?.clone(),
        Err(_) => registrar.view(),
    };
    let stored = view.get(&key).ok_or_else(|| Status::not_found(format!("{key} does not exist")))?;
    registrar
        .tokens
        .may_speak_for(&proxy, stored, token, OffsetDateTime::now_utc())
        .map_err(|e| Status::unauthenticated(ErrorChain(&e).to_string()))?;
    Ok((proxy, key))
}
