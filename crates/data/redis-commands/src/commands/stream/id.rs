//! The ids of a stream's entries.

use bytes::Buf as _;
use bytes::Bytes;

use crate::arguments::shown;
use crate::{Error, Result, fail};

/// Milliseconds in the upper half, and a sequence number in the lower one.
pub(super) type Id = u128;

pub(super) fn new(ms: u64, sequence: u64) -> Id {
    Id::from(ms) << 64 | Id::from(sequence)
}

pub(super) fn text(id: Id) -> Bytes {
    format!("{}-{}", id >> 64, id as u64).into()
}

/// Returns the id with which a key in the tree ends.
pub(super) fn of_key(key: &[u8]) -> Id {
    (&key[key.len() - 16..]).get_u128()
}

fn parse_with(word: &[u8], default_sequence: u64) -> Result<Id> {
    let word = shown(word);
    let (ms, sequence) = word
        .split_once('-')
        .map_or((&*word, Ok(default_sequence)), |(ms, sequence)| {
            (ms, sequence.parse())
        });
    let id = ms.parse().and_then(|ms| Ok(new(ms, sequence?)));
    id.or_else(|_| fail("Invalid stream ID specified as stream command argument"))
}

pub(super) fn parse(word: &[u8]) -> Result<Id> {
    parse_with(word, 0)
}

pub(super) fn parse_all(words: &[Bytes]) -> Result<Vec<Id>> {
    words.iter().map(|word| parse(word)).collect()
}

/// Reads the first or the last id of a range.
pub(super) fn bound(word: &[u8], is_last: bool) -> Result<Id> {
    let empty = |end: &str| Error::new(format!("invalid {end} ID for the interval"));
    match (word, is_last) {
        (b"-", _) => Ok(0),
        (b"+", _) => Ok(Id::MAX),
        ([b'(', open @ ..], false) => parse(open)?.checked_add(1).ok_or_else(|| empty("start")),
        ([b'(', open @ ..], true) => parse_with(open, u64::MAX)?
            .checked_sub(1)
            .ok_or_else(|| empty("end")),
        _ => parse_with(word, if is_last { u64::MAX } else { 0 }),
    }
}
