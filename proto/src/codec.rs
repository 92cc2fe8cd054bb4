//! Encodes and decodes gRPC messages as tonic does, but with smaller initial buffers. A proxy or a zone keeps its stream open for months, and the
//! stream is mostly idle. With tonic's default sizes, each stream would hold 16 KiB.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec as TonicCodec};
use tonic_prost::ProstCodec;

/// Initial size of a buffer, and the minimum by which it grows, in bytes.
const BUFFER: usize = 1024;
/// Messages are batched up to this many bytes. This is tonic's default.
const YIELD_THRESHOLD: usize = 32 * 1024;

/// A protobuf codec for tonic whose buffers start at 1 KiB, so that idle streams use little memory.
pub struct ProtobufCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for ProtobufCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> TonicCodec for ProtobufCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as TonicCodec>::Encoder;
    type Decoder = <ProstCodec<T, U> as TonicCodec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(BUFFER, YIELD_THRESHOLD))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(BufferSettings::new(BUFFER, YIELD_THRESHOLD))
    }
}
