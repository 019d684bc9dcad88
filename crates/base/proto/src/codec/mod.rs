//! Encodes messages as gRPC bodies, like tonic's own codec, but with buffers that match the
//! messages' size.
//!
//! Most requests and answers are a few hundred bytes long, but tonic allocates 8 KiB for each of
//! the four buffers of a call. Profiles showed that these allocations noticeably slowed down every
//! put.
//!
//! Before a request is decoded, the elements of its repeated fields are counted: see
//! `request_shape`.

mod any;
pub mod framing;

use std::marker::PhantomData;

use bytes::{Buf as _, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

pub use self::any::{AnyEncoder, AnyRequest, AnyResponse, RequestDecoder};
use crate::request_shape;
pub use crate::request_shape::{Shaped, decoded_bytes};

/// Initial size of a body's buffer, in bytes. It grows to the size of the message in one step.
const BUFFER_BYTES: usize = 512;
/// A shorter message is not checked for padding.
const SHARED_ALWAYS_BYTES: usize = 1024;
/// Messages of a stream that are ready at the same time are sent together, up to this total size in
/// bytes. This is tonic's default.
const YIELD_BYTES: usize = 32 * 1024;

fn buffers() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
}

/// Decodes a request. Its fields share the memory of `message`, unless at least half of that is
/// padding, such as unknown fields, which would stay in memory without counting towards any limit.
///
/// # Errors
/// Fails if it is malformed, or if its repeated fields have too many elements.
pub fn decode_request<U: Message + Default + Shaped>(message: Bytes) -> Result<U, Status> {
    if let Some(shape) = U::REQUEST {
        request_shape::check(shape, &message)?;
    }
    if message.len() < SHARED_ALWAYS_BYTES {
        return framing::decode(message);
    }

    let request: U = framing::decode(message.clone())?;
    let is_mostly_padding = request.encoded_len() <= message.len() / 2;
    if is_mostly_padding {
        // Decoded from a copy without the padding, the request no longer keeps `message` in memory.
        return framing::decode(request.encode_to_vec().into());
    }
    Ok(request)
}

/// A codec for prost's messages.
pub(crate) struct SizedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SizedCodec<T, U> {
    fn default() -> Self {
        SizedCodec(PhantomData)
    }
}

impl<T, U> Codec for SizedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Shaped + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = SizedEncoder<T>;
    type Decoder = CountingDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        SizedEncoder::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        CountingDecoder::default()
    }
}

/// Encodes a message into a buffer that grows at most once.
pub struct SizedEncoder<T>(PhantomData<T>);

impl<T> Default for SizedEncoder<T> {
    fn default() -> Self {
        SizedEncoder(PhantomData)
    }
}

impl<T: Message> Encoder for SizedEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode_into(&item, buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

#[inline]
fn encode_into(item: &impl Message, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
    buffer.reserve(item.encoded_len());
    item.encode(buffer).map_err(|error| {
        Status::internal(format!(
            "cannot encode the message: {error}; this is a bug in Cirrus, please report it"
        ))
    })
}

/// Decodes a message. Refuses a request whose repeated fields have too many elements.
pub struct CountingDecoder<U>(PhantomData<U>);

impl<U> Default for CountingDecoder<U> {
    fn default() -> Self {
        CountingDecoder(PhantomData)
    }
}

impl<U: Message + Default + Shaped> Decoder for CountingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let message = buffer.copy_to_bytes(buffer.remaining());
        Ok(Some(decode_request(message)?))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

#[cfg(test)]
mod tests {
    use prost::encoding::bytes::encode;

    use super::*;
    use crate::v1::WatchRequest;

    #[test]
    fn a_request_does_not_keep_its_padding_in_memory() {
        let mut padded = WatchRequest {
            prefix: "orders/".into(),
            ..Default::default()
        }
        .encode_to_vec();
        encode(999, &vec![0_u8; 1 << 20], &mut padded);
        let padded = Bytes::from(padded);
        let request: WatchRequest = decode_request(padded.clone()).unwrap();
        assert!(request.prefix == "orders/" && padded.is_unique());
    }
}
