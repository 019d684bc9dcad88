//! Encodes the keys of timers and messages. They are in `TABLE_OBJECTS`, behind those of databases,
//! since no client can name a key there.
//!
//! ```text
//! 5, user, 0                        StoredTimerUsage
//! 5, user, 1, name                  StoredTimer: a timer
//! 5, user, 2, receiver              StoredMessageQueue
//! 5, user, 2, receiver, sequence    StoredTimer: a message
//! 5, user, 3 and 4                  the stash (`stash_keys.rs`)
//! 5, user, 5, hash                  the mark of an imported timer or message, with its expiry
//! 5, user, 5, start time            the mark of a backfill (`backfill_marks.rs`)
//! 6, 0, user, 1, name               StoredTimerSummary, in the index of failures: a timer
//! 6, 0, user, 2, receiver, sequence the same for a message
//! 6, due time, user, 1, name        StoredTimerSummary, in the due index: a timer
//! 6, due time, user, 2, receiver    the same for the first message of a queue
//! 9, expiry, user, 5, hash          without a value: a mark, in the index of their expiries
//! ```
//!
//! Users and receivers are routing keys, and are encoded like the strings in
//! [`super::database_keys`]. Numbers are 8 bytes, big-endian.

use bytes::Bytes;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::v1::TimerId;

use super::database_keys::{KIND_BYTES, push_string, unescape, with_string};

/// The first byte of all keys but those of the indexes.
pub const RECORDS: u8 = 5;
/// The first byte of the keys of the due index.
pub const DUE: u8 = 6;
/// The first byte of the keys of the index of marks.
const MARK_EXPIRIES: u8 = 9;
const USAGE: u8 = 0;
const TIMER: u8 = 1;
const MESSAGES: u8 = 2;
const IMPORT_MARKS: u8 = 5;

/// The due time of a timer or a message that has no entry in the due index. The index of failures
/// lies under this time.
pub const NOT_DUE: u64 = 0;

/// Length of the time in a key of an index.
const DUE_TIME_BYTES: usize = size_of::<u64>();

/// Whether an entry belongs to timers and messages.
#[inline]
pub fn is_timer_entry(table: Table, key: &[u8]) -> bool {
    table == Table::Objects && matches!(key.first(), Some(&(RECORDS | DUE | MARK_EXPIRIES)))
}

/// Returns the common prefix of a user's records.
pub fn user_prefix(user: &[u8]) -> Vec<u8> {
    with_string(vec![RECORDS], user)
}

/// Returns the key of the sums of a user's timers and messages.
pub fn usage_key(user: &[u8]) -> Bytes {
    [&user_prefix(user)[..], &[USAGE]].concat().into()
}

/// Returns the common prefix of a user's queues and messages, which follow its timers.
pub(crate) fn messages_prefix(user: &[u8]) -> Vec<u8> {
    [&user_prefix(user)[..], &[MESSAGES]].concat()
}

/// Returns the key of a timer, or that of a message's queue.
pub(crate) fn source_key(id: &TimerId) -> Bytes {
    let mut key = user_prefix(&id.user);
    if id.receiver.is_empty() {
        key.push(TIMER);
        key.extend_from_slice(&id.name);
    } else {
        key.push(MESSAGES);
        push_string(&mut key, &id.receiver);
    }
    key.into()
}

/// Returns the name of a timer, or the receiver of a message.
pub fn source_name(id: &TimerId) -> &Bytes {
    if id.receiver.is_empty() {
        &id.name
    } else {
        &id.receiver
    }
}

/// Returns the key of a timer or a message.
pub fn record_key(id: &TimerId) -> Bytes {
    let source = source_key(id);
    let is_timer = id.receiver.is_empty();
    if is_timer {
        return source;
    }
    [&source[..], &id.sequence.to_be_bytes()].concat().into()
}

/// Returns the first key of the due index that has this time or a later one.
pub fn due_from(due_at_ms: u64) -> Vec<u8> {
    [&[DUE][..], &due_at_ms.to_be_bytes()].concat()
}

/// Returns the key of the due index for a timer, or for a message's queue.
pub(crate) fn due_key(due_at_ms: u64, id: &TimerId) -> Bytes {
    let source = source_key(id);
    let from_user = &source[KIND_BYTES..];
    [&due_from(due_at_ms)[..], from_user].concat().into()
}

/// Returns the key of a timer or a message in the index of failures.
pub(crate) fn failure_key(id: &TimerId) -> Bytes {
    let record = record_key(id);
    let from_user = &record[KIND_BYTES..];
    [&due_from(NOT_DUE)[..], from_user].concat().into()
}

/// Returns the timer or the message that a key of the index of failures names.
pub fn id_of_failure(key: &[u8]) -> Option<TimerId> {
    let from_user = key.strip_prefix(&due_from(NOT_DUE)[..])?;
    id_of_record(&[&[RECORDS][..], from_user].concat())
}

/// Returns the key that says that a user's timer or message with this hash has been imported.
pub fn import_mark_key(user: &[u8], hash: &[u8]) -> Bytes {
    let mut key = user_prefix(user);
    key.push(IMPORT_MARKS);
    key.extend_from_slice(hash);
    key.into()
}

/// Whether a key is one from [`import_mark_key`].
pub(crate) fn is_import_mark(key: &[u8]) -> bool {
    let parsed = key.strip_prefix(&[RECORDS]).and_then(unescape);
    parsed.is_some_and(|(_, after_user)| after_user.first() == Some(&IMPORT_MARKS))
}

/// Returns the first key of the index of marks that has this expiry or a later one.
pub(crate) fn mark_expiries_from(expires_at_ms: u64) -> Vec<u8> {
    [&[MARK_EXPIRIES][..], &expires_at_ms.to_be_bytes()].concat()
}

/// Returns the key of a mark in the index of marks.
pub(crate) fn mark_expiry_key(expires_at_ms: u64, mark_key: &[u8]) -> Bytes {
    let mut key = mark_expiries_from(expires_at_ms);
    key.extend_from_slice(&mark_key[KIND_BYTES..]);
    key.into()
}

/// Returns the key of the mark that a key of the index of marks names.
pub(crate) fn mark_of_expiry(key: &[u8]) -> Option<Bytes> {
    let after_kind = key.strip_prefix(&[MARK_EXPIRIES])?;
    let from_user = after_kind.get(DUE_TIME_BYTES..)?;
    Some([&[RECORDS][..], from_user].concat().into())
}

/// Returns the time in a key of the due index; `None` for other keys.
#[inline]
pub fn due_time(key: &[u8]) -> Option<u64> {
    let after_kind = key.strip_prefix(&[DUE])?;
    let due_at_ms = after_kind.first_chunk::<DUE_TIME_BYTES>()?;
    Some(u64::from_be_bytes(*due_at_ms))
}

/// Returns the timer or the queue that a key of the due index names.
pub fn id_of_due(key: &[u8]) -> Option<TimerId> {
    let after_kind = key.strip_prefix(&[DUE])?;
    let (id, _) = parse(after_kind.get(DUE_TIME_BYTES..)?)?;
    Some(id)
}

/// Returns the timer or the message that has this key; `None` for other keys.
pub fn id_of_record(key: &[u8]) -> Option<TimerId> {
    let (mut id, after_receiver) = parse(key.strip_prefix(&[RECORDS])?)?;

    // The key of a queue has no sequence, and so names no message.
    let is_message = !id.receiver.is_empty();
    if is_message {
        id.sequence = u64::from_be_bytes(after_receiver.try_into().ok()?);
    }
    Some(id)
}

/// Returns the user to whom any of these keys belongs; `None` for other keys.
pub(crate) fn user_of_key(key: &[u8]) -> Option<Vec<u8>> {
    let from_user = match *key.first()? {
        RECORDS => &key[KIND_BYTES..],
        DUE | MARK_EXPIRIES => key.get(KIND_BYTES + DUE_TIME_BYTES..)?,
        _ => return None,
    };
    let (user, _) = unescape(from_user)?;
    Some(user)
}

/// Parses a key from its user on. Also returns the bytes after a receiver.
fn parse(key: &[u8]) -> Option<(TimerId, &[u8])> {
    let (user, after_user) = unescape(key)?;
    let mut id = TimerId {
        user: user.into(),
        ..TimerId::default()
    };

    match after_user {
        [TIMER, name @ ..] => {
            id.name = Bytes::copy_from_slice(name);
            Some((id, &[]))
        }
        [MESSAGES, from_receiver @ ..] => {
            let (receiver, after_receiver) = unescape(from_receiver)?;
            id.receiver = receiver.into();
            Some((id, after_receiver))
        }
        _ => None,
    }
}
