//! Replaces TCP, TLS and HTTP/2 between nodes in a simulation. Everything above the connection stays real on both sides: the encoded
//! messages, the checks of the caller, refusals and deadlines.
use std::fmt::Debug;

use axum::Router;
use axum::body::Body;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use prost::Message;
use tonic::server::NamedService;
use tonic::{Code, Response, Status};
use tower::ServiceExt;
use ursa_proto::peer::Answer;
use ursa_proto::peer::raft_server::RaftServer;
use ursa_runtime::CancellationToken;

use super::AuthenticatedPeer;
use super::call::Method;
use super::server::Service;
use crate::Store;

/// Length of the prefix of each gRPC message: a compression flag and the length.
const FRAME: usize = 5;
/// Maximum size of a response, in bytes.
const LONGEST: usize = 64 << 20;

/// Why a call got no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransportError {
    /// The call did not reach the other node.
    Unreachable(String),
    /// The connection broke. The call may have had its effect.
    Broken(String),
}

/// Sends the calls of one node to the others.
pub trait PeerTransport: Debug + Send + Sync + 'static {
    /// Sends one call with its messages, in order. If the future is dropped, the caller has given up.
    fn send(&self, to: u64, method: &'static str, messages: Vec<Bytes>) -> BoxFuture<'_, Result<Bytes, TransportError>>;
}

/// The receiving end: answers calls that were sent through a [`PeerTransport`]. It does not keep the store open.
#[derive(Clone, Debug)]
pub struct PeerListener {
    routes: Router,
}

impl Method {
    fn name(self) -> &'static str {
        match self {
            Self::Append => "Append",
            Self::Vote => "Vote",
            Self::PreVote => "PreVote",
            Self::TransferLeader => "TransferLeader",
            Self::Propose => "Propose",
            Self::ProposeIfCurrent => "ProposeIfCurrent",
            Self::Barrier => "Barrier",
            Self::Hello => "Hello",
            Self::Members => "Members",
            Self::SnapshotAt => "SnapshotAt",
        }
    }
}

pub(super) async fn ask(transport: &dyn PeerTransport, to: u64, method: Method, call: &impl Message) -> Result<Response<Answer>, Status> {
    answer(transport.send(to, method.name(), vec![call.encode_to_vec().into()]).await)
}

/// Like [`ask`], for a call with many messages. All of them are sent at once.
pub(super) async fn stream<M: Message>(
    transport: &dyn PeerTransport,
    to: u64,
    messages: impl Stream<Item = M>,
) -> Result<Response<Answer>, Status> {
    let messages = messages.map(|message| Bytes::from(message.encode_to_vec())).collect().await;
    answer(transport.send(to, "Snapshot", messages).await)
}

fn answer(carried: Result<Bytes, TransportError>) -> Result<Response<Answer>, Status> {
    let bytes = carried.map_err(|lost| match lost {
        TransportError::Unreachable(reason) => Status::unavailable(reason),
        TransportError::Broken(reason) => Status::unknown(reason),
    })?;
    let answer = Answer::decode(bytes).map_err(|error| Status::new(Code::Internal, error.to_string()))?;
    Ok(Response::new(answer))
}

impl Store {
    /// Returns a `PeerListener` with which a simulation passes calls of other nodes to this store, without a network.
    pub fn listener(&self) -> PeerListener {
        PeerListener {
            routes: self.peer_routes(&CancellationToken::new()),
        }
    }
}

impl PeerListener {
    /// Answers a call of node `from`, as if its certificate had been checked.
    ///
    /// # Errors
    /// The gRPC status if there is no answer.
    pub async fn answer(&self, from: u64, method: &str, messages: &[Bytes]) -> Result<Bytes, TransportError> {
        let mut body = BytesMut::new();
        for message in messages {
            body.put_u8(0);
            body.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
            body.put_slice(message);
        }
        let broken = |error: &dyn std::fmt::Display| TransportError::Broken(error.to_string());
        let request = http::Request::post(format!("/{}/{method}", RaftServer::<Service>::NAME))
            .header(http::header::CONTENT_TYPE, "application/grpc")
            .header(http::header::TE, "trailers")
            .extension(AuthenticatedPeer { id: from })
            .body(Body::from(body.freeze()))
            .map_err(|error| broken(&error))?;
        let response = self.routes.clone().oneshot(request).await.map_err(|error| broken(&error))?;
        let status = format!("{:?}", response.headers().get("grpc-status"));
        let body = axum::body::to_bytes(response.into_body(), LONGEST).await;
        let mut body = body.map_err(|error| broken(&error))?;
        if body.len() < FRAME {
            return Err(TransportError::Broken(format!("no answer, status {status}")));
        }
        body.advance(FRAME);
        Ok(body)
    }
}
