//! A prost codec with right-sized buffers.
//!
//! tonic's default allocates 16 KiB per open stream up front, which is most of a member's memory with 10,000 watches.
//! It also grows buffers by doubling, so a stalled client can pin up to twice the size of a large message.

use prost::Message;
use std::marker::PhantomData;
use tonic::{
    Status,
    codec::{BufferSettings, Codec, EncodeBuf, Encoder},
};
use tonic_prost::ProstCodec;

/// Initial buffer size per stream, enough for a watch request or a typical put.
const BUFFER_BYTES: usize = 512;
/// Number of bytes to encode before yielding to the HTTP/2 layer. The value is tonic's default.
const YIELD_BYTES: usize = 32 << 10;

/// The codec used by all generated services.
#[derive(Clone, Debug)]
pub struct FittingBuffers<T, U>(PhantomData<(T, U)>);

/// An encoder that reserves exactly the message's size.
#[derive(Clone, Debug)]
pub struct FittingEncoder<T>(PhantomData<T>);

fn settings() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
}

impl<T, U> Default for FittingBuffers<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for FittingBuffers<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = FittingEncoder<T>;
    type Decoder = <ProstCodec<T, U> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        FittingEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(settings())
    }
}

impl<T: Message> Encoder for FittingEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(item.encoded_len());
        item.encode(buffer).expect("the buffer has capacity for the message");
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}
