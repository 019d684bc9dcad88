//! Messages of any type, so that the code which only passes them on is compiled once.

use std::any::Any;

use bytes::Bytes;
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, EncodeBuf, Encoder};

use super::{Shaped, buffers, decode_request, decoded_bytes, encode_into, framing};

/// A decoded request.
pub type AnyRequest = Box<dyn Any + Send>;

/// How to turn a request's bytes into an `M`.
pub struct RequestDecoder<M> {
    /// See [`decoded_bytes`].
    pub decoded_bytes: fn(&[u8]) -> usize,
    /// See [`decode_request`].
    pub decode: fn(Bytes) -> Result<M, Status>,
}

impl<M> Clone for RequestDecoder<M> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<M> Copy for RequestDecoder<M> {}

impl<M: Message + Default + Shaped + 'static> RequestDecoder<M> {
    /// Returns the request as it is.
    pub const TYPED: RequestDecoder<M> = RequestDecoder {
        decoded_bytes: decoded_bytes::<M>,
        decode: decode_request::<M>,
    };

    /// Returns the request in a box.
    pub const BOXING: RequestDecoder<AnyRequest> = RequestDecoder {
        decoded_bytes: decoded_bytes::<M>,
        decode: |message| Ok(Box::new(decode_request::<M>(message)?)),
    };
}

/// A response, or one message of a stream of responses.
pub trait AnyResponse: Any + Send {
    /// Returns the length of the encoded message, in bytes.
    fn encoded_bytes(&self) -> usize;

    /// Encodes the message as a whole body.
    ///
    /// # Errors
    /// Like [`framing::encode`].
    fn frame(&self) -> Result<Bytes, Status>;

    /// Appends the message to a stream's buffer.
    ///
    /// # Errors
    /// INTERNAL if the buffer cannot grow.
    fn append_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status>;
}

impl<M: Message + 'static> AnyResponse for M {
    fn encoded_bytes(&self) -> usize {
        self.encoded_len()
    }

    fn frame(&self) -> Result<Bytes, Status> {
        framing::encode(self)
    }

    fn append_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode_into(self, buffer)
    }
}

/// Like [`SizedEncoder`](super::SizedEncoder), for responses of any type.
pub struct AnyEncoder;

impl Encoder for AnyEncoder {
    type Item = Box<dyn AnyResponse>;
    type Error = Status;

    fn encode(&mut self, item: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.append_to(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}
