//! The format of a tree's pages. They are searched and changed as bytes, since decoding one would
//! cost more than most commands do.
//!
//! ```text
//! page    level (1 byte; 0: a leaf) · elements below it (8 bytes, little-endian) · entries
//! entry   length of the key · length of the value · key · value                  (numbers are varints)
//! ```
//!
//! Above the leaves, a value is a child's number and its count of elements. Its key is a lower
//! bound, except for the first child.

use std::ops::Range;

use prost::encoding::encode_varint;

pub(super) const HEADER_BYTES: usize = 9;
pub(super) const EMPTY: &[u8] = &[0; HEADER_BYTES];

#[derive(Clone)]
pub(super) struct Entry<'p> {
    pub(super) key: &'p [u8],
    pub(super) value: &'p [u8],
    /// Its place in the page.
    pub(super) bytes: Range<usize>,
    /// The ranks of its elements, among those below the page.
    pub(super) ranks: Range<u64>,
    /// The number of its page; 0 in a leaf.
    pub(super) child: u64,
}

#[inline]
pub(crate) fn varint(bytes: &[u8], at: &mut usize) -> u64 {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = bytes[*at];
        *at += 1;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

pub(super) fn is_leaf(page: &[u8]) -> bool {
    page[0] == 0
}

pub(super) fn count(page: &[u8]) -> u64 {
    page[1..]
        .first_chunk()
        .map_or(0, |count| u64::from_le_bytes(*count))
}

pub(super) fn entries(page: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    let mut at = HEADER_BYTES;
    let mut rank = 0;
    std::iter::from_fn(move || {
        let start = (at < page.len()).then_some(at)?;
        let key_bytes = varint(page, &mut at) as usize;
        let value_bytes = varint(page, &mut at) as usize;
        let (key, value) = page[at..at + key_bytes + value_bytes].split_at(key_bytes);
        let mut inner = 0;
        let (child, count) = if is_leaf(page) {
            (0, 1)
        } else {
            (varint(value, &mut inner), varint(value, &mut inner))
        };
        at += key_bytes + value_bytes;
        rank += count;
        Some(Entry {
            key,
            value,
            bytes: start..at,
            ranks: rank - count..rank,
            child,
        })
    })
}

pub(super) fn push(entries: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    entries.reserve(6 + key.len() + value.len());
    encode_varint(key.len() as u64, entries);
    encode_varint(value.len() as u64, entries);
    entries.extend_from_slice(key);
    entries.extend_from_slice(value);
}

pub(super) fn push_child(entries: &mut Vec<u8>, bound: &[u8], number: u64, count: u64) {
    let mut value = Vec::with_capacity(20);
    encode_varint(number, &mut value);
    encode_varint(count, &mut value);
    push(entries, bound, &value);
}

pub(super) fn new(level: u8, count: u64, entries: &[u8]) -> Vec<u8> {
    [&[level][..], &count.to_le_bytes(), entries].concat()
}

/// Returns a page with other entries in place of some, and with this count.
pub(super) fn splice(page: &[u8], bytes: Range<usize>, entries: &[u8], count: u64) -> Vec<u8> {
    [
        &page[..1],
        &count.to_le_bytes(),
        &page[HEADER_BYTES..bytes.start],
        entries,
        &page[bytes.end..],
    ]
    .concat()
}

/// Returns two halves, and between them the lower bound of the second; `None` if there are too few
/// entries.
pub(super) fn split(page: &[u8]) -> Option<(Vec<u8>, &[u8], Vec<u8>)> {
    // With two children on each side, even huge keys cannot make the tree deep.
    let all = Vec::from_iter(entries(page));
    let least = if is_leaf(page) { 1 } else { 2 };
    let middle = (least..=all.len().checked_sub(least)?)
        .min_by_key(|at| all[*at].bytes.start.abs_diff(page.len() / 2))?;
    let Entry {
        key, bytes, ranks, ..
    } = &all[middle];
    let shared = key
        .iter()
        .zip(all[middle - 1].key)
        .take_while(|(one, other)| one == other)
        .count();
    let bound = if is_leaf(page) {
        &key[..key.len().min(shared + 1)]
    } else {
        *key
    };
    let left = new(page[0], ranks.start, &page[HEADER_BYTES..bytes.start]);
    Some((
        left,
        bound,
        new(page[0], count(page) - ranks.start, &page[bytes.start..]),
    ))
}
