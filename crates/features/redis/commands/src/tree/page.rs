//! The format of a tree's pages. They are searched and changed as bytes, since decoding one would
//! cost more than most commands do.
//!
//! ```text
//! page    level (1 byte; 0: a leaf) · elements below it (8 bytes, little-endian) · entries
//! entry   length of the key · length of the value · key · value      (numbers are varints)
//! ```
//!
//! In a leaf, an entry is an element. In an inner page, an entry's value is a child's number and
//! its count of elements. Its key is a lower bound for the child's keys, except for the first
//! child.

use std::ops::Range;

use prost::encoding::{encode_varint, encoded_len_varint};

const HEADER_BYTES: usize = 9;
/// A leaf without elements.
pub(super) const EMPTY: &[u8] = &[0; HEADER_BYTES];

/// The length of the longest varint.
pub(crate) const VARINT_BYTES_MAX: usize = 10;
/// Room for the two lengths of an entry, if each is below 2 MiB.
const LENGTHS_BYTES: usize = 6;

/// An element in a leaf, or a child in an inner page.
pub(super) struct Entry<'p> {
    pub(super) key: &'p [u8],
    pub(super) value: &'p [u8],
    /// Its place in the page.
    pub(super) bytes: Range<usize>,
    /// The ranks of its elements, among those below the page.
    pub(super) ranks: Range<u64>,
    /// The number of the child's page; 0 in a leaf.
    pub(super) child: u64,
}

impl<'p> Entry<'p> {
    pub(super) fn is_first(&self) -> bool {
        self.bytes.start == HEADER_BYTES
    }

    pub(super) fn link(&self) -> Link<'p> {
        Link {
            lower_bound: self.key,
            number: self.child,
        }
    }

    /// Returns those of the page's ranks that this child has, counted within the child.
    pub(super) fn ranks_in_child(&self, ranks: &Range<u64>) -> Range<u64> {
        let start = ranks.start.saturating_sub(self.ranks.start);
        let end = ranks.end.min(self.ranks.end) - self.ranks.start;
        start..end
    }
}

/// How a parent refers to a child, apart from the count.
#[derive(Clone, Copy)]
pub(super) struct Link<'k> {
    pub(super) lower_bound: &'k [u8],
    pub(super) number: u64,
}

/// Reads the varint at an offset, and moves the offset past it.
// A search reads up to four for each entry, and a call would cost more than each of them.
#[inline(always)]
pub(crate) fn read_varint(bytes: &[u8], offset: &mut usize) -> u64 {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = bytes[*offset];
        *offset += 1;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

/// Returns a page's height above the leaves.
pub(super) fn level(page: &[u8]) -> u8 {
    page[0]
}

pub(super) fn is_leaf(page: &[u8]) -> bool {
    level(page) == 0
}

/// Returns the number of elements in a page, or in the leaves below it.
pub(super) fn count(page: &[u8]) -> u64 {
    let count = page[1..].first_chunk();
    count.map_or(0, |count| u64::from_le_bytes(*count))
}

/// Returns a page's entries, in their order.
pub(super) fn entries(page: &[u8]) -> Entries<'_> {
    Entries {
        page,
        offset: HEADER_BYTES,
        rank: 0,
    }
}

/// Returns the entry that begins at an offset. Its ranks are counted from its own first element.
pub(super) fn entry_at(page: &[u8], offset: usize) -> Entry<'_> {
    let mut rest = Entries {
        page,
        offset,
        rank: 0,
    };
    rest.next().expect("the offset is that of an entry")
}

/// Decodes a page's entries, one at a time.
pub(super) struct Entries<'p> {
    page: &'p [u8],
    /// Where the next entry begins.
    offset: usize,
    /// The rank of the next entry's first element.
    rank: u64,
}

impl<'p> Iterator for Entries<'p> {
    type Item = Entry<'p>;

    #[inline(always)]
    fn next(&mut self) -> Option<Entry<'p>> {
        let start = self.offset;
        if start >= self.page.len() {
            return None;
        }

        let key_bytes = read_varint(self.page, &mut self.offset) as usize;
        let value_bytes = read_varint(self.page, &mut self.offset) as usize;
        let end = self.offset + key_bytes + value_bytes;
        let (key, value) = self.page[self.offset..end].split_at(key_bytes);

        let mut child = 0;
        let mut count = 1;
        if !is_leaf(self.page) {
            let mut offset_in_value = 0;
            child = read_varint(value, &mut offset_in_value);
            count = read_varint(value, &mut offset_in_value);
        }

        let ranks = self.rank..self.rank + count;
        self.offset = end;
        self.rank = ranks.end;
        Some(Entry {
            key,
            value,
            bytes: start..end,
            ranks,
            child,
        })
    }
}

/// Returns the entries that have any of these ranks.
pub(super) fn overlapping<'p>(page: &'p [u8], ranks: &Range<u64>) -> Vec<Entry<'p>> {
    entries(page)
        .take_while(|entry| entry.ranks.start < ranks.end)
        .filter(|entry| ranks.start < entry.ranks.end)
        .collect()
}

/// Appends an entry to some encoded ones.
pub(super) fn push_entry(entries: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    entries.reserve(LENGTHS_BYTES + key.len() + value.len());
    encode_varint(key.len() as u64, entries);
    encode_varint(value.len() as u64, entries);
    entries.extend_from_slice(key);
    entries.extend_from_slice(value);
}

/// Appends the entry for a child with `count` elements.
pub(super) fn push_child(entries: &mut Vec<u8>, link: Link<'_>, count: u64) {
    let value_bytes = encoded_len_varint(link.number) + encoded_len_varint(count);
    entries.reserve(LENGTHS_BYTES + link.lower_bound.len() + value_bytes);
    encode_varint(link.lower_bound.len() as u64, entries);
    encode_varint(value_bytes as u64, entries);
    entries.extend_from_slice(link.lower_bound);
    encode_varint(link.number, entries);
    encode_varint(count, entries);
}

/// Returns a page with these encoded entries.
pub(super) fn new(level: u8, count: u64, entries: &[u8]) -> Vec<u8> {
    [&[level][..], &count.to_le_bytes(), entries].concat()
}

/// Returns a page with other entries in place of those at `replaced`, and with this count.
pub(super) fn splice(page: &[u8], replaced: Range<usize>, entries: &[u8], count: u64) -> Vec<u8> {
    let before = &page[HEADER_BYTES..replaced.start];
    let after = &page[replaced.end..];
    [
        &[level(page)][..],
        &count.to_le_bytes(),
        before,
        entries,
        after,
    ]
    .concat()
}

/// Returns one leaf with the elements of two neighbours.
pub(super) fn merge(left: &[u8], right: &[u8]) -> Vec<u8> {
    // The first key of an inner page is no bound, so its entries could not simply be appended.
    debug_assert!(is_leaf(right), "only leaves are merged");

    let end = left.len()..left.len();
    splice(
        left,
        end,
        &right[HEADER_BYTES..],
        count(left) + count(right),
    )
}

/// The two pages into which one was split.
pub(super) struct Halves<'p> {
    pub(super) left: Vec<u8>,
    pub(super) right: Vec<u8>,
    /// The lower bound of `right`.
    pub(super) separator: &'p [u8],
}

/// Splits a page as close to its middle byte as possible; `None` if it has too few entries.
pub(super) fn split(page: &[u8]) -> Option<Halves<'_>> {
    // With two children on each side, even huge keys cannot make the tree deep.
    let entries_min = if is_leaf(page) { 1 } else { 2 };
    let entries: Vec<Entry<'_>> = entries(page).collect();
    let candidates = entries_min..=entries.len().checked_sub(entries_min)?;

    let distance_from_middle = |index: &usize| entries[*index].bytes.start.abs_diff(page.len() / 2);
    let middle = candidates.min_by_key(distance_from_middle)?;
    let last_of_left = &entries[middle - 1];
    let first_of_right = &entries[middle];

    // An inner page knows only bounds, and not its children's last keys, so it cannot shorten one.
    let separator = if is_leaf(page) {
        shortest_separator(last_of_left.key, first_of_right.key)
    } else {
        first_of_right.key
    };

    let left_count = first_of_right.ranks.start;
    let right_count = count(page) - left_count;
    let boundary = first_of_right.bytes.start;
    let left = new(level(page), left_count, &page[HEADER_BYTES..boundary]);
    let right = new(level(page), right_count, &page[boundary..]);
    debug_assert!(
        left.len() < page.len() && right.len() < page.len(),
        "each half must have entries, or splitting would never end"
    );

    Some(Halves {
        left,
        right,
        separator,
    })
}

/// Returns the shortest prefix of `upper` that is above `lower`. Between a list's empty keys, it is
/// empty, too.
fn shortest_separator<'k>(lower: &[u8], upper: &'k [u8]) -> &'k [u8] {
    let byte_pairs = lower.iter().zip(upper);
    let shared_bytes = byte_pairs.take_while(|(one, other)| one == other).count();
    &upper[..upper.len().min(shared_bytes + 1)]
}
