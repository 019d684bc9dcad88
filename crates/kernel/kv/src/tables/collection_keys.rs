//! Encodes the keys of collections' pages in `TABLE_OBJECTS`. They contain no field and no member,
//! since only values are encrypted.
//!
//! ```text
//! 7, user, set, 0         the key that holds the collection
//! 7, user, set, number    a page of its tree or, with the highest numbers, a free list
//! 8, user, set            the record of a set that may be unused
//! ```
//!
//! [`page_sets`](crate::page_sets) explains the sets and their records.
//!
//! The user is a routing key, written as in [`database_keys`](super::database_keys). Numbers have 8
//! bytes, big-endian.

use std::borrow::Cow;

use bytes::Bytes;
use cirrus_proto::internal::v1::Table;

use super::database_keys::{END_BYTES, KIND_BYTES, push_string, unescape_borrowed, with_string};

const PAGES: u8 = 7;
/// The first byte of the records of sets that may be unused.
pub const RECORDS: u8 = 8;

/// Whether an entry is a collection's page, or the record of a set of them.
#[inline]
pub fn is_collection_entry(table: Table, key: &[u8]) -> bool {
    table == Table::Objects && matches!(key.first(), Some(&(PAGES | RECORDS)))
}

/// Returns the prefixes of a user's pages and records, in ascending order.
pub(super) fn user_prefixes(user: &[u8]) -> [Vec<u8>; 2] {
    [PAGES, RECORDS].map(|kind| with_string(vec![kind], user))
}

/// The name of one collection's pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageSet<'u> {
    /// The routing key of the collection's key.
    pub user: Cow<'u, [u8]>,
    /// Above 0.
    pub id: u64,
}

impl<'u> PageSet<'u> {
    /// Names a set.
    pub fn new(user: &'u [u8], id: u64) -> Self {
        PageSet {
            user: user.into(),
            id,
        }
    }

    /// Returns the set of a record's key, or the set and the number of a page's.
    pub fn parse(key: &'u [u8]) -> Option<(Self, Option<u64>)> {
        if !is_collection_entry(Table::Objects, key) {
            return None;
        }
        let (user, after_user) = unescape_borrowed(&key[KIND_BYTES..])?;
        let (id, after_id) = after_user.split_first_chunk()?;
        let set = PageSet {
            user,
            id: u64::from_be_bytes(*id),
        };

        // The key of a record ends after the id.
        let page_number = after_id.try_into().ok().map(u64::from_be_bytes);
        Some((set, page_number))
    }

    /// Returns the key of a page.
    pub fn page_key(&self, number: u64) -> Bytes {
        self.key(PAGES, &number.to_be_bytes())
    }

    /// Returns the key of its record.
    pub fn record_key(&self) -> Bytes {
        self.key(RECORDS, &[])
    }

    fn key(&self, kind: u8, suffix: &[u8]) -> Bytes {
        const FIXED_BYTES: usize = KIND_BYTES + END_BYTES + size_of::<u64>();
        let mut key = Vec::with_capacity(FIXED_BYTES + self.user.len() + suffix.len());
        key.push(kind);
        push_string(&mut key, &self.user);
        key.extend_from_slice(&self.id.to_be_bytes());
        key.extend_from_slice(suffix);
        key.into()
    }
}
