//! Finds the xDS messages in the frames of an HTTP/2 connection, without taking part in it.
//!
//! Source: RFC 9113, sections 3.4, 4.1 and 6.1; <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.
use std::collections::BTreeMap;
use std::io;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::AsyncRead;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

/// Length of the text with which a client begins its connection.
pub(super) const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PING: u8 = 6;
const END_STREAM: u8 = 0x1;
const PADDED: u8 = 0x8;
const GRPC_PREFIX_BYTES: usize = 5;
/// Maximum size of an xDS message. The largest, with the clusters of 1,000 services, has about 11 MiB.
const MAX_MESSAGE_BYTES: usize = 256 * 1024 * 1024;

/// Splits a connection into its frames, each with its head.
pub(super) fn frames<R: AsyncRead>(connection: R) -> FramedRead<R, LengthDelimitedCodec> {
    LengthDelimitedCodec::builder()
        .length_field_length(3)
        .length_adjustment(FRAME_HEAD_BYTES.cast_signed())
        .num_skip(0)
        .max_frame_length(1 << 24)
        .new_read(connection)
}

/// An HTTP/2 frame.
pub(super) struct Frame<'a> {
    pub(super) kind: u8,
    pub(super) stream: u32,
    pub(super) ends_stream: bool,
    /// The payload of a DATA frame, without its padding.
    pub(super) data: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Parses one item of [`frames`].
    pub(super) fn parse(frame: &'a [u8]) -> Self {
        let (&[_, _, _, kind, flags, a, b, c, d], payload) = frame.split_first_chunk().unwrap_or((&[0; FRAME_HEAD_BYTES], &[]));
        let data = match payload.split_first() {
            Some((padding, rest)) if flags & PADDED != 0 => &rest[..rest.len().saturating_sub(usize::from(*padding))],
            _ => payload,
        };
        Self {
            kind,
            stream: u32::from_be_bytes([a & 0x7f, b, c, d]),
            ends_stream: flags & END_STREAM != 0,
            data,
        }
    }
}

/// Joins the data of one direction of a stream into gRPC messages.
#[derive(Default)]
pub(super) struct GrpcMessages(BytesMut);

impl GrpcMessages {
    pub(super) fn push(&mut self, data: &[u8]) {
        self.0.extend_from_slice(data);
    }

    /// Returns the next message if it has arrived completely.
    pub(super) fn pop(&mut self) -> io::Result<Option<Bytes>> {
        let Some((&[is_compressed, length @ ..], rest)) = self.0.split_first_chunk::<GRPC_PREFIX_BYTES>() else {
            return Ok(None);
        };
        let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
        if is_compressed != 0 || length > MAX_MESSAGE_BYTES {
            return Err(io::Error::other("an xDS message is compressed or too large"));
        }
        if rest.len() < length {
            return Ok(None);
        }
        self.0.advance(GRPC_PREFIX_BYTES);
        let message = self.0.split_to(length).freeze();
        if self.0.is_empty() {
            // The buffer is as large as the largest message.
            self.0 = BytesMut::new();
        }
        Ok(Some(message))
    }
}

/// Encodes a message with gRPC's prefix.
pub(super) fn encode(message: &impl prost::Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap_or(u32::MAX);
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat().into()
}

/// Envoy's `DeltaDiscoveryRequest`. Source: Envoy, `envoy/service/discovery/v3/discovery.proto`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct DeltaRequest {
    #[prost(string, tag = "2")]
    pub(super) type_url: String,
    #[prost(string, repeated, tag = "3")]
    pub(super) subscribe: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub(super) unsubscribe: Vec<String>,
    /// The version of each resource that Envoy has. Only the first request of a type on a stream has them.
    #[prost(btree_map = "string, string", tag = "5")]
    pub(super) versions: BTreeMap<String, String>,
    /// The nonce of the response that this request answers.
    #[prost(string, tag = "6")]
    pub(super) nonce: String,
    /// Set if Envoy rejects that response.
    #[prost(message, optional, tag = "7")]
    pub(super) error: Option<ErrorDetail>,
}

/// The message of a `google.rpc.Status`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ErrorDetail {
    #[prost(string, tag = "2")]
    pub(super) message: String,
}
