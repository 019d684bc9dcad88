//! The range of keys that a scan or a deletion covers.

use bytes::Bytes;
use cirrus_proto::limits::Limits;
use cirrus_proto::merge::Direction;
use cirrus_proto::{Failure, Reason};

use crate::tables::database_keys::past;

/// The keys with `start <= key < end`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// Empty: from the first key.
    pub start: Bytes,
    /// Empty: up to the last key.
    pub end: Bytes,
}

impl KeyRange {
    /// Returns the range `[start, end)`, restricted to the keys with the prefix.
    pub fn new(start: &Bytes, end: &Bytes, prefix: &Bytes) -> KeyRange {
        let whole = KeyRange {
            start: start.max(prefix).clone(),
            end: end.clone(),
        };
        whole.rest(Direction::Descending, past(prefix).into())
    }

    /// Copies the bounds of a range that is not empty.
    pub fn between(start: &[u8], end: Option<&[u8]>) -> KeyRange {
        KeyRange {
            start: Bytes::copy_from_slice(start),
            end: Bytes::copy_from_slice(end.unwrap_or_default()),
        }
    }

    /// Returns the end as a [`View`](crate::View) takes it.
    pub fn end(&self) -> Option<&[u8]> {
        Some(&self.end[..]).filter(|end| !end.is_empty())
    }

    /// Whether the range cannot contain any key.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.start >= self.end
    }

    /// Returns what a scan still has to visit at a [boundary](Direction). The range never grows.
    #[must_use]
    pub fn rest(mut self, direction: Direction, boundary: Bytes) -> KeyRange {
        let bound = match direction {
            Direction::Ascending => &mut self.start,
            Direction::Descending => &mut self.end,
        };
        if direction.compare_boundaries(bound, &boundary).is_lt() {
            *bound = boundary;
        }
        self
    }
}

/// Checks the size of a field that bounds a range. Fails with `KEY_TOO_LARGE`.
pub fn check_bound(field: &str, bound: &[u8], limits: &Limits) -> Result<(), Failure> {
    // A scan may continue at the successor of the longest key, which is one byte longer.
    let limit_bytes = limits.key_bytes + 1;
    Failure::check_size(Reason::KeyTooLarge, field, bound.len(), limit_bytes)
}

/// Returns the longest prefix that all keys with `start <= key < end` have. An empty `end` stands
/// for no end.
pub fn common_prefix<'k>(start: &'k [u8], end: &[u8]) -> &'k [u8] {
    let shared = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    let leading_ff = |bytes: &[u8]| bytes.iter().take_while(|byte| **byte == u8::MAX).count();

    match (&start[shared..], &end[shared..]) {
        // All keys from "ab" up to "ac" begin with "ab". No byte is above 0xFF, so they also have
        // the bytes 0xFF that follow in `start`.
        ([last, after @ ..], [next]) if last.checked_add(1) == Some(*next) => {
            &start[..shared + 1 + leading_ff(after)]
        }
        // The range has no end.
        (_, []) if shared == 0 => &start[..leading_ff(start)],
        _ => &start[..shared],
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    fn range(start: &'static str, end: &'static str, prefix: &'static str) -> KeyRange {
        KeyRange::new(&start.into(), &end.into(), &prefix.into())
    }

    #[test]
    fn a_prefix_narrows_the_range() {
        let cases = [
            (("", "", ""), ("", "")),
            (("b", "d", ""), ("b", "d")),
            (("", "", "user:"), ("user:", "user;")),
            (("user:5", "", "user:"), ("user:5", "user;")),
            (("a", "z", "user:"), ("user:", "user;")),
            (("", "user:7", "user:"), ("user:", "user:7")),
        ];
        for ((start, end, prefix), (first, last)) in cases {
            let expected = KeyRange {
                start: first.into(),
                end: last.into(),
            };
            assert_eq!(
                range(start, end, prefix),
                expected,
                "{start:?} {end:?} {prefix:?}"
            );
        }
    }

    #[test]
    fn a_range_that_misses_its_prefix_is_empty() {
        assert!(range("v", "", "user:").is_empty());
        assert!(range("", "a", "user:").is_empty());
        assert!(range("b", "b", "").is_empty());
        assert!(!range("b", "", "").is_empty());
    }

    #[test]
    fn a_prefix_of_the_last_byte_has_no_successor() {
        let end_of =
            |prefix: &'static [u8]| KeyRange::new(&Bytes::new(), &Bytes::new(), &prefix.into()).end;
        assert_eq!(end_of(b"\xff\xff"), "");
        assert_eq!(end_of(b"a\xff"), "b");
    }

    #[test]
    fn a_bound_beyond_any_key_is_refused_by_name() {
        let end = vec![b'k'; Limits::DEFAULT.key_bytes + 2];
        let failure = check_bound("end", &end, &Limits::DEFAULT).unwrap_err();
        assert_eq!(
            (failure.reason, &*failure.metadata["field"]),
            (Reason::KeyTooLarge, "end")
        );
    }

    proptest! {
        #[test]
        fn the_range_of_a_prefix_holds_exactly_the_keys_that_begin_with_it(
            prefix in prop::collection::vec(250u8.., 0..4),
            key in prop::collection::vec(250u8.., 0..6),
        ) {
            let range = KeyRange::new(&Bytes::new(), &Bytes::new(), &prefix.clone().into());
            let inside = key[..] >= range.start[..] && (range.end.is_empty() || key[..] < range.end[..]);
            prop_assert_eq!(inside, key.starts_with(&prefix));
        }
    }
}
