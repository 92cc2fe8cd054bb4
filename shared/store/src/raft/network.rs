//! Sends openraft's requests to the other nodes. A failed call is always reported as an error, so a vote or acknowledgement counts only if
//! the node really gave it. A single-node group makes no calls.
//!
//! openraft waits before it retries after `openraft::errors::Unreachable`, and may retry at once after `NetworkError`.
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use serde::de::DeserializeOwned;

use super::{TypeConfig, entry_id, from_vote, log_id, to_vote};
use crate::codec::MemberAddress;
use crate::defects::{self, InjectedDefect};
use crate::log::WalEntry;
use crate::net::append_stream::AppendStream;
use crate::net::call::{CallError, Method};
use crate::net::wire::{AppendHead, Appended, Installed, SnapshotHead, Transfer, Transferred, VoteCall, Voted};
use crate::net::{PeerConnectionClass, RaftPeers, snapshot, wire};
use crate::snapshot::{RaftSnapshot, SnapshotFolder};

/// openraft's network factory. It creates a separate `Connection` for each member and each kind of traffic.
#[derive(Clone, Debug, Default)]
pub(crate) struct Factory {
    /// The other members, or `None` in a single-node group.
    pub(crate) peers: Option<RaftPeers>,
    pub(crate) snapshots: Option<Arc<SnapshotFolder>>,
}

impl Factory {
    fn client(&self, target: u64, peer: &MemberAddress, class: PeerConnectionClass) -> Connection {
        if let Some(peers) = &self.peers {
            peers.learn(target, &peer.address);
        }
        Connection {
            factory: self.clone(),
            target,
            class,
            stream: AppendStream::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, peer: &MemberAddress) -> Connection {
        self.client(target, peer, PeerConnectionClass::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, peer: &MemberAddress) -> Connection {
        self.client(target, peer, PeerConnectionClass::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, peer: &MemberAddress) -> Connection {
        self.client(target, peer, PeerConnectionClass::Snapshots)
    }
}

/// A connection to one member, for one kind of Raft traffic, such as heartbeats or log entries.
#[derive(Debug)]
pub(crate) struct Connection {
    factory: Factory,
    target: u64,
    class: PeerConnectionClass,
    /// The stream for appends. Only one append runs at a time.
    stream: AppendStream,
}

impl Connection {
    fn peers(&self) -> Result<&RaftPeers, Unreachable<TypeConfig>> {
        let none = || Unreachable::from_string(format!("no cluster is configured, so there is no way to node {}", self.target));
        self.factory.peers.as_ref().ok_or_else(none)
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout {
            action,
            id: self.factory.peers.as_ref().map(RaftPeers::node_id).unwrap_or_default(),
            target: self.target,
            timeout,
        }
    }

    fn failed(&self, action: RPCTypes, error: CallError) -> RPCError<TypeConfig> {
        match error {
            CallError::Unreachable(reason) => RPCError::Unreachable(Unreachable::from_string(reason)),
            CallError::Broken(reason) => RPCError::Network(NetworkError::from_string(reason)),
            CallError::Unimplemented => RPCError::Network(NetworkError::from_string(CallError::Unimplemented)),
            CallError::Timeout(limit) => RPCError::Timeout(self.timeout(action, limit)),
            // Report the member as unreachable, so that openraft backs off. A fast retry is useless until an operator corrects the
            // configuration.
            CallError::Refused(refusal) | CallError::InvalidResponse(refusal) => RPCError::Unreachable(Unreachable::from_string(refusal)),
        }
    }

    async fn ask<T: DeserializeOwned>(&self, method: Method, action: RPCTypes, payload: Bytes) -> Result<T, RPCError<TypeConfig>> {
        let peers = self.peers()?;
        let answer = peers
            .call(self.target, PeerConnectionClass::Control, method, payload, peers.shared.lease())
            .await;
        self.understood(action, answer)
    }

    fn understood<T: DeserializeOwned>(&self, action: RPCTypes, answer: Result<Bytes, CallError>) -> Result<T, RPCError<TypeConfig>> {
        let answer = answer.and_then(|bytes| wire::decode(&bytes).map_err(CallError::InvalidResponse));
        answer.map_err(|error| self.failed(action, error))
    }

    async fn ask_vote(&self, method: Method, request: VoteRequest<TypeConfig>) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let call = VoteCall {
            vote: from_vote(&request.vote),
            last: request.last_log_id.as_ref().map(entry_id),
            transfer: request.leadership_transfer_from.is_some(),
        };
        let answer: Voted = self.ask(method, RPCTypes::Vote, wire::encode(&call)).await?;
        Ok(VoteResponse::new(to_vote(answer.vote), answer.last.map(log_id), answer.granted))
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = RaftSnapshot;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let shared = self.peers()?.shared.clone();
        if let (Some(reason), false) = (shared.disks.closed_of(self.target), request.entries.is_empty()) {
            // Do not send the entries, because the member's disk cannot store them and the member would reject them. Its responses to
            // heartbeats will show when the disk works again.
            return Err(RPCError::Unreachable(Unreachable::from_string(format!(
                "its disk refuses writes: {reason}"
            ))));
        }
        let contact = shared.contact.now();
        let vote = from_vote(&request.vote);
        let committed = request.leader_commit.as_ref().map(entry_id);
        shared.tell_committed(committed);
        // Read the member's last acknowledged entry before the request is sent. The member must still have that entry when it responds.
        let acked = shared.acked.acked(self.target, vote);
        let head = AppendHead {
            vote,
            prev: request.prev_log_id.as_ref().map(entry_id),
            committed,
            quorum_age_ms: Some(u64::try_from(contact.age().as_millis()).unwrap_or(u64::MAX)),
        };
        let entries = wire::encode_entries(request.entries.iter().map(|entry| (entry.id(), entry.encode())));
        let payload = wire::encode_with(&head, &entries);
        let peers = self.peers()?.clone();
        let answer = peers.append(self.target, self.class, &mut self.stream, payload).await;
        let answer = self.understood(RPCTypes::AppendEntries, answer);
        let sent = request.entries.last().map(WalEntry::id).or(head.prev);
        if defects::on(InjectedDefect::StaleAppendAnswer) && matches!(answer, Err(RPCError::Timeout(_) | RPCError::Network(_))) {
            return Ok(Ok(sent.map(log_id)));
        }
        if answer.is_err() {
            shared.lost_sight(self.target, vote, committed).await;
        }
        let answer: Appended = answer?;
        let upto = match &answer {
            Appended::Success => sent,
            Appended::Partial { upto } => *upto,
            Appended::Conflict | Appended::HigherVote { .. } => None,
        };
        if let Some(upto) = upto {
            shared.acked(self.target, vote, upto, committed);
        }
        Ok(match answer {
            Appended::Success | Appended::Partial { .. } => Ok(upto.map(log_id)),
            // The follower has lost entries that it acknowledged. Do not report the conflict to openraft, which would panic or count the
            // lost entries as replicated.
            Appended::Conflict
                if let (Some(had), Some(prev)) = (acked, head.prev)
                    && prev <= had =>
            {
                let refusal = shared.found_short(self.target, had, prev);
                return Err(RPCError::Unreachable(Unreachable::from_string(refusal)));
            }
            Appended::Conflict => match request.prev_log_id {
                Some(log_id) => Err(AppendError::Conflict { log_id, hint: None }),
                None => return Err(RPCError::Network(NetworkError::from_string("a conflict before the first entry"))),
            },
            Appended::HigherVote { vote } => Err(AppendError::HigherVote(to_vote(vote))),
        })
    }

    async fn vote(&mut self, request: VoteRequest<TypeConfig>, _: RPCOption) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(Method::Vote, request).await
    }

    // This method must be overridden: openraft's default implementation grants every pre-vote, which would silently disable the pre-vote
    // check.
    async fn pre_vote(&mut self, request: VoteRequest<TypeConfig>, _: RPCOption) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(Method::PreVote, request).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, RaftSnapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let peers = self.peers()?;
        let last = snapshot.meta.last_log_id.as_ref().map(entry_id);
        let transfer = self
            .factory
            .snapshots
            .as_ref()
            .map(|all| Sending::begin(all, self.target, &snapshot.snapshot));
        let failed = |error: CallError| StreamingError::<TypeConfig>::from(self.failed(RPCTypes::InstallSnapshot, error));
        let sending = async {
            let unread = |error: std::io::Error| StreamingError::<TypeConfig>::Network(NetworkError::new(&error));
            let (file, size) = snapshot::open(&snapshot.snapshot).await.map_err(unread)?;
            let disk = snapshot.snapshot.disk.clone();
            let id = snapshot::id(&disk, &file, size).await.map_err(unread)?;
            let offset = snapshot::arrived(peers, self.target, &id, size).await.map_err(failed)?;
            let head = wire::encode(&SnapshotHead {
                vote: from_vote(&vote),
                size,
                id,
                offset,
            });
            tracing::info!(peer = self.target, bytes = size, from = offset, "sending a snapshot");
            let sent = snapshot::send(peers, self.target, head, disk, file, (offset, size), option.hard_ttl()).await;
            sent.map_err(failed)
        };
        let answer = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            answer = sending => answer?,
        };
        let answer: Installed = wire::decode(&answer).map_err(CallError::InvalidResponse).map_err(failed)?;
        if let Some(last) = &last
            && answer.vote == from_vote(&vote)
        {
            if let Some(transfer) = transfer {
                transfer.arrived();
            }
            peers.shared.acked(self.target, answer.vote, *last, Some(*last));
        }
        Ok(SnapshotResponse::new(to_vote(answer.vote)))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let call = Transfer {
            from: from_vote(request.from_leader()),
            to: *request.to_node_id(),
            last: request.last_log_id().map(entry_id),
        };
        let payload = wire::encode(&call);
        let answer = self.ask(Method::TransferLeader, RPCTypes::TransferLeader, payload);
        Ok(match answer.await? {
            Transferred::Accepted => Ok(()),
            Transferred::VoteChanged { expected, actual } => Err(TransferLeaderError::VoteChanged {
                expected: to_vote(expected),
                actual: to_vote(actual),
            }),
            Transferred::NotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(log_id),
                actual: actual.map(log_id),
            }),
        })
    }
}

/// A guard that keeps a snapshot file from being deleted while it is being sent.
struct Sending {
    snapshots: Arc<SnapshotFolder>,
    target: u64,
    arrived: bool,
}

impl Sending {
    fn begin(snapshots: &Arc<SnapshotFolder>, target: u64, snapshot: &RaftSnapshot) -> Self {
        snapshots.begin_sending(target, snapshot);
        Self {
            snapshots: snapshots.clone(),
            target,
            arrived: false,
        }
    }

    fn arrived(mut self) {
        self.arrived = true;
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.snapshots.end_sending(self.target, self.arrived);
    }
}
