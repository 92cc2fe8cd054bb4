//! A gRPC server for delta ADS that needs less memory per stream than a generated one. tonic keeps a buffer as large as a stream's largest message in
//! each direction, and the first messages contain everything. This server frees a request's buffer after reading it, and encodes a response while it
//! sends it.

use std::{convert::Infallible, future, mem, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;
use tonic::{
    Code, Request, Status,
    body::Body,
    codegen::{Context, Poll, Service, http},
    server::NamedService,
};
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};

/// Largest request in bytes: the node's metadata, and the names that it subscribes to.
const MAX_REQUEST: usize = 4 * 1024 * 1024;

/// Length of the gRPC prefix before each message, in bytes.
const PREFIX: usize = 5;

/// Size of each piece of a response except the last: one HTTP/2 frame.
const PIECE: usize = 16 * 1024;

/// The characters that gRPC requires to be escaped in a status message. tonic also escapes spaces and quotes, which Envoy would log unchanged.
/// <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md#responses>
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

const DELTA: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";

/// The handler of delta ADS streams.
pub trait DeltaAds: Send + Sync + 'static {
    type Response: Response;
    type Responses: Stream<Item = Result<Self::Response, Status>> + Send + 'static;

    /// Begins to answer a stream.
    fn serve(&self, request: Request<Requests>) -> Result<Self::Responses, Status>;
}

/// A response that is assembled only when it is sent. A change for all proxies causes thousands of responses with thousands of resources each.
pub trait Response: Send + 'static {
    /// Returns the response without its resources.
    fn head(&self) -> &DeltaDiscoveryResponse;

    /// Returns the resource at index `at`, encoded as a response that contains only this resource.
    /// Returns `None` past the end. Repeated calls return the same bytes.
    fn resource(&self, at: usize) -> Option<&[u8]>;
}

/// Responses are boxed in the stream's channel to save memory, because a channel allocates room for 32 messages at once.
impl<R: Response> Response for Box<R> {
    fn head(&self) -> &DeltaDiscoveryResponse {
        R::head(self)
    }

    fn resource(&self, at: usize) -> Option<&[u8]> {
        R::resource(self, at)
    }
}

/// The requests of one stream.
#[derive(Debug)]
pub struct Requests {
    body: Body,
    /// Bytes that were received and not parsed yet.
    received: BytesMut,
}

impl Requests {
    /// Returns the next request, or `None` when the client has ended the stream. Cancel-safe.
    pub async fn message(&mut self) -> Result<Option<DeltaDiscoveryRequest>, Status> {
        loop {
            if let Some(request) = self.take()? {
                return Ok(Some(request));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.received.extend_from_slice(&data);
                    }
                }
                Some(Err(status)) if status.code() == Code::Cancelled => return Ok(None),
                Some(Err(status)) => return Err(status),
                None if self.received.is_empty() => return Ok(None),
                None => return Err(Status::internal("the stream ended in the middle of a request")),
            }
        }
    }

    /// Decodes the next request if it has arrived completely.
    fn take(&mut self) -> Result<Option<DeltaDiscoveryRequest>, Status> {
        let Some((&[compressed, a, b, c, d], rest)) = self.received.split_first_chunk::<PREFIX>() else {
            return Ok(None);
        };
        if compressed != 0 {
            return Err(Status::unimplemented("compressed requests are not read here"));
        }
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if length > MAX_REQUEST {
            return Err(Status::out_of_range(format!(
                "a request of {length} bytes: at most {MAX_REQUEST} are read"
            )));
        }
        let Some(message) = rest.get(..length) else { return Ok(None) };
        let request = DeltaDiscoveryRequest::decode(message).map_err(|e| Status::internal(e.to_string()))?;
        self.received.advance(PREFIX + length);
        if self.received.is_empty() {
            self.received = BytesMut::new();
        }
        Ok(Some(request))
    }
}

/// The gRPC service that serves a [`DeltaAds`] handler.
#[derive(Debug)]
pub struct Server<T>(Arc<T>);

impl<T> Server<T> {
    pub fn new(service: T) -> Self {
        Self(Arc::new(service))
    }
}

impl<T> Clone for Server<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> NamedService for Server<T> {
    const NAME: &'static str = "envoy.service.discovery.v3.AggregatedDiscoveryService";
}

impl<T: DeltaAds> Service<http::Request<Body>> for Server<T> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = future::Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != DELTA {
            return future::ready(Ok(refusal(&Status::unimplemented("only delta ADS is served here"))));
        }
        let requests = request.map(|body| Requests {
            body,
            received: BytesMut::new(),
        });
        future::ready(Ok(match self.0.serve(Request::from_http(requests)) {
            Ok(responses) => {
                let mut response = http::Response::new(Body::new(StreamBody::new(frames(Box::pin(responses)))));
                let content_type = http::HeaderValue::from_static("application/grpc");
                response.headers_mut().insert(http::header::CONTENT_TYPE, content_type);
                response
            }
            Err(status) => refusal(&status),
        }))
    }
}

/// Encodes the responses as body frames, followed by trailers with the stream's final status.
fn frames<S, R>(responses: S) -> impl Stream<Item = Result<Frame<Bytes>, Infallible>>
where
    S: Stream<Item = Result<R, Status>> + Unpin,
    R: Response,
{
    stream::unfold(Some((responses, None)), |state| async move {
        let (mut responses, mut under_way) = state?;
        loop {
            if let Some(piece) = under_way.as_mut().and_then(Pieces::piece) {
                return Some((Ok(Frame::data(piece)), Some((responses, under_way))));
            }
            // Drop the finished response, which holds a whole snapshot. The next one may come days later.
            drop(under_way.take());
            let status = match responses.next().await {
                Some(Ok(response)) => {
                    under_way = Some(Pieces::of(response));
                    continue;
                }
                Some(Err(status)) => status,
                None => Status::ok(""),
            };
            return Some((Ok(trailers(&status)), None));
        }
    })
}

/// Encodes a response in pieces, with gRPC's framing: a zero byte (not compressed), the length in four bytes, and the message.
/// <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>
struct Pieces<R> {
    response: R,
    /// The already encoded start of the next piece.
    begun: Vec<u8>,
    /// Index of the resource to encode next.
    at: usize,
    /// Number of bytes of the resource at `at` that earlier pieces contained.
    sent_of_it: usize,
    /// Bytes that are not encoded yet.
    left: usize,
}

impl<R: Response> Pieces<R> {
    fn of(response: R) -> Self {
        let head = response.head();
        let lengths = (0..).map_while(|at| Some(response.resource(at)?.len()));
        let length = head.encoded_len() + lengths.sum::<usize>();
        let mut begun = Vec::with_capacity(length.min(PIECE) + PREFIX);
        begun.put_u8(0);
        // The length fits into a `u32`, because a proxy's configuration is far smaller than 4 GiB.
        begun.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        head.encode_raw(&mut begun);
        Self {
            left: (length + PREFIX).saturating_sub(begun.len()),
            response,
            begun,
            at: 0,
            sent_of_it: 0,
        }
    }

    /// Returns the next piece, or `None` after the last.
    fn piece(&mut self) -> Option<Bytes> {
        let mut piece = mem::take(&mut self.begun);
        let begun = piece.len();
        piece.reserve(self.left.min(PIECE.saturating_sub(begun)));
        while let room @ 1.. = PIECE.saturating_sub(piece.len())
            && let Some(resource) = self.response.resource(self.at)
        {
            let rest = resource.get(self.sent_of_it..).unwrap_or_default();
            if let Some(part) = rest.get(..room) {
                piece.extend_from_slice(part);
                self.sent_of_it += room;
            } else {
                piece.extend_from_slice(rest);
                (self.at, self.sent_of_it) = (self.at + 1, 0);
            }
        }
        self.left = self.left.saturating_sub(piece.len() - begun);
        (!piece.is_empty()).then(|| piece.into())
    }
}

/// Builds an HTTP response that has only a gRPC status and no messages.
fn refusal(status: &Status) -> http::Response<Body> {
    let mut answer = status.clone().into_http();
    write_message(status, answer.headers_mut());
    answer
}

fn write_message(status: &Status, headers: &mut http::HeaderMap) {
    let message = utf8_percent_encode(status.message(), ESCAPED).to_string();
    if !message.is_empty()
        && let Ok(message) = http::HeaderValue::try_from(message)
    {
        headers.insert(Status::GRPC_MESSAGE, message);
    }
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = http::HeaderMap::new();
    if let Err(unspeakable) = status.add_header(&mut trailers) {
        trailers.insert(Status::GRPC_STATUS, (unspeakable.code() as i32).into());
    }
    write_message(status, &mut trailers);
    Frame::trailers(trailers)
}
