//! Encodes the keys of the [stash](crate::stash). They follow the [timers' keys](super::timer_keys)
//! of one user.
//!
//! ```text
//! 5, "_stash", 3         the size of the stash: 8 bytes, big-endian
//! 5, "_stash", 4, key    a value
//! ```

use bytes::Bytes;

use super::timer_keys::user_prefix;

/// The user to whom the stash belongs.
pub const USER: &[u8] = b"_stash";
const SIZE: u8 = 3;
const ENTRIES: u8 = 4;

pub(crate) fn size_key() -> Bytes {
    [&user_prefix(USER)[..], &[SIZE]].concat().into()
}

/// Returns what comes before the key of each value.
pub fn entries_prefix() -> Vec<u8> {
    [&user_prefix(USER)[..], &[ENTRIES]].concat()
}

pub(crate) fn entry_key(key: &[u8]) -> Bytes {
    [&entries_prefix()[..], key].concat().into()
}
