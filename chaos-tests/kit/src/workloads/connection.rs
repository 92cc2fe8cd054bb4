//! A caller's connection, and one call on it.
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::StreamExt;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, TE};
use http::{HeaderMap, Method, Response};
use http_body_util::{BodyExt, Either, Empty};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Code;

use super::wire::{self, HttpBody, PayloadCounter, TcpEnd};
use super::{CallFailure, CallSpec, ObservedCall, WorkloadProtocol};

const GRPC_PATH: &str = "/ursa.test.Workload/Call";
/// Maximum value of the header `grpc-timeout`, which has at most eight digits.
const MAX_GRPC_TIMEOUT: u128 = 99_999_999;

type Upload = Either<Empty<Bytes>, HttpBody>;

/// An open connection. Dropping it closes it.
pub(super) enum Connection {
    Http1 {
        sender: http1::SendRequest<Upload>,
        _driver: JoinSet<hyper::Result<()>>,
    },
    Http2 {
        sender: http2::SendRequest<Upload>,
        driver: Arc<JoinSet<hyper::Result<()>>>,
    },
    Tcp(TcpEnd),
}

impl Connection {
    pub(super) async fn open(protocol: WorkloadProtocol, address: SocketAddr) -> Result<Self, CallFailure> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut driver = JoinSet::new();
        match protocol {
            WorkloadProtocol::Http1 => {
                let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
                driver.spawn(connection);
                Ok(Self::Http1 { sender, _driver: driver })
            }
            WorkloadProtocol::Http2 | WorkloadProtocol::Grpc => {
                let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
                driver.spawn(connection);
                let driver = Arc::new(driver);
                Ok(Self::Http2 { sender, driver })
            }
            WorkloadProtocol::Tcp => Ok(Self::Tcp(TcpEnd::new(stream))),
            WorkloadProtocol::TcpServerFirst => {
                let mut end = TcpEnd::new(stream);
                match end.read_line().await? {
                    greeting if greeting == wire::GREETING => Ok(Self::Tcp(end)),
                    other => Err(CallFailure::Other(format!("unexpected greeting {other:?}"))),
                }
            }
        }
    }

    /// Returns a second handle if the connection can carry several calls at once.
    pub(super) fn share(&self) -> Option<Self> {
        match self {
            Self::Http2 { sender, driver } => Some(Self::Http2 {
                sender: sender.clone(),
                driver: driver.clone(),
            }),
            Self::Http1 { .. } | Self::Tcp(_) => None,
        }
    }

    /// Returns false if the peer is known to have closed the connection.
    pub(super) fn is_open(&self) -> bool {
        match self {
            Self::Http1 { sender, .. } => !sender.is_closed(),
            Self::Http2 { sender, .. } => !sender.is_closed(),
            Self::Tcp(end) => end.is_idle(),
        }
    }

    /// Waits until the connection can take a request. Returns false if it closes first.
    pub(super) async fn ready(&mut self) -> bool {
        match self {
            Self::Http1 { sender, .. } => sender.ready().await.is_ok(),
            Self::Http2 { .. } | Self::Tcp(_) => self.is_open(),
        }
    }

    /// Makes the call. Each part of the response is written to `outcome` as it arrives, so that the received parts are kept if the call
    /// times out.
    pub(super) async fn call(
        &mut self,
        protocol: WorkloadProtocol,
        address: SocketAddr,
        call: &CallSpec,
        outcome: &mut ObservedCall,
    ) -> Result<(), CallFailure> {
        let is_grpc = protocol == WorkloadProtocol::Grpc;
        let response = match self {
            Self::Http1 { sender, .. } => sender.send_request(build_request(protocol, address, call)).await?,
            Self::Http2 { sender, .. } => match sender.try_send_request(build_request(protocol, address, call)).await {
                Ok(response) => response,
                Err(failed) if failed.message().is_some() || is_after_goaway(failed.error()) => return Err(CallFailure::Unprocessed),
                Err(failed) => return Err(failed.into_error().into()),
            },
            Self::Tcp(end) => {
                end.write_line(&format!("{} {}", call.upload.size(), wire::encode_body(call.download)))
                    .await?;
                end.write_body(wire::chunks(call.upload, false)).await?;
                outcome.instance = Some(end.read_line().await?);
                stall(call).await;
                let read = end.read_body(call.download.size(), |bytes| outcome.bytes += bytes).await;
                return read.map_err(|_| CallFailure::Incomplete);
            }
        };
        stall(call).await;
        read_response(response, is_grpc, outcome)
            .await
            .map_err(|_| CallFailure::Incomplete)?;
        let lacks_something = outcome.bytes != call.download.size() || (is_grpc && outcome.grpc_status.is_none());
        if outcome.is_ok() && lacks_something {
            return Err(CallFailure::Incomplete);
        }
        Ok(())
    }
}

/// Whether the request came after the last one that the peer's graceful GOAWAY accepts.
fn is_after_goaway(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
    cause.is_some_and(|cause| cause.is_go_away() && cause.is_remote() && cause.reason() == Some(h2::Reason::NO_ERROR))
}

async fn stall(call: &CallSpec) {
    if call.is_stalled {
        std::future::pending().await
    }
}

fn build_request(protocol: WorkloadProtocol, address: SocketAddr, call: &CallSpec) -> http::Request<Upload> {
    let is_grpc = protocol == WorkloadProtocol::Grpc;
    let mut headers = call.headers.clone();
    let authority = match headers.remove(HOST) {
        Some(host) => String::from_utf8_lossy(host.as_bytes()).into_owned(),
        None => address.to_string(),
    };
    let path = call.path.as_deref().unwrap_or(if is_grpc { GRPC_PATH } else { "/" });
    let mut request = http::Request::builder().method(call.method.clone());
    for (name, value) in &headers {
        request = request.header(name, value);
    }
    request = request.header(wire::DOWNLOAD, wire::encode_body(call.download));
    request = match protocol {
        WorkloadProtocol::Http1 => request.uri(path).header(HOST, authority),
        _ => request.uri(format!("http://{authority}{path}")),
    };
    let upload = || Either::Right(wire::http_body(wire::chunks(call.upload, is_grpc).map(Frame::data)));
    let request = if is_grpc {
        request
            .method(Method::POST)
            .header(CONTENT_TYPE, wire::GRPC_CONTENT_TYPE)
            .header(TE, "trailers")
            .header("grpc-timeout", format!("{}m", call.deadline.as_millis().min(MAX_GRPC_TIMEOUT)))
            .body(upload())
    } else if call.method == Method::POST {
        request.header(CONTENT_LENGTH, call.upload.size()).body(upload())
    } else {
        request.body(Either::Left(Empty::new()))
    };
    request.expect("the call's path and host are valid")
}

async fn read_response(response: Response<Incoming>, is_grpc: bool, outcome: &mut ObservedCall) -> hyper::Result<()> {
    let grpc_status = |headers: &HeaderMap| headers.get(wire::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()));
    let (head, mut body) = response.into_parts();
    let header = |name| Some(String::from_utf8_lossy(head.headers.get(name)?.as_bytes()).into_owned());
    (outcome.instance, outcome.path) = (header(wire::INSTANCE), header(wire::PATH));
    outcome.status = Some(head.status.as_u16());
    outcome.grpc_status = grpc_status(&head.headers);
    let mut counter = PayloadCounter::new(is_grpc);
    while let Some(frame) = body.frame().await {
        let frame = frame?;
        outcome.bytes += frame.data_ref().map_or(0, |data| counter.count(data));
        outcome.grpc_status = frame.trailers_ref().and_then(grpc_status).or(outcome.grpc_status);
    }
    Ok(())
}

impl From<io::Error> for CallFailure {
    fn from(error: io::Error) -> Self {
        classify(&error)
    }
}

impl From<hyper::Error> for CallFailure {
    fn from(error: hyper::Error) -> Self {
        if error.is_parse() || error.is_user() {
            return Self::Other(error.to_string());
        }
        let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
        causes
            .find_map(|cause| cause.downcast_ref::<io::Error>())
            .map_or(Self::Closed, classify)
    }
}

fn classify(error: &io::Error) -> CallFailure {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => CallFailure::Refused,
        io::ErrorKind::ConnectionReset => CallFailure::Reset,
        io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe => CallFailure::Closed,
        _ => CallFailure::Other(error.to_string()),
    }
}
