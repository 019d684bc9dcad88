//! The body of a gRPC request or answer that has exactly one message. Clients and nodes handle
//! these without tonic, whose decoder and encoder are made for streams.
//!
//! Source: "gRPC over HTTP/2", Length-Prefixed-Message.
//!
//! ```text
//! │ compressed: 1 byte │ length: 4 bytes, big-endian │ message │
//! ```

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tonic::Status;

/// Length of a message's prefix, in bytes.
pub const PREFIX_BYTES: usize = 5;
/// The first byte of the prefix of a message that is not compressed.
pub const UNCOMPRESSED: u8 = 0;
/// The first byte of the prefix of a compressed message.
pub const COMPRESSED: u8 = 1;

/// Returns the length from a message's prefix, if the prefix has arrived completely.
#[inline]
pub fn length(message: &[u8]) -> Option<usize> {
    let length = message.get(1..PREFIX_BYTES)?.try_into().ok()?;
    usize::try_from(u32::from_be_bytes(length)).ok()
}

/// Encodes a message, with its prefix.
///
/// # Errors
/// RESOURCE_EXHAUSTED if the message has 4 GiB or more.
pub fn encode(message: &impl Message) -> Result<Bytes, Status> {
    let bytes = message.encoded_len();
    let length = u32::try_from(bytes)
        .map_err(|_| Status::resource_exhausted(too_long(bytes, u32::MAX as usize)))?;
    let mut framed = Vec::with_capacity(PREFIX_BYTES + bytes);
    framed.put_u8(UNCOMPRESSED);
    framed.put_u32(length);
    message.encode_raw(&mut framed);
    Ok(framed.into())
}

/// Decodes what [`OneMessage::finish`] has returned.
///
/// # Errors
/// INTERNAL if it is not such a message, as gRPC's list of status codes demands.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

fn too_long(bytes: usize, bytes_max: usize) -> String {
    format!("the message has {bytes} bytes, above the limit of {bytes_max}")
}

/// Collects the parts of a body. It copies them, since a key that outlives its request would
/// otherwise keep the connection's whole read buffer in memory.
pub struct OneMessage {
    bytes_max: usize,
    framed: Vec<u8>,
}

impl OneMessage {
    /// Expects a message of at most `bytes_max` bytes.
    #[inline]
    pub fn new(bytes_max: usize) -> OneMessage {
        OneMessage {
            bytes_max,
            framed: Vec::new(),
        }
    }

    /// Returns the length that the message's prefix announces, once that has arrived.
    pub fn announced_bytes(&self) -> Option<usize> {
        length(&self.framed)
    }

    /// Returns whether the message is marked as compressed.
    pub fn is_compressed(&self) -> bool {
        self.framed.first() == Some(&COMPRESSED)
    }

    /// Returns whether the whole message has arrived.
    #[inline]
    pub fn is_complete(&self) -> bool {
        length(&self.framed).is_some_and(|length| PREFIX_BYTES + length == self.framed.len())
    }

    /// Adds the body's next part. Once the prefix is there, this allocates memory for the whole
    /// message.
    ///
    /// # Errors
    /// OUT_OF_RANGE if the message is too long; INTERNAL if it is compressed, or if more follows
    /// it.
    pub fn push(&mut self, part: &[u8]) -> Result<(), Status> {
        self.append::<UNCOMPRESSED>(part)
    }

    /// Like [`Self::push`], for a call that has agreed on compression.
    ///
    /// # Errors
    /// The same, except that the message may be compressed.
    pub fn push_maybe_compressed(&mut self, part: &[u8]) -> Result<(), Status> {
        self.append::<COMPRESSED>(part)
    }

    #[inline]
    fn append<const FLAG_MAX: u8>(&mut self, part: &[u8]) -> Result<(), Status> {
        self.framed.extend_from_slice(part);
        let Some(length) = length(&self.framed) else {
            return Ok(());
        };
        if self.framed[0] > FLAG_MAX {
            return Err(Status::internal(
                "the gRPC message is marked as compressed, but no compression was negotiated; \
                 disable compression in the sender",
            ));
        }
        if length > self.bytes_max {
            return Err(Status::out_of_range(too_long(length, self.bytes_max)));
        }

        let Some(missing_bytes) = (PREFIX_BYTES + length).checked_sub(self.framed.len()) else {
            return Err(Status::internal(
                "the body has more than one message, but this gRPC method takes exactly one",
            ));
        };
        self.framed.reserve_exact(missing_bytes);
        Ok(())
    }

    /// Returns the message without its prefix, once the body has ended.
    ///
    /// # Errors
    /// INTERNAL if the message is missing or incomplete.
    pub fn finish(self) -> Result<Bytes, Status> {
        if !self.is_complete() {
            let arrived = self.framed.len();
            return Err(Status::internal(format!(
                "the body ended after {arrived} bytes, without a complete gRPC message; check the \
                 connection and any proxy between client and node"
            )));
        }

        let mut message = Bytes::from(self.framed);
        message.advance(PREFIX_BYTES);
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tonic::Code;

    use super::*;
    use crate::v1::GetRequest;

    fn read(body: &[u8], part_bytes: usize, bytes_max: usize) -> Result<GetRequest, Status> {
        let mut message = OneMessage::new(bytes_max);
        body.chunks(part_bytes)
            .try_for_each(|part| message.push(part))?;
        decode(message.finish()?)
    }

    #[test]
    fn a_message_arrives_in_parts_of_any_size() {
        for sent in [
            GetRequest::default(),
            GetRequest {
                key: "some key".into(),
                ..Default::default()
            },
        ] {
            let body = encode(&sent).unwrap();
            for part_bytes in 1..=body.len() {
                assert_eq!(read(&body, part_bytes, sent.encoded_len()).unwrap(), sent);
            }
        }
    }

    #[test]
    fn a_body_that_is_not_exactly_one_message_is_refused() {
        // Its first field alone would be a valid message, too.
        let body = encode(&GetRequest {
            key: "key".into(),
            consistency: 1,
        })
        .unwrap();
        let refusal = |body: &[u8]| read(body, 3, 100).unwrap_err().code();
        (0..body.len())
            .for_each(|cut| assert_eq!(refusal(&body[..cut]), Code::Internal, "{cut} bytes"));
        assert_eq!(refusal(&body.repeat(2)), Code::Internal);
        assert_eq!(refusal(&[&[1], &body[1..]].concat()), Code::Internal);
    }

    #[test]
    fn a_message_above_the_limit_is_refused_by_its_prefix() {
        let status = OneMessage::new(100).push(&[0, 0, 0, 0, 101]).unwrap_err();
        assert_eq!(status.code(), Code::OutOfRange);
        assert_eq!(
            status.message(),
            "the message has 101 bytes, above the limit of 100"
        );
    }
}
