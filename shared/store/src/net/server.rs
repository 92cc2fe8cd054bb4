//! Handles the calls of other nodes. Before a call's content is read, these are checked in order: certificate, membership, target node id,
//! history id and data folder. A node that has not been admitted to the group responds only to `Hello` calls, so it neither votes nor
//! acknowledges anything.
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming, async_trait};
use ursa_proto::peer::raft_server::Raft as RaftService;
use ursa_proto::peer::{Answer, Call, Chunk};
use ursa_runtime::CancellationToken;
use ursa_runtime::lease::Deadline;
use uuid::Uuid;

use super::peers::{levels_of, malformed, sixteen};
use super::receiving::Receiving;
use super::wire::{
    self, BarrierCall, Hello, HelloAnswer, IfCurrent, IfCurrentHead, ProposeHead, Proposed, SnapshotAsk, SnapshotHave, SnapshotHead,
};
use super::{AuthenticatedPeer, PeerCallRejection, RaftPeers};
use crate::codec::RaftProposal;
use crate::level::FeatureLevelRange;
use crate::raft::answers;
use crate::store::members::{MemberCall, Newcomer};
use crate::store::{Inner, Store};

/// Maximum time to process a call from another node.
const LONGEST: Duration = Duration::from_secs(60);
/// Maximum time for which the server holds a request to join the group, while the joining node is not admitted yet. The joining node then
/// sends the request again.
const JOINING: Duration = Duration::from_secs(8);

/// The gRPC service that handles the calls of other Raft nodes.
#[derive(Clone)]
pub(crate) struct Service {
    peers: RaftPeers,
    /// A weak reference, so that the service does not keep the store open.
    store: Weak<Inner>,
    receiving: Receiving,
    /// Cancelled when the listener ends.
    ending: CancellationToken,
}

/// The conditions that the caller and this node must meet before a call is handled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Needs {
    Nothing,
    AdmittedMember,
    /// This node must have been admitted to the group. The caller need not be a member, because it presents a join token.
    AdmittedOnly,
}

impl Service {
    pub(crate) fn new(peers: RaftPeers, store: Weak<Inner>, ending: CancellationToken) -> Self {
        Self {
            peers,
            store,
            receiving: Receiving::default(),
            ending,
        }
    }

    /// Checks a call. Any new identity of its sender is stored durably before this returns.
    async fn check(&self, certified: Option<AuthenticatedPeer>, call: &Call, needs: Needs) -> Result<Store, PeerCallRejection> {
        let shared = &self.peers.shared;
        let sender = call.from.as_ref().ok_or_else(|| malformed("a call without a sender"))?;
        // This error should not occur, because the listener's middleware has already rejected calls without a certificate.
        let is = certified.ok_or_else(|| malformed("a call without a certificate"))?.id;
        if is != sender.node {
            return Err(PeerCallRejection::OtherCertificate { says: sender.node, is });
        }
        if needs != Needs::AdmittedOnly {
            shared.roster.check(is)?;
        }
        if call.to != shared.node {
            return Err(PeerCallRejection::OtherNode {
                asked: call.to,
                is: shared.node,
            });
        }
        if sender.node == shared.node {
            return Err(PeerCallRejection::Doubled { node: shared.node });
        }
        if needs != Needs::AdmittedOnly {
            shared.check_sender(sender).await?;
        }
        shared.check_known_as(call).await?;
        if needs != Needs::Nothing && !shared.admitted.load(Ordering::Acquire) {
            return Err(PeerCallRejection::NotReady { node: shared.node });
        }
        let stopped = PeerCallRejection::Stopped { node: shared.node };
        let store = self.store.upgrade().map(Store::from).ok_or_else(|| stopped.clone())?;
        if store.why_stopped().is_some() {
            return Err(stopped);
        }
        Ok(store)
    }

    async fn serve<W, F>(&self, request: Request<Call>, needs: Needs, work: W) -> Result<Response<Answer>, Status>
    where
        W: FnOnce(Store, Bytes) -> F + Send,
        F: Future<Output = Result<Bytes, PeerCallRejection>> + Send,
    {
        let certified = request.extensions().get::<AuthenticatedPeer>().copied();
        Ok(Response::new(self.answer(certified, request.into_inner(), needs, work).await))
    }

    async fn answer<W, F>(&self, certified: Option<AuthenticatedPeer>, call: Call, needs: Needs, work: W) -> Answer
    where
        W: FnOnce(Store, Bytes) -> F + Send,
        F: Future<Output = Result<Bytes, PeerCallRejection>> + Send,
    {
        let result = match self.check(certified, &call, needs).await {
            Ok(store) => work(store, call.payload).await,
            Err(refusal) => Err(refusal),
        };
        if let Err(refusal) = &result {
            tracing::debug!(%refusal, "a call was refused");
        }
        let to = certified.map(|node| node.id).unwrap_or_default();
        self.peers.shared.answer(to, result)
    }

    async fn take_entries(&self, certified: Option<AuthenticatedPeer>, call: Call) -> Answer {
        let peers = self.peers.clone();
        self.receiving.forget();
        self.answer(certified, call, Needs::AdmittedMember, |store, payload| async move {
            let closed = peers.shared.disks.closed();
            answers::append(&store, &peers.shared, closed, &payload).await
        })
        .await
    }

    async fn install(&self, request: Request<Streaming<Chunk>>) -> Result<Bytes, PeerCallRejection> {
        let certified = request.extensions().get::<AuthenticatedPeer>().copied();
        let mut chunks = request.into_inner();
        let first = chunks.message().await.map_err(|status| malformed(status.message()))?;
        let first = first.ok_or_else(|| malformed("an empty snapshot stream"))?;
        let head = first.head.ok_or_else(|| malformed("a snapshot without a head"))?;
        let store = self.check(certified, &head, Needs::AdmittedMember).await?;
        if let Some(reason) = self.peers.shared.disks.own() {
            let node = self.peers.shared.node;
            return Err(PeerCallRejection::DiskRefuses { node, reason });
        }
        let head: SnapshotHead = wire::decode(&head.payload)?;
        let inner = store.inner();
        let received = self
            .receiving
            .receive(&inner.disk, &inner.snapshots, &head, first.data, &mut chunks)
            .await?;
        answers::install(&inner.raft, head.vote, received).await
    }
}

#[async_trait]
impl RaftService for Service {
    type AppendsStream = BoxStream<'static, Result<Answer, Status>>;

    async fn append(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        let certified = request.extensions().get::<AuthenticatedPeer>().copied();
        Ok(Response::new(self.take_entries(certified, request.into_inner()).await))
    }

    async fn appends(&self, request: Request<Streaming<Call>>) -> Result<Response<Self::AppendsStream>, Status> {
        let certified = request.extensions().get::<AuthenticatedPeer>().copied();
        let begin = (self.clone(), request.into_inner());
        let answers = futures::stream::try_unfold(begin, move |(service, mut calls)| async move {
            let call = tokio::select! {
                biased;
                // End the stream at shutdown. Otherwise the listener would wait for it.
                () = service.ending.cancelled() => None,
                call = calls.message() => call?,
            };
            let Some(call) = call else { return Ok(None) };
            let answer = service.take_entries(certified, call).await;
            Ok(Some((answer, (service, calls))))
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn vote(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        self.serve(request, Needs::AdmittedMember, |store, payload| async move {
            answers::vote(&store.inner().raft, &payload, false).await
        })
        .await
    }

    async fn pre_vote(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        self.serve(request, Needs::AdmittedMember, |store, payload| async move {
            answers::vote(&store.inner().raft, &payload, true).await
        })
        .await
    }

    async fn transfer_leader(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        self.serve(request, Needs::AdmittedMember, |store, payload| async move {
            answers::transfer(&store.inner().raft, &payload).await
        })
        .await
    }

    async fn propose(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        self.serve(request, Needs::AdmittedMember, |store, payload| async move {
            let (head, encoded) = wire::decode_with::<ProposeHead>(&payload)?;
            let answer = match RaftProposal::decode(encoded) {
                Ok(proposal) => {
                    let wait = Duration::from_millis(head.wait_ms).min(LONGEST);
                    store.submit_for(proposal, Deadline::after(wait), head.relay).await
                }
                Err(reason) => Proposed::Invalid { reason },
            };
            Ok(wire::encode(&answer))
        })
        .await
    }

    async fn propose_if_current(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        self.serve(request, Needs::AdmittedMember, |store, payload| async move {
            let (head, encoded) = wire::decode_with::<IfCurrentHead>(&payload)?;
            let deadline = Deadline::after(Duration::from_millis(head.wait_ms).min(LONGEST));
            let answer = match RaftProposal::decode(encoded) {
                Ok(proposal) => store.submit_if_current(proposal, head.only_at, deadline).await,
                Err(reason) => IfCurrent::Proposed(Proposed::Invalid { reason }),
            };
            Ok(wire::encode(&answer))
        })
        .await
    }

    async fn barrier(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        self.serve(request, Needs::AdmittedMember, |store, payload| async move {
            let call: BarrierCall = wire::decode(&payload)?;
            let wait = Duration::from_millis(call.wait_ms).min(LONGEST);
            Ok(wire::encode(&store.barrier_for(Deadline::after(wait), call.relay).await))
        })
        .await
    }

    async fn hello(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        let admitted = self.peers.shared.admitted.load(Ordering::Acquire);
        let node = self.peers.shared.node;
        self.serve(request, Needs::Nothing, |store, payload| async move {
            let founded = store.is_founded();
            let ours = store.founders();
            if let (false, Some(ours), false) = (founded, &ours, payload.is_empty()) {
                wire::decode::<Hello>(&payload)?.agrees(node, ours)?;
            }
            let members = store.group_members();
            let confirmed = store.peers().map(|peers| peers.shared.acked.all()).unwrap_or_default();
            Ok(wire::encode(&HelloAnswer {
                admitted,
                founded,
                members,
                confirmed,
            }))
        })
        .await
    }

    async fn members(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        let call = request.get_ref();
        let joins = matches!(wire::decode(&call.payload), Ok(MemberCall::Join { .. }));
        let node = call.from.as_ref().map(|sender| sender.node).unwrap_or_default();
        let folder = call.from.as_ref().map(|sender| sixteen(&sender.folder));
        let levels = call.from.as_ref().map_or(FeatureLevelRange::UNANNOUNCED, levels_of);
        let needs = if joins { Needs::AdmittedOnly } else { Needs::AdmittedMember };
        self.serve(request, needs, |store, payload| async move {
            let answer = match wire::decode(&payload)? {
                MemberCall::Change { wanted, wait_ms } => {
                    let wait = Duration::from_millis(wait_ms).min(LONGEST);
                    store.carry_out(&wanted, Deadline::after(wait)).await
                }
                MemberCall::Join { token } => {
                    let folder = folder.ok_or_else(|| malformed("a call without a sender"))??;
                    let newcomer = Newcomer {
                        node,
                        folder: Uuid::from_bytes(folder),
                        levels,
                    };
                    store.let_in(newcomer, &token, Deadline::after(JOINING)).await
                }
            };
            Ok(wire::encode(&answer))
        })
        .await
    }

    async fn snapshot_at(&self, request: Request<Call>) -> Result<Response<Answer>, Status> {
        let receiving = self.receiving.clone();
        self.serve(request, Needs::AdmittedMember, |store, payload| async move {
            let ask: SnapshotAsk = wire::decode(&payload)?;
            let offset = receiving.has(&*store.inner().disk, &ask.id, ask.size).await?;
            Ok(wire::encode(&SnapshotHave { offset }))
        })
        .await
    }

    async fn snapshot(&self, request: Request<Streaming<Chunk>>) -> Result<Response<Answer>, Status> {
        let to = request
            .extensions()
            .get::<AuthenticatedPeer>()
            .map(|node| node.id)
            .unwrap_or_default();
        let result = self.install(request).await;
        if let Err(refusal) = &result {
            tracing::warn!(%refusal, "a snapshot was refused");
        }
        Ok(Response::new(self.peers.shared.answer(to, result)))
    }
}
