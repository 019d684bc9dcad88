//! Creates short [`Bytes`] without an allocation for each.
//!
//! A call copies a dozen keys and values, and each copy would take two allocations: one for its
//! bytes, and one for its reference count. Here, a thread's short strings share a chunk, which is
//! freed with the last of them. So use this only for what lives about as long as a request.

use core::fmt::NumBuffer;
use std::cell::Cell;

use bytes::{Bytes, BytesMut};
use prost::Message;

/// A longer string gets an allocation of its own.
const SHARED_BYTES_MAX: usize = 128;

/// The most memory that one short string can keep alive.
const CHUNK_BYTES: usize = 2048;

thread_local! {
    /// The unused rest of the thread's chunk. It is taken out during use, so that work which is
    /// aborted in an allocation leaves nothing half changed.
    static UNUSED: Cell<Option<BytesMut>> = const { Cell::new(None) };
}

/// Returns a copy of `bytes`.
#[inline]
pub fn copy(bytes: &[u8]) -> Bytes {
    if bytes.len() > SHARED_BYTES_MAX {
        return Bytes::copy_from_slice(bytes);
    }

    let mut chunk = match UNUSED.take() {
        Some(unused) if unused.capacity() >= bytes.len() => unused,
        _ => BytesMut::with_capacity(CHUNK_BYTES),
    };
    chunk.extend_from_slice(bytes);

    let copied = chunk.split().freeze();
    UNUSED.set(Some(chunk));
    copied
}

/// Returns a number as decimal text.
#[inline]
pub fn decimal(number: i64) -> Bytes {
    copy(number.format_into(&mut NumBuffer::new()).as_bytes())
}

/// Returns the encoding of a message.
#[inline]
pub fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    if length > SHARED_BYTES_MAX {
        let mut encoded = Vec::with_capacity(length);
        message.encode_raw(&mut encoded);
        return encoded.into();
    }

    let mut encoded = [0; SHARED_BYTES_MAX];
    message.encode_raw(&mut &mut encoded[..]);
    copy(&encoded[..length])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::GetRequest;

    #[test]
    fn strings_of_any_length_stay_intact_while_others_come_and_go() {
        let original = |length: usize| vec![length as u8; length];
        let lengths = 0..3 * SHARED_BYTES_MAX;

        let mut kept = Vec::new();
        for length in lengths.clone() {
            kept.push(copy(&original(length)));
            drop(copy(b"short-lived"));
        }

        for (length, copied) in lengths.zip(kept) {
            assert_eq!(copied, original(length));
        }
    }

    #[test]
    fn messages_of_any_length_get_their_usual_encoding() {
        for length in 0..2 * SHARED_BYTES_MAX {
            let message = GetRequest {
                key: vec![b'k'; length].into(),
                consistency: 0,
            };
            assert_eq!(encode(&message), message.encode_to_vec());
        }
    }
}
