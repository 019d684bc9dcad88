//! Encodes values and the expiry index for a shard's tables.
//!
//! | table | key | value |
//! | --- | --- | --- |
//! | data | the key | `StoredValue` {version, expires_at_ms, flags, value or collection} |
//! | expiry | expires_at_ms, 8 bytes big-endian, then the key | empty |
//!
//! The expiry is big-endian, so that the index is sorted by time, and the values that expire first
//! are at its start.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use cirrus_proto::internal::v1::StoredValue;
use cirrus_proto::{Failure, small_bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint};
use prost::{DecodeError, Message};

use crate::Value;

/// The number of the field `value` in `StoredValue`.
const VALUE_FIELD: u32 = 4;

/// Decodes a stored message. If that is damaged, fails with `INTERNAL`, and calls it `what`.
#[inline]
pub(crate) fn decode_message<M: Message + Default>(
    stored: impl Buf,
    what: &str,
) -> Result<M, Failure> {
    M::decode(stored).map_err(|error| Failure::corrupt(format!("cannot decode {what}: {error}")))
}

/// Encodes a value. Copies a long one only once, into the buffer that is passed on to the log and
/// the state.
pub(crate) fn encode_value(value: Value) -> Bytes {
    let Value {
        value,
        version,
        expires_at_ms,
        flags,
        is_cache_item,
        collection,
    } = value;
    small_bytes::encode(&StoredValue {
        version,
        expires_at_ms,
        flags,
        is_cache_item,
        value,
        collection,
    })
}

/// Decodes a value. If `stored` is [`Bytes`], this copies nothing, since the value is a slice of
/// it.
pub(crate) fn decode_value(stored: impl Buf) -> Result<Value, Failure> {
    let StoredValue {
        version,
        expires_at_ms,
        flags,
        is_cache_item,
        value,
        collection,
    } = decode_message(stored, "a stored value")?;
    Ok(Value {
        value,
        version,
        expires_at_ms,
        flags,
        is_cache_item,
        collection,
    })
}

/// A `StoredValue` without the value itself. Decoding it skips the value's bytes instead of copying
/// them.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct ValueHeader {
    #[prost(uint64, tag = "1")]
    pub(crate) version: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) expires_at_ms: u64,
    #[prost(uint32, tag = "3")]
    pub(crate) flags: u32,
    #[prost(message, optional, tag = "6")]
    pub(crate) collection: Option<CollectionHeader>,
    #[prost(bool, tag = "7")]
    pub(crate) is_cache_item: bool,
}

/// A `StoredCollection` without its elements.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct CollectionHeader {
    #[prost(int32, tag = "1")]
    pub(crate) value_type: i32,
}

pub(crate) fn decode_header(stored: &[u8]) -> Result<ValueHeader, Failure> {
    decode_message(stored, "a stored value's header")
}

/// Decodes a value in one pass, and copies nothing: the value's bytes are a part of `stored`.
pub(crate) fn decode_borrowed(stored: &[u8]) -> Result<(ValueHeader, &[u8]), Failure> {
    let damaged =
        |error: DecodeError| Failure::corrupt(format!("cannot decode a stored value: {error}"));

    let mut header = ValueHeader::default();
    let mut value: &[u8] = &[];
    let mut rest = stored;
    while !rest.is_empty() {
        let (field, wire_type) = decode_key(&mut rest).map_err(damaged)?;
        if field != VALUE_FIELD {
            header
                .merge_field(field, wire_type, &mut rest, DecodeContext::default())
                .map_err(damaged)?;
            continue;
        }

        let length = decode_varint(&mut rest).map_err(damaged)?;
        if wire_type != WireType::LengthDelimited || length > rest.len() as u64 {
            return Err(Failure::corrupt("a stored value is malformed"));
        }
        (value, rest) = rest.split_at(length as usize);
    }
    Ok((header, value))
}

/// Whether a value with this expiry (0: never) has expired at `now_ms`.
pub(crate) fn is_expired(expires_at_ms: u64, now_ms: u64) -> bool {
    expires_at_ms != 0 && expires_at_ms <= now_ms
}

/// Converts a stored value's expiry from a clock that shows `from_ms` to one that shows `to_ms` at
/// the same moment, so that the value has as much time left. Returns `None` if it never expires, or
/// is damaged, which its reader then finds out.
pub(crate) fn convert_expiry(stored: &[u8], from_ms: u64, to_ms: u64) -> Option<Bytes> {
    let expires_at_ms = decode_header(stored).ok()?.expires_at_ms;
    if expires_at_ms == 0 {
        return None;
    }

    let converted_ms = if to_ms >= from_ms {
        expires_at_ms.saturating_add(to_ms - from_ms)
    } else {
        // 0 would mean never.
        expires_at_ms.saturating_sub(from_ms - to_ms).max(1)
    };
    Some(encode_value(Value {
        expires_at_ms: converted_ms,
        ..decode_value(stored).ok()?
    }))
}

pub(crate) fn expiry_key(expires_at_ms: u64, key: &[u8]) -> Bytes {
    let mut encoded = BytesMut::with_capacity(8 + key.len());
    encoded.put_u64(expires_at_ms);
    encoded.put_slice(key);
    encoded.freeze()
}

/// Returns the expiry and the key of an index entry.
pub(crate) fn decode_expiry_key(encoded: &[u8]) -> Result<(u64, &[u8]), Failure> {
    match encoded.split_first_chunk::<8>() {
        Some((expires_at_ms, key)) => Ok((u64::from_be_bytes(*expires_at_ms), key)),
        None => Err(Failure::corrupt(format!(
            "an expiry index key has {} bytes, but needs at least 8",
            encoded.len()
        ))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn values_survive_their_encoding(
            bytes in proptest::collection::vec(any::<u8>(), 0..40),
            version: u64,
            expires_at_ms: u64,
            flags: u32,
            is_cache_item: bool,
        ) {
            let value = Value { value: bytes.into(), version, expires_at_ms, flags, is_cache_item, collection: None };
            let encoded = encode_value(value.clone());
            prop_assert_eq!(decode_header(&encoded).unwrap(), ValueHeader { version, expires_at_ms, flags, is_cache_item, collection: None });
            prop_assert_eq!(decode_borrowed(&encoded).unwrap(), (decode_header(&encoded).unwrap(), &value.value[..]));
            for cut in 0..encoded.len() {
                let part = &encoded[..cut];
                prop_assert_eq!(decode_borrowed(part).is_ok(), decode_value(part).is_ok());
            }
            prop_assert_eq!(decode_value(encoded).unwrap(), value);
        }

        #[test]
        fn expiry_keys_survive_their_encoding_and_sort_by_time_then_key(
            first: (u64, Vec<u8>),
            second: (u64, Vec<u8>),
        ) {
            let encoded = expiry_key(first.0, &first.1);
            prop_assert_eq!(decode_expiry_key(&encoded).unwrap(), (first.0, &first.1[..]));
            prop_assert_eq!(encoded.cmp(&expiry_key(second.0, &second.1)), first.cmp(&second));
        }
    }

    #[test]
    fn a_decoded_value_shares_the_stored_buffer() {
        let value = Value {
            value: Bytes::from_static(b"shared"),
            version: 1,
            expires_at_ms: 0,
            flags: 0,
            is_cache_item: false,
            collection: None,
        };
        let encoded = encode_value(value);
        let decoded = decode_value(encoded.clone()).unwrap();
        assert!(encoded.as_ptr_range().contains(&decoded.value.as_ptr()));
    }

    #[test]
    fn garbage_is_a_failure_and_no_panic() {
        assert!(decode_value(&[0xff, 0xff][..]).is_err());
        assert!(decode_header(&[0xff, 0xff]).is_err());
        assert!(decode_expiry_key(b"short").is_err());
    }
}
