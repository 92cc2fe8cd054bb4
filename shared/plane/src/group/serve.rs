//! The sending side of the streams between nodes: a full copy of what this node holds, then the changes.
//!
//! The sender waits for a slow peer, and queues nothing. If a resource changes several times meanwhile, only its newest state is sent.

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Extensions, Request, Response, Status};
use tracing::{Instrument, debug, info, info_span};
use ursa_model::Timestamp;
use ursa_proto::peer::{
    Alive, FollowRequest, Frame, HeldAnswer, HeldRequest, Hello, ZoneAnswer, ZoneQuestion,
    frame::Body,
    observed_server::{Observed as Service, ObservedServer},
};
use ursa_runtime::{CancellationToken, TaskExitPolicy, TaskGroup, heartbeat, lease::within};
use ursa_state::{HistoryId, observed::ReplicationCursor};

use super::{
    ALIVE, ObservedStateReplicator, node_status, relay,
    wire::{self, Readable},
};

/// Maximum number of frames that wait for the transport. A frame has at most 0.5 MiB, unless it holds a single larger resource.
const QUEUE: usize = 4;
/// At shutdown, the timeout for sending the last updates to a peer.
const FINAL_UPDATES_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(500);

/// A function that finds the id of the calling node in the extensions of its connection.
pub type PeerNodeIdFn = fn(&Extensions) -> Option<u64>;

/// The gRPC service that the other nodes call to receive this node's observed state, to query zones, and to handle pending deletions.
pub(super) struct Server {
    group: ObservedStateReplicator,
    node_of: PeerNodeIdFn,
    tasks: TaskGroup,
}

impl ObservedStateReplicator {
    /// Builds the gRPC routes that peer nodes call on the cluster listener. The streams run in the task group `tasks`.
    pub fn routes(&self, node_of: PeerNodeIdFn, tasks: &TaskGroup) -> axum::Router {
        let server = Server {
            group: self.clone(),
            node_of,
            tasks: tasks.clone(),
        };
        tonic::service::Routes::new(ObservedServer::new(server))
            .prepare()
            .into_axum_router()
    }
}

pub(super) fn history_bytes(history: HistoryId) -> Bytes {
    match history.0 {
        0 => Bytes::new(),
        id => Bytes::copy_from_slice(&id.to_be_bytes()),
    }
}

/// Whether two nodes may exchange observed state. Their stores must have the same history id. A node without a history id is also accepted,
/// because it will adopt the other node's id.
pub(super) fn same_history(ours: HistoryId, theirs: &[u8]) -> bool {
    ours.0 == 0 || theirs.is_empty() || theirs == ours.0.to_be_bytes()
}

#[tonic::async_trait]
impl Service for Server {
    type FollowStream = ReceiverStream<Result<Frame, Status>>;

    async fn follow(&self, request: Request<FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let node = (self.node_of)(request.extensions()).ok_or_else(|| Status::unauthenticated("no certificate of a node"))?;
        if node == self.group.inner.node {
            return Err(Status::failed_precondition(format!("node {node} is here: two nodes have this id")));
        }
        if !same_history(self.group.history(), &request.get_ref().history) {
            return Err(Status::failed_precondition("this node belongs to another history"));
        }
        let (tx, rx) = mpsc::channel(QUEUE);
        let group = self.group.clone();
        let of = request.get_ref().relay_of;
        let readable = Readable::of(&request.get_ref().kinds);
        if of != 0 {
            self.tasks
                .spawn("observed-relay", TaskExitPolicy::Contain, move |cancel| async move {
                    let reason = relay::stream_state(&group, of, &readable, &tx, &cancel).await;
                    debug!(raft_node = node, of, reason, "the state of another node is not relayed");
                    let _ = tx.try_send(Err(Status::unavailable(reason)));
                });
            return Ok(Response::new(ReceiverStream::new(rx)));
        }
        self.tasks.spawn("observed-to-peer", TaskExitPolicy::Contain, move |cancel| {
            let span = info_span!("observed-to-peer", raft_node = node);
            async move {
                let reason = stream_state(&group, node, &readable, &tx, &cancel).await;
                info!(reason, "closing the stream of observed state");
                let _ = tx.try_send(Err(Status::unavailable(reason)));
            }
            .instrument(span)
        });
        Ok(Response::new(ReceiverStream::new(rx)))
    }

    async fn held_removals(&self, request: Request<HeldRequest>) -> Result<Response<HeldAnswer>, Status> {
        (self.node_of)(request.extensions()).ok_or_else(|| Status::unauthenticated("no certificate of a node"))?;
        answer_pending_deletions(&self.group, request.get_ref()).map(Response::new)
    }

    /// Forwards a query from another node to a zone. The REST API of the calling node has already checked the user's permission.
    async fn ask_zone(&self, request: Request<ZoneQuestion>) -> Result<Response<ZoneAnswer>, Status> {
        (self.node_of)(request.extensions()).ok_or_else(|| Status::unauthenticated("no certificate of a node"))?;
        match self.group.inner.questions.get() {
            Some(questions) => questions.answer(request.into_inner()).await.map(Response::new),
            None => Ok(Response::new(ZoneAnswer::default())),
        }
    }
}

/// Lists or confirms pending deletions for another node. The calling node's API has already checked the user's permission.
fn answer_pending_deletions(group: &ObservedStateReplicator, request: &HeldRequest) -> Result<HeldAnswer, Status> {
    let Some(pending) = group.inner.pending_deletions.get() else {
        return Ok(HeldAnswer::default());
    };
    let (views, confirmed) = pending.answer(request)?;
    let held = views.iter().filter_map(|view| serde_json::to_vec(view).ok().map(Bytes::from));
    Ok(HeldAnswer {
        held: held.collect(),
        confirmed,
    })
}

type Sender = mpsc::Sender<Result<Frame, Status>>;

/// A keep-alive frame with the state of this node.
fn alive(group: &ObservedStateReplicator) -> Frame {
    let status = Some(node_status::status_to(&(group.inner.about.status)()));
    wire::frame(Body::Alive(Alive { status }))
}

/// Streams the observed state to a peer, until the peer disconnects or this process stops. Returns why the stream ended.
async fn stream_state(
    group: &ObservedStateReplicator,
    node: u64,
    readable: &Readable,
    tx: &Sender,
    cancel: &CancellationToken,
) -> &'static str {
    let inner = &group.inner;
    let (mut views, mut claims) = (inner.observed.subscribe(), inner.claims.own());
    let mut follower = ReplicationCursor::new(node);
    let mut ticker = heartbeat::every(ALIVE, cancel);
    let hello = Hello {
        instance: inner.claims.node().to_string(),
        history: history_bytes(group.history()),
        timing: Some(node_status::timing_to(inner.about.timing)),
    };
    let mut frames = vec![wire::frame(Body::Hello(hello)), alive(group)];
    claims.mark_changed();
    loop {
        if claims.has_changed().unwrap_or(false) {
            frames.push(wire::claims(&claims.borrow_and_update()));
        }
        let view = views.borrow_and_update().clone();
        let updates = follower
            .updates(&view, Timestamp::now())
            .into_iter()
            .map(|update| readable.only(update));
        drop(view);
        for frame in frames.drain(..).chain(updates.flat_map(wire::frames)) {
            tokio::select! {
                biased;
                sent = tx.send(Ok(frame)) => if sent.is_err() { return "the peer is gone" },
                () = cancel.cancelled() => return send_final_updates(group, readable, tx, &mut follower).await,
            }
        }
        tokio::select! {
            biased;
            () = cancel.cancelled() => return send_final_updates(group, readable, tx, &mut follower).await,
            () = tx.closed() => return "the peer is gone",
            changed = views.changed() => if changed.is_err() { return "the tier is gone" },
            changed = claims.changed() => match changed {
                // Waiting on `changed()` cleared the change flag. Set the flag again, so that the next iteration sends the new claims.
                Ok(()) => claims.mark_changed(),
                Err(_) => return "the claims are gone",
            },
            tick = ticker.tick() => if tick { frames.push(alive(group)) },
        }
    }
}

/// Sends the last updates at shutdown, which show that this node's zone streams have ended.
async fn send_final_updates(
    group: &ObservedStateReplicator,
    readable: &Readable,
    tx: &Sender,
    follower: &mut ReplicationCursor,
) -> &'static str {
    let updates = follower.updates(&group.inner.observed.view(), Timestamp::now());
    let send = async {
        for frame in updates.into_iter().map(|update| readable.only(update)).flat_map(wire::frames) {
            if tx.send(Ok(frame)).await.is_err() {
                return;
            }
        }
    };
    let _ = within(FINAL_UPDATES_TIMEOUT, send).await;
    "the control plane is shutting down"
}
