//! Serves one connection of HTTP/1.1, HTTP/2 or gRPC.
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures::{FutureExt, StreamExt, stream};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, Response, Version};
use http_body_util::{BodyExt, Either, Empty};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tonic::Code;

use super::instance::{Ending, Instance};
use super::wire::{self, HttpBody, PayloadCounter};
use super::{HttpBodyProfile, ReceivedRequest, ServerFault, WorkloadProtocol};

/// An HTTP response whose body may be [`Empty`]. A gRPC response that has its status in the headers needs the END_STREAM flag on the HTTP/2
/// HEADERS frame. Hyper sets that flag only if the body is empty.
type Answer = Response<Either<Empty<Bytes>, HttpBody>>;

/// Answers requests until the peer leaves or a fault ends the connection.
pub(super) async fn serve(instance: Arc<Instance>, stream: TcpStream, peer: SocketAddr) -> Ending {
    let (end, mut ended) = mpsc::channel(1);
    let service = service_fn(|request| answer(instance.clone(), request, peer, end.clone()).boxed());
    let builder = auto::Builder::new(TokioExecutor::new());
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let mut draining = instance.is_draining.subscribe();
    tokio::select! {
        _ = &mut connection => Ending::Close,
        () = draining.wait_for(|is_draining| *is_draining).map(drop) => {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
            Ending::Close
        }
        Some(ending) = ended.recv() => {
            // Poll once more, so that Hyper writes the queued part of a truncated answer.
            let _ = connection.now_or_never();
            ending
        }
    }
}

async fn answer(
    instance: Arc<Instance>,
    request: http::Request<Incoming>,
    peer: SocketAddr,
    end: mpsc::Sender<Ending>,
) -> io::Result<Answer> {
    let (head, mut upload) = request.into_parts();
    let content_type = head.headers.get(CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|value| value.as_bytes().starts_with(wire::GRPC_CONTENT_TYPE.as_bytes()));
    let protocol = match head.version {
        Version::HTTP_2 if is_grpc => WorkloadProtocol::Grpc,
        Version::HTTP_2 => WorkloadProtocol::Http2,
        _ => WorkloadProtocol::Http1,
    };
    let download = match head.headers.get(wire::DOWNLOAD) {
        Some(value) => value.to_str().ok().and_then(wire::decode_body),
        None => Some(HttpBodyProfile::bytes(0)),
    };
    let fault = instance.fault_at(head.uri.path());
    let progress = instance.record(ReceivedRequest {
        method: Some(head.method),
        path: head.uri.path_and_query().map(ToString::to_string),
        headers: head.headers,
        ..ReceivedRequest::new(protocol, peer)
    });
    let mut counter = PayloadCounter::new(is_grpc);
    while let Some(frame) = upload.frame().await {
        if let Some(data) = frame.map_err(io::Error::other)?.data_ref() {
            progress(counter.count(data));
        }
    }

    let response = Response::builder().header(wire::INSTANCE, instance.name.as_str());
    let response = response.header(wire::PATH, head.uri.path());
    let empty = || Either::Left(Empty::new());
    let Some(download) = download else {
        return response.status(400).body(empty()).map_err(io::Error::other);
    };
    let with_body = |response: http::response::Builder, body: HttpBody| {
        let response = if is_grpc {
            response.header(CONTENT_TYPE, wire::GRPC_CONTENT_TYPE)
        } else {
            response.header(CONTENT_LENGTH, download.size())
        };
        response.body(Either::Right(body))
    };
    let response = match instance.work(protocol, fault).await {
        None | Some(ServerFault::Delay(_)) => with_body(response, whole_body(download, is_grpc, Code::Ok)),
        Some(ServerFault::GrpcStatusInTrailers(code)) => with_body(response, whole_body(download, is_grpc, code)),
        Some(ServerFault::CutBody) => {
            let rest = stream::once(end_connection(end, Ending::Close));
            with_body(
                response,
                wire::http_body(wire::first_half(download, is_grpc).chain(rest).map(Frame::data)),
            )
        }
        Some(ServerFault::Status(status)) => response.status(status).body(empty()),
        Some(ServerFault::GrpcStatus(code)) => response
            .header(CONTENT_TYPE, wire::GRPC_CONTENT_TYPE)
            .header(wire::GRPC_STATUS, i32::from(code))
            .body(empty()),
        Some(ServerFault::Hang) => pending().await,
        Some(ServerFault::Reset) => end_connection(end, Ending::Reset).await,
        Some(ServerFault::Close) => end_connection(end, Ending::Close).await,
    };
    response.map_err(io::Error::other)
}

fn whole_body(download: HttpBodyProfile, is_grpc: bool, code: Code) -> HttpBody {
    let trailers = is_grpc.then(|| {
        let mut trailers = HeaderMap::new();
        trailers.insert(wire::GRPC_STATUS, i32::from(code).into());
        Frame::trailers(trailers)
    });
    wire::http_body(wire::chunks(download, is_grpc).map(Frame::data).chain(stream::iter(trailers)))
}

/// Asks [`serve`] to end the connection, and never returns.
async fn end_connection<T>(end: mpsc::Sender<Ending>, ending: Ending) -> T {
    // If the channel is full, another request has already asked to end the connection.
    let _ = end.try_send(ending);
    pending().await
}
