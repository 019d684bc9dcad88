//! Encodes the keys of `TABLE_SESSIONS`. The table in [`super`] shows them.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use cirrus_proto::Failure;

// The first byte of a key says what it holds.
const SESSION: u8 = 1;
const REPLY: u8 = 2;
const IDLE: u8 = 3;
const LIST: u8 = 4;
const IDLE_LIST: u8 = 5;

const MINUTE_MS: u64 = 60_000;

/// Length of the first byte and the minute, with which a key of the idle index begins.
const IDLE_PREFIX_BYTES: usize = 1 + size_of::<u64>();

/// Converts a time to whole minutes. The idle index uses minutes, so that a busy session moves its
/// entry at most once a minute instead of with every request.
pub(super) fn minute(time_ms: u64) -> u64 {
    time_ms / MINUTE_MS
}

pub(super) fn session_key(client_id: &[u8]) -> Bytes {
    client_key(SESSION, client_id, 0).freeze()
}

/// Returns the client whose session has this key; `None` for other keys.
pub(super) fn client_of_session(key: &[u8]) -> Option<&[u8]> {
    match key {
        [SESSION, _length, client_id @ ..] => Some(client_id),
        _ => None,
    }
}

/// Returns the key of a reply. In the key, the client id is preceded by its length, so a client's
/// replies are adjacent and sorted by sequence.
pub(super) fn reply_key(client_id: &[u8], sequence: u64) -> Bytes {
    let mut key = client_key(REPLY, client_id, size_of::<u64>());
    key.put_u64(sequence);
    key.freeze()
}

/// Returns the range of keys that holds a client's replies with lower sequences than this one.
pub(super) fn reply_keys_below(client_id: &[u8], sequence: u64) -> Range<Bytes> {
    reply_key(client_id, 0)..reply_key(client_id, sequence)
}

/// Whether a key of the table holds a reply.
pub fn is_reply_key(key: &[u8]) -> bool {
    key.first() == Some(&REPLY)
}

/// Returns the key of a session's entry in the idle index.
pub(super) fn idle_key(minute: u64, client_id: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(IDLE_PREFIX_BYTES + client_id.len());
    key.put_u8(IDLE);
    key.put_u64(minute);
    key.put_slice(client_id);
    key.freeze()
}

/// Returns the minute and the client id of an idle index entry.
pub(super) fn decode_idle_key(key: &[u8]) -> Result<(u64, &[u8]), Failure> {
    match key.split_first_chunk::<IDLE_PREFIX_BYTES>() {
        Some(([IDLE, minute @ ..], client_id)) => Ok((u64::from_be_bytes(*minute), client_id)),
        _ => Err(Failure::corrupt(format!(
            "cannot decode a stored client session's index key of {} bytes",
            key.len()
        ))),
    }
}

/// Returns the key of a user's list of large replies.
pub(super) fn list_key(user_hash: &[u8]) -> Bytes {
    [&[LIST][..], user_hash].concat().into()
}

/// Returns the key of a list's entry in the index of idle lists.
pub(super) fn idle_list_key(minute: u64, user_hash: &[u8]) -> Bytes {
    [&[IDLE_LIST][..], &minute.to_be_bytes(), user_hash]
        .concat()
        .into()
}

/// Begins a key with its kind and a client id, and leaves room for `more_bytes`.
fn client_key(kind: u8, client_id: &[u8], more_bytes: usize) -> BytesMut {
    let mut key = BytesMut::with_capacity(2 + client_id.len() + more_bytes);
    key.put_u8(kind);
    // This cast is safe: ids are at most 64 bytes long without the caller's hash, which is checked
    // before any look-up.
    key.put_u8(client_id.len() as u8);
    key.put_slice(client_id);
    key
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    fn client() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(any::<u8>(), 1..=64)
    }

    proptest! {
        #[test]
        fn idle_keys_survive_their_encoding_and_sort_by_minute(
            first: u64, second: u64, client in client(), other in client(),
        ) {
            let key = idle_key(first, &client);
            prop_assert_eq!(decode_idle_key(&key).unwrap(), (first, &client[..]));
            prop_assert_eq!(key.cmp(&idle_key(second, &other)), (first, &client).cmp(&(second, &other)));
        }

        #[test]
        fn replies_of_a_client_sort_by_sequence_and_no_two_ids_share_a_key(
            first: u64, second: u64, client in client(), other in client(),
        ) {
            prop_assert_eq!(reply_key(&client, first).cmp(&reply_key(&client, second)), first.cmp(&second));
            prop_assert_eq!(reply_key(&client, first) == reply_key(&other, second), (&client, first) == (&other, second));
            prop_assert_eq!(session_key(&client) == session_key(&other), client == other);
        }
    }

    #[test]
    fn other_keys_are_no_idle_keys() {
        assert!(decode_idle_key(&session_key(b"client")).is_err());
        assert!(decode_idle_key(&[IDLE, 0]).is_err());
    }
}
