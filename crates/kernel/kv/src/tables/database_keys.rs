//! Encodes the keys of databases in `TABLE_OBJECTS`.
//!
//! ```text
//! 1, dbfile, user, dbname            a database's entry; entries are sorted by dbfile, user and dbname
//! 2, dbfile, user, dbname, number    a page, counted from 1; all pages of a set are adjacent
//! 3, dbfile, user, dbname, set, number   the same in a set above 0, which the entry names
//! 4, dbfile, user, dbname, set       the record of a set that is staged, replaced or being merged
//! ```
//!
//! [`page_sets`](crate::page_sets) explains the sets and their records.
//!
//! Numbers are 4 bytes and sets 8, big-endian. In a string, each byte 0 is followed by a byte 255,
//! and the bytes 0 and 1 mark the end. Strings may therefore contain any bytes, and are sorted byte
//! by byte. A string comes before longer ones that begin with it.

use std::borrow::Cow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::v1::SlotRange;

use super::DatabaseId;
use crate::state::encoding::decode_message;

const ENTRIES: u8 = 1;
const PAGES: u8 = 2;
const PAGES_OF_SETS: u8 = 3;
/// The first byte of the records of sets that no database uses.
pub const UNUSED_SETS: u8 = 4;

const ESCAPED: u8 = 0xff;
const END: u8 = 0x01;

/// Length of the first byte of a key in `TABLE_OBJECTS`, which says what the entry holds.
pub(super) const KIND_BYTES: usize = 1;
/// Length of the mark at the end of a string.
pub(super) const END_BYTES: usize = 2;
const DBFILE_BYTES: usize = size_of::<u32>();
const SET_BYTES: usize = size_of::<u64>();
const PAGE_NUMBER_BYTES: usize = size_of::<u32>();

/// Decodes a database's entry.
pub fn decode_entry(stored: &[u8]) -> Result<StoredDatabase, Failure> {
    decode_message(stored, "a SQL database's stored metadata")
}

/// Returns the key of a database's entry.
pub fn entry_key(id: &DatabaseId) -> Vec<u8> {
    key(ENTRIES, id)
}

/// Returns the common prefix of the keys of a database's pages: everything before the page's
/// number. The keys of set 0 leave the set out.
pub fn page_prefix(id: &DatabaseId, set: u64) -> Vec<u8> {
    match set {
        0 => key(PAGES, id),
        _ => [&key(PAGES_OF_SETS, id)[..], &set.to_be_bytes()].concat(),
    }
}

/// Returns the key of the record of a set that no database uses.
pub fn set_record_key(id: &DatabaseId, set: u64) -> Bytes {
    [&key(UNUSED_SETS, id)[..], &set.to_be_bytes()]
        .concat()
        .into()
}

/// Returns the database and the set whose record has this key; `None` for other keys.
pub fn set_of_record(key: &[u8]) -> Option<(DatabaseId, u64)> {
    let (id, after_name) = parse(key.strip_prefix(&[UNUSED_SETS])?)?;
    let set = u64::from_be_bytes(after_name.try_into().ok()?);
    Some((id, set))
}

/// Returns the prefixes of a database's entry and of all its pages.
pub fn prefixes_of(id: &DatabaseId) -> [Vec<u8>; 3] {
    [ENTRIES, PAGES, PAGES_OF_SETS].map(|kind| key(kind, id))
}

/// Returns the key of a page, counted from 1.
pub fn page_key(prefix: &[u8], number: u32) -> Bytes {
    [prefix, &number.to_be_bytes()].concat().into()
}

/// Returns the first key after all keys that begin with `prefix`. The result is empty if there is
/// no such key, since the prefix has no byte below 255.
pub fn past(prefix: &[u8]) -> Vec<u8> {
    // The last byte that can be raised is raised, and those after it are dropped.
    let mut end = prefix.to_vec();
    while end.last() == Some(&u8::MAX) {
        end.pop();
    }
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

/// Returns the common prefix of the entries in one dbfile whose users' names begin with
/// `user_prefix`. Without a dbfile, returns the prefix of all entries.
pub fn entries_prefix(dbfile: Option<u32>, user_prefix: &[u8]) -> Vec<u8> {
    let mut prefix = vec![ENTRIES];
    if let Some(dbfile) = dbfile {
        prefix.extend(dbfile.to_be_bytes());
        escape(&mut prefix, user_prefix);
    }
    prefix
}

/// Returns prefixes of a user's keys in ascending order. A user may have any dbfile, so these are
/// only the prefixes that can be the next one from the key `from` on.
pub(super) fn user_prefixes_near(user: &[u8], from: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let dbfile_bytes =
        std::array::from_fn(|index| from.get(KIND_BYTES + index).copied().unwrap_or(0));
    let current_dbfile = u32::from_be_bytes(dbfile_bytes);
    let dbfiles = [0, current_dbfile, current_dbfile.saturating_add(1)];

    (ENTRIES..=UNUSED_SETS).flat_map(move |kind| {
        dbfiles.map(|dbfile| {
            let mut prefix = vec![kind];
            prefix.extend(dbfile.to_be_bytes());
            with_string(prefix, user)
        })
    })
}

/// Returns the database whose entry has this key; `None` if this is not the key of an entry.
pub fn database_of_entry(key: &[u8]) -> Option<DatabaseId> {
    let (id, after_name) = parse(key.strip_prefix(&[ENTRIES])?)?;
    after_name.is_empty().then_some(id)
}

/// Like [`database_of_entry`], but reads only the dbfile.
#[inline]
pub(super) fn dbfile_of_entry(key: &[u8]) -> Option<u32> {
    let dbfile = key.strip_prefix(&[ENTRIES])?.first_chunk()?;
    Some(u32::from_be_bytes(*dbfile))
}

/// Returns the database whose page has this key; `None` if this is not the key of a page.
pub fn database_of_page(key: &[u8]) -> Option<DatabaseId> {
    let (&kind, after_kind) = key.split_first()?;
    let (id, after_name) = parse(after_kind)?;
    is_page(kind, after_name).then_some(id)
}

/// Whether a key with this first byte, and these bytes after the database's name, is a page's.
#[inline]
fn is_page(kind: u8, after_name: &[u8]) -> bool {
    match kind {
        PAGES => after_name.len() == PAGE_NUMBER_BYTES,
        PAGES_OF_SETS => after_name.len() == SET_BYTES + PAGE_NUMBER_BYTES,
        _ => false,
    }
}

/// Returns the user of an entry's key, and with `with_pages` also that of a page's. Each read and
/// write of a database asks this, so it allocates only for names with a byte 0.
pub(super) fn user_of_key(key: &[u8], with_pages: bool) -> Option<Cow<'_, [u8]>> {
    let after_dbfile = key.get(KIND_BYTES + DBFILE_BYTES..)?;
    let (user, after_user) = unescape_borrowed(after_dbfile)?;
    let (dbname, after_name) = unescape_borrowed(after_user)?;
    if str::from_utf8(&dbname).is_err() {
        return None;
    }

    let kind = key[0];
    let is_entry = kind == ENTRIES && after_name.is_empty();
    if is_entry || (with_pages && is_page(kind, after_name)) {
        return Some(user);
    }
    None
}

/// Returns the slot of the database to which an entry or a page belongs.
pub fn slot_of_key(key: &[u8]) -> Option<SlotRange> {
    let (id, _) = parse(key.get(KIND_BYTES..)?)?;
    Some(SlotRange::of_user(&id.user))
}

/// Parses the database's name in a key whose first byte has been removed. Also returns the bytes
/// after the name.
fn parse(key: &[u8]) -> Option<(DatabaseId, &[u8])> {
    let (dbfile, after_dbfile) = key.split_first_chunk::<DBFILE_BYTES>()?;
    let (user, after_user) = unescape(after_dbfile)?;
    let (dbname, after_name) = unescape(after_user)?;

    let dbname = String::from_utf8(dbname).ok()?;
    let id = DatabaseId::new(u32::from_be_bytes(*dbfile), user, dbname);
    Some((id, after_name))
}

/// Encodes a key up to the end of the database's name, and leaves room for a page's number.
fn key(kind: u8, id: &DatabaseId) -> Vec<u8> {
    const FIXED_BYTES: usize = KIND_BYTES + DBFILE_BYTES + 2 * END_BYTES + PAGE_NUMBER_BYTES;
    let mut key = Vec::with_capacity(FIXED_BYTES + id.user.len() + id.dbname.len());
    key.push(kind);
    key.extend(id.dbfile.to_be_bytes());
    push_string(&mut key, &id.user);
    push_string(&mut key, id.dbname.as_bytes());
    key
}

/// Appends a string to a key, with the mark at its end.
pub(super) fn push_string(key: &mut Vec<u8>, text: &[u8]) {
    escape(key, text);
    key.extend([0, END]);
}

/// Returns a prefix followed by a string, with the mark at its end.
pub(crate) fn with_string(mut prefix: Vec<u8>, text: &[u8]) -> Vec<u8> {
    push_string(&mut prefix, text);
    prefix
}

/// Appends a string without the mark at its end. Each byte 0 is followed by [`ESCAPED`].
fn escape(into: &mut Vec<u8>, text: &[u8]) {
    for &byte in text {
        into.push(byte);
        if byte == 0 {
            into.push(ESCAPED);
        }
    }
}

/// Like [`unescape`], but copies only a string that contains a byte 0.
pub(super) fn unescape_borrowed(bytes: &[u8]) -> Option<(Cow<'_, [u8]>, &[u8])> {
    let first_zero = bytes.iter().position(|byte| *byte == 0)?;
    let (text, from_zero) = bytes.split_at(first_zero);
    if let [0, END, after_text @ ..] = from_zero {
        return Some((Cow::Borrowed(text), after_text));
    }

    let (text, after_text) = unescape(bytes)?;
    Some((Cow::Owned(text), after_text))
}

/// Decodes the string with which `bytes` begins, and also returns the bytes after it. Returns
/// `None` if it is malformed or has no end.
pub(crate) fn unescape(bytes: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut text = Vec::new();
    let mut rest = bytes;
    loop {
        match rest {
            [0, ESCAPED, more @ ..] => {
                text.push(0);
                rest = more;
            }
            [0, END, more @ ..] => return Some((text, more)),
            [0, ..] | [] => return None,
            [byte, more @ ..] => {
                text.push(*byte);
                rest = more;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_id() -> impl Strategy<Value = DatabaseId> {
        let user = proptest::collection::vec(
            prop_oneof![Just(0u8), Just(1), Just(0xff), any::<u8>()],
            1..6,
        );
        (any::<u32>(), user, "[a-z\\x00]{1,4}")
            .prop_map(|(dbfile, user, dbname)| DatabaseId::new(dbfile, user, dbname))
    }

    proptest! {
        #[test]
        fn keys_sort_as_databases_do_and_read_back(left in any_id(), right in any_id()) {
            prop_assert_eq!(entry_key(&left).cmp(&entry_key(&right)), left.cmp(&right));
            prop_assert_eq!(database_of_entry(&entry_key(&left)), Some(left.clone()));
            let pages = page_prefix(&left, 0);
            prop_assert!(page_key(&pages, 258) > page_key(&pages, 3));
            prop_assert!(page_key(&pages, u32::MAX)[..] < past(&pages)[..]);
            if left != right {
                let other = page_key(&page_prefix(&right, 0), 1);
                prop_assert!(other[..] < pages[..] || other[..] >= past(&pages)[..], "ranges do not overlap");
            }
        }

        #[test]
        fn a_users_prefix_finds_exactly_those_users(id in any_id(), length in 0usize..4) {
            let begin = &id.user[..length.min(id.user.len())];
            let prefix = entries_prefix(Some(id.dbfile), begin);
            prop_assert!(entry_key(&id).starts_with(&prefix));
            let other = DatabaseId { user: [&[begin, &[7]].concat()[..], b"x"].concat().into(), ..id.clone() };
            prop_assert!(entry_key(&other).starts_with(&prefix));
            let elsewhere = DatabaseId { user: [b"z", begin].concat().into(), ..id };
            let key = entry_key(&elsewhere);
            prop_assert_eq!(key >= prefix && key < past(&prefix), elsewhere.user.starts_with(begin));
        }
    }

    #[test]
    fn broken_keys_name_no_database() {
        for broken in [
            &b""[..],
            &[1],
            &[1, 0, 0, 0, 0],
            &[1, 0, 0, 0, 0, 7, 0],
            &[2, 0, 0, 0, 0, 7, 0, 1, 7, 0, 1],
        ] {
            assert_eq!(database_of_entry(broken), None, "{broken:?}");
        }
    }

    #[test]
    fn entries_and_pages_name_their_user_whatever_its_bytes() {
        for user in [&b"ada"[..], b"a\0\x01", b"\0"] {
            let id = DatabaseId::new(1, user.to_vec(), "no\0tes");
            assert_eq!(user_of_key(&entry_key(&id), false).as_deref(), Some(user));
            for page in [0, 7].map(|set| page_key(&page_prefix(&id, set), 1)) {
                assert_eq!(
                    (
                        user_of_key(&page, true).as_deref(),
                        user_of_key(&page, false)
                    ),
                    (Some(user), None)
                );
            }
            assert_eq!(user_of_key(&set_record_key(&id, 7), true), None);
        }
    }
}
