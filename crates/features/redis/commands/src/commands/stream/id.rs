//! The ids of a stream's entries.

use bytes::{Buf, Bytes};

use crate::arguments::shown;
use crate::{Error, Result, fail};

/// The length of an id in the tree.
const ID_BYTES: usize = 16;

/// An entry's id, which clients write as `ms-sequence`. Ids are ordered by time, and then by
/// sequence number. The time is in the upper half of the number.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(u128);

impl Id {
    /// No entry has this id, so replies also use it for "none".
    pub(super) const ZERO: Id = Id(0);
    pub(super) const MAX: Id = Id(u128::MAX);

    pub(super) fn new(ms: u64, sequence: u64) -> Id {
        Id(u128::from(ms) << u64::BITS | u128::from(sequence))
    }

    pub(super) fn ms(self) -> u64 {
        (self.0 >> u64::BITS) as u64
    }

    /// Returns the next higher id, if there is one.
    pub(super) fn successor(self) -> Option<Id> {
        self.0.checked_add(1).map(Id)
    }

    /// Returns the next lower id, if there is one.
    fn predecessor(self) -> Option<Id> {
        self.0.checked_sub(1).map(Id)
    }
}

/// The form in the tree.
impl Id {
    /// Returns bytes that sort as the ids do.
    pub(super) fn encode(self) -> [u8; ID_BYTES] {
        self.0.to_be_bytes()
    }

    /// Takes an id off the front of stored bytes.
    pub(super) fn decode(stored: &mut impl Buf) -> Id {
        Id(stored.get_u128())
    }

    /// Returns the id with which a key in the tree ends.
    pub(super) fn of_key(key: &[u8]) -> Id {
        let mut suffix = &key[key.len() - ID_BYTES..];
        Id::decode(&mut suffix)
    }
}

/// The form in commands and replies.
impl Id {
    pub(super) fn text(self) -> Bytes {
        let sequence = self.0 as u64;
        format!("{}-{sequence}", self.ms()).into()
    }

    /// Reads `ms-sequence`, or `ms` for the lowest id of that millisecond.
    pub(super) fn parse(word: &[u8]) -> Result<Id> {
        Id::parse_with_default(word, 0)
    }

    pub(super) fn parse_all(words: &[Bytes]) -> Result<Vec<Id>> {
        words.iter().map(|word| Id::parse(word)).collect()
    }

    /// Reads the start of a range, and returns the first id in it. `(` excludes the id after it.
    pub(super) fn parse_start(word: &[u8]) -> Result<Id> {
        match word {
            b"-" => Ok(Id::ZERO),
            b"+" => Ok(Id::MAX),
            [b'(', excluded @ ..] => Id::parse(excluded)?
                .successor()
                .ok_or_else(|| Error::new("invalid start ID for the interval")),
            _ => Id::parse(word),
        }
    }

    /// Reads the end of a range, and returns the last id in it. Here, `ms` alone is the highest id
    /// of that millisecond.
    pub(super) fn parse_end(word: &[u8]) -> Result<Id> {
        match word {
            b"-" => Ok(Id::ZERO),
            b"+" => Ok(Id::MAX),
            [b'(', excluded @ ..] => Id::parse_with_default(excluded, u64::MAX)?
                .predecessor()
                .ok_or_else(|| Error::new("invalid end ID for the interval")),
            _ => Id::parse_with_default(word, u64::MAX),
        }
    }

    fn parse_with_default(word: &[u8], default_sequence: u64) -> Result<Id> {
        let text = shown(word);
        match text.split_once('-') {
            Some((ms, sequence)) => Ok(Id::new(parse_part(ms)?, parse_part(sequence)?)),
            None => Ok(Id::new(parse_part(&text)?, default_sequence)),
        }
    }
}

/// Reads one of an id's two numbers.
fn parse_part(digits: &str) -> Result<u64> {
    match digits.parse() {
        Ok(number) => Ok(number),
        Err(_) => fail("Invalid stream ID specified as stream command argument"),
    }
}
