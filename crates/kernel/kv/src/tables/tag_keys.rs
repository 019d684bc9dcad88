//! Encodes the keys of the [tag index](crate::users::tag_index) in `TABLE_OBJECTS`.
//!
//! ```text
//! 10, user, key    without a value: a key whose hash tag is not at its beginning
//! 11, user, key    the same for the entry of a database whose dbfile is not 0
//! ```
//!
//! The user is written as in [`database_keys`]. The entries have no
//! [owner](super::owner_of), so they are not sealed, locked or counted towards quotas.

use bytes::Bytes;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::SlotRange;

use super::database_keys::{self, entries_prefix, past, unescape_borrowed, with_string};
use crate::KeyRange;

/// The first byte of the entries for keys.
pub(crate) const KEYS: u8 = 10;
/// The first byte of the entries for databases.
pub(crate) const DATABASES: u8 = 11;

/// Whether an entry belongs to the tag index.
pub fn is_tag_entry(table: Table, key: &[u8]) -> bool {
    table == Table::Objects && matches!(key.first(), Some(&(KEYS | DATABASES)))
}

/// Returns the common prefix of the entries for a user's keys.
pub fn user_prefix(user: &[u8]) -> Vec<u8> {
    with_string(vec![KEYS], user)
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
    let (_user, key) = unescape_borrowed(index_key.strip_prefix(&[KEYS])?)?;
    Some(key)
}

/// Returns the common prefix of the entries for a user's databases.
pub(crate) fn databases_prefix(user: &[u8]) -> Vec<u8> {
    with_string(vec![DATABASES], user)
}

/// Returns the range of the databases' entries that are indexed. One seek finds those in dbfile 0.
pub fn indexed_databases() -> KeyRange {
    KeyRange {
        start: entries_prefix(Some(1), &[]).into(),
        end: past(&entries_prefix(None, &[])).into(),
    }
}

/// Like [`index_key`], for a key of any table.
#[inline]
pub fn index_key_in(table: Table, key: &[u8]) -> Option<Bytes> {
    match table {
        Table::Data => index_key(key),
        Table::Objects if database_keys::dbfile_of_entry(key)? != 0 => {
            let user = database_keys::user_of_key(key, false)?;
            Some([&databases_prefix(&user), key].concat().into())
        }
        _ => None,
    }
}

/// Returns the slot of the key or the database that an entry names.
pub(super) fn slot_of_entry(index_key: &[u8]) -> Option<SlotRange> {
    let Some(after_kind) = index_key.strip_prefix(&[DATABASES]) else {
        return indexed_key(index_key).map(SlotRange::of_key);
    };
    let (_user, entry_key) = unescape_borrowed(after_kind)?;
    database_keys::slot_of_key(entry_key)
}
