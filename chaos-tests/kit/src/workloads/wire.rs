//! The formats that callers and servers share.
//!
//! In HTTP and gRPC, the request header `x-download` describes the wanted response body, and the response header `x-instance` names the
//! server. The response header `x-received-path` has the path that the server saw.
//!
//! In TCP, a request is one line followed by a body. The line has the size of the request body and the description of the wanted
//! response body. A TCP response is a line with the server's name, followed by a body. Source of gRPC's framing:
//! <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.
use std::convert::Infallible;
use std::io;

use bytes::{Buf, Bytes, BytesMut};
use futures::stream::{self, BoxStream, Stream, StreamExt};
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Duration, sleep};

use super::HttpBodyProfile;

pub(super) const DOWNLOAD: &str = "x-download";
pub(super) const INSTANCE: &str = "x-instance";
pub(super) const PATH: &str = "x-received-path";
pub(super) const GRPC_STATUS: &str = "grpc-status";
pub(super) const GRPC_CONTENT_TYPE: &str = "application/grpc";
pub(super) const GREETING: &str = "hello";
/// Size of a gRPC message's prefix: one byte for the compression flag, and four for the length.
const GRPC_PREFIX: usize = 5;
const MAX_LINE: u64 = 1024;

pub(super) type HttpBody = StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

pub(super) fn http_body(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> HttpBody {
    StreamBody::new(frames.map(Ok).boxed())
}

/// Describes a body as `CHUNKS CHUNK_SIZE PAUSE_IN_MICROSECONDS`.
pub(super) fn encode_body(body: HttpBodyProfile) -> String {
    format!("{} {} {}", body.chunks, body.chunk_size, body.pause.as_micros())
}

pub(super) fn decode_body(text: &str) -> Option<HttpBodyProfile> {
    let (chunks, rest) = text.split_once(' ')?;
    let (chunk_size, pause) = rest.split_once(' ')?;
    let pause = Duration::from_micros(pause.parse().ok()?);
    Some(HttpBodyProfile::chunks(chunks.parse().ok()?, chunk_size.parse().ok()?, pause))
}

/// Yields the chunks of `body`, with the configured pause before each. In gRPC each chunk is a message of the type
/// `google.protobuf.BytesValue`.
pub(super) fn chunks(body: HttpBodyProfile, is_grpc: bool) -> BoxStream<'static, Bytes> {
    let mut chunk = Bytes::from(vec![0; body.chunk_size]);
    if is_grpc {
        let length = u32::try_from(chunk.encoded_len()).expect("a gRPC message is smaller than 4 GiB");
        chunk = [&[0][..], &length.to_be_bytes(), &chunk.encode_to_vec()].concat().into();
    }
    let paced = move |chunk: Bytes| async move {
        if !body.pause.is_zero() {
            sleep(body.pause).await;
        }
        chunk
    };
    stream::iter(std::iter::repeat_n(chunk, body.chunks)).then(paced).boxed()
}

/// Yields the first half of the bytes of [`chunks`], rounded down.
pub(super) fn first_half(body: HttpBodyProfile, is_grpc: bool) -> BoxStream<'static, Bytes> {
    let (whole, halves) = (body.chunks / 2, body.chunks % 2);
    let cut = move |(index, chunk): (usize, Bytes)| if index < whole { chunk } else { chunk.slice(..chunk.len() / 2) };
    chunks(body, is_grpc).take(whole + halves).enumerate().map(cut).boxed()
}

/// Counts the payload of an HTTP or gRPC body as it arrives.
pub(super) struct PayloadCounter {
    is_grpc: bool,
    partial_message: BytesMut,
}

impl PayloadCounter {
    pub(super) fn new(is_grpc: bool) -> Self {
        let partial_message = BytesMut::new();
        Self { is_grpc, partial_message }
    }

    /// Adds a chunk of the body, and returns the number of payload bytes that are now complete. A gRPC message of an unknown type
    /// counts with its whole length.
    pub(super) fn count(&mut self, data: &[u8]) -> usize {
        if !self.is_grpc {
            return data.len();
        }
        self.partial_message.extend_from_slice(data);
        let mut payload = 0;
        while let Some(&[_, a, b, c, d]) = self.partial_message.first_chunk::<GRPC_PREFIX>() {
            let length = u32::from_be_bytes([a, b, c, d]) as usize;
            if self.partial_message.len() < GRPC_PREFIX + length {
                break;
            }
            self.partial_message.advance(GRPC_PREFIX);
            payload += Bytes::decode(self.partial_message.split_to(length)).map_or(length, |bytes| bytes.len());
        }
        payload
    }
}

/// One end of a connection of the TCP protocols.
pub(super) struct TcpEnd(BufReader<TcpStream>);

impl TcpEnd {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self(BufReader::with_capacity(64 * 1024, stream))
    }

    /// Returns whether the connection is open and has no unread bytes.
    pub(super) fn is_idle(&self) -> bool {
        let read = self.0.get_ref().try_read(&mut [0]);
        self.0.buffer().is_empty() && read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    pub(super) async fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        (&mut self.0).take(MAX_LINE).read_line(&mut line).await?;
        match line.pop() {
            Some('\n') => Ok(line),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Reads `size` bytes, and reports the size of each part to `progress`.
    pub(super) async fn read_body(&mut self, mut size: usize, mut progress: impl FnMut(usize)) -> io::Result<()> {
        while size > 0 {
            let part = self.0.fill_buf().await?.len().min(size);
            if part == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.0.consume(part);
            progress(part);
            size -= part;
        }
        Ok(())
    }

    /// Discards all that the peer sends, until it closes the connection.
    pub(super) async fn drain(&mut self) {
        let _ = self.read_body(usize::MAX, |_| ()).await;
    }

    pub(super) async fn write_line(&mut self, line: &str) -> io::Result<()> {
        self.0.write_all(format!("{line}\n").as_bytes()).await
    }

    pub(super) async fn write_body(&mut self, mut chunks: BoxStream<'static, Bytes>) -> io::Result<()> {
        while let Some(chunk) = chunks.next().await {
            self.0.write_all(&chunk).await?;
        }
        Ok(())
    }
}
