//! Encodes pages for storage, by removing the longest run of zeros.
//!
//! SQLite fills a page from both ends, and the unused space in the middle contains zeros. In a tiny
//! database, most bytes are zeros of this kind, which need not be replicated or stored.
//!
//! ```text
//! 2 bytes, big-endian: bytes before the run │ those bytes │ the bytes after the run
//! ```

use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::Failure;

/// The bytes with which the stored form begins. It adds no more than these to a page.
pub(crate) const HEADER_BYTES: usize = 2;
/// Maximum number of bytes before the run, since this number must fit in the header. No page needs
/// more: the largest page is 64 KiB, and if there is no run, this number is 0.
const HEAD_MAX: usize = u16::MAX as usize;

/// Encodes a page. Equal pages have equal encodings.
pub(crate) fn encode(page: &[u8]) -> Bytes {
    let Range { start, end } = longest_run_of_zeros(page);
    let mut stored = Vec::with_capacity(HEADER_BYTES + page.len() - (end - start));
    stored.extend((start as u16).to_be_bytes());
    stored.extend_from_slice(&page[..start]);
    stored.extend_from_slice(&page[end..]);
    stored.into()
}

/// Decodes a stored page into `page`. Returns false if the stored bytes are invalid or do not fit.
#[must_use]
pub(crate) fn decode(stored: &[u8], page: &mut [u8]) -> bool {
    let Some((length, contents)) = stored.split_first_chunk::<HEADER_BYTES>() else {
        return false;
    };
    let head_bytes = usize::from(u16::from_be_bytes(*length));
    let Some((head, tail)) = contents.split_at_checked(head_bytes) else {
        return false;
    };
    if contents.len() > page.len() {
        return false;
    }

    let tail_start = page.len() - tail.len();
    page[..head.len()].copy_from_slice(head);
    page[head.len()..tail_start].fill(0);
    page[tail_start..].copy_from_slice(tail);
    true
}

/// Reads a number of two bytes in SQLite's format; `None` if there are too few bytes.
pub(crate) fn u16_at(bytes: &[u8], offset: usize) -> Option<usize> {
    let field = bytes.get(offset..)?.first_chunk()?;
    Some(u16::from_be_bytes(*field).into())
}

/// Like [`u16_at`], for a number of four bytes.
pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> Option<usize> {
    let field = bytes.get(offset..)?.first_chunk()?;
    Some(u32::from_be_bytes(*field) as usize)
}

/// Returns the failure for a stored page that cannot be read.
pub(crate) fn damaged(number: u32, problem: &str) -> Failure {
    Failure::internal(format!(
        "page {number} of a SQL database is {problem}; look for a damaged replica with `cirrus \
         cluster verify`, or restore the database's user from a backup with `cirrus restore-user`"
    ))
}

/// Returns the longest run, or the first one if several are equally long. Returns `0..0` if there
/// is none.
fn longest_run_of_zeros(page: &[u8]) -> Range<usize> {
    let mut longest_start = 0;
    let mut longest_length = 0;
    let mut position = 0;
    while let Some(offset) = memchr::memchr(0, &page[position..]) {
        let start = position + offset;
        if start > HEAD_MAX {
            break;
        }

        let length = leading_zeros(&page[start..]);
        if length > longest_length {
            longest_start = start;
            longest_length = length;
        }

        // Stop once the remaining bytes are too few for a longer run.
        position = start + length;
        if page.len() - position <= longest_length {
            break;
        }
    }
    longest_start..longest_start + longest_length
}

/// Counts the zeros at the beginning, a word at a time: a new database consists mostly of them.
fn leading_zeros(bytes: &[u8]) -> usize {
    const WORD_BYTES: usize = 8;
    let (words, _) = bytes.as_chunks::<WORD_BYTES>();
    let zero_words = words
        .iter()
        .take_while(|word| u64::from_ne_bytes(**word) == 0);
    let in_words = zero_words.count() * WORD_BYTES;
    in_words
        + bytes[in_words..]
            .iter()
            .take_while(|byte| **byte == 0)
            .count()
}

/// A fuzz target (crates/tools/fuzz).
#[doc(hidden)]
pub fn fuzz_page(bytes: &[u8]) {
    let mut page = vec![0; bytes.len()];
    // Arbitrary bytes may be refused, but must not cause a panic.
    let _ = decode(bytes, &mut page);
    assert!(decode(&encode(bytes), &mut page) && page == bytes);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn round_trip(page: &[u8]) -> usize {
        let stored = encode(page);
        let mut decoded = vec![0xaa; page.len()];
        assert!(decode(&stored, &mut decoded));
        assert!(decoded == page);
        stored.len()
    }

    #[test]
    fn zeros_take_no_room() {
        assert_eq!(round_trip(&[0; 4096]), 2);
        assert_eq!(round_trip(&[7; 4096]), 4098);
        let mut page = vec![0; 65536];
        page[..100].fill(1);
        page[65000..].fill(2);
        assert_eq!(round_trip(&page), 2 + 100 + 536);
        page.fill(3);
        page[65535] = 0;
        round_trip(&page);
    }

    proptest! {
        #[test]
        fn every_page_reads_back(runs in proptest::collection::vec((any::<bool>(), 1usize..40), 1..40)) {
            let page: Vec<u8> =
                runs.iter().enumerate().flat_map(|(n, (zero, length))| vec![if *zero { 0 } else { n as u8 }; *length]).collect();
            let longest = page.split(|byte| *byte != 0).map(<[u8]>::len).max().unwrap_or(0);
            prop_assert_eq!(round_trip(&page), 2 + page.len() - longest);
        }

        #[test]
        fn what_is_no_page_is_refused_or_fills_the_page(stored in proptest::collection::vec(any::<u8>(), 0..80)) {
            let mut page = [0; 64];
            let decoded = decode(&stored, &mut page);
            prop_assert!(!decoded || stored.len() <= 66);
        }
    }
}
