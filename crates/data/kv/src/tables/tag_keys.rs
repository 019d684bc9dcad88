//! Encodes the keys of the [tag index](crate::users::tag_index) in `TABLE_OBJECTS`.
//!
//! ```text
//! 10, user, key    without a value: a key whose hash tag is not at its beginning
//! ```
//!
//! The user is written as in [`database_keys`](super::database_keys). The entries have no
//! [owner](super::owner_of), so they are not sealed, locked or counted towards quotas.

use bytes::Bytes;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::routing::routing_key;

use super::database_keys::{push_string, unescape_borrowed};

/// The first byte of all entries.
pub(crate) const ENTRIES: u8 = 10;

/// Whether an entry belongs to the tag index.
pub fn is_tag_entry(table: Table, key: &[u8]) -> bool {
    table == Table::Objects && key.first() == Some(&ENTRIES)
}

/// Returns the common prefix of a user's entries.
pub fn user_prefix(user: &[u8]) -> Vec<u8> {
    let mut prefix = vec![ENTRIES];
    push_string(&mut prefix, user);
    prefix
}

/// Returns a key's entry; `None` if the key begins with its hash tag, or has none.
#[inline]
pub fn index_key(key: &[u8]) -> Option<Bytes> {
    if key.starts_with(b"{") {
        return None;
    }
    let user = routing_key(key);
    if user.len() == key.len() {
        return None;
    }
    Some([&user_prefix(user), key].concat().into())
}

/// Returns the key that an entry of the tag index names; `None` for other objects.
pub fn indexed_key(index_key: &[u8]) -> Option<&[u8]> {
    let (_user, key) = unescape_borrowed(index_key.strip_prefix(&[ENTRIES])?)?;
    Some(key)
}
