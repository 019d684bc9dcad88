//! Reads a command's arguments, with Redis's errors.

use std::ops::Range;

use bytes::Bytes;

use crate::error::ensure;
use crate::{Error, Result, fail};

/// Reads a signed 64-bit number, without a plus sign, spaces or leading zeros.
pub fn integer(text: &[u8]) -> Result<i64> {
    parse_integer(text).ok_or_else(|| Error::new("value is not an integer or out of range"))
}

pub(crate) fn parse_integer(text: &[u8]) -> Option<i64> {
    let is_canonical =
        text.len() <= 20 && matches!(text, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    str::from_utf8(is_canonical.then_some(text)?)
        .ok()?
        .parse()
        .ok()
}

/// Reads a number, and fails with one message whatever is wrong.
pub(crate) fn at_least(text: &[u8], least: i64, message: &str) -> Result<i64> {
    parse_integer(text)
        .filter(|number| *number >= least)
        .ok_or_else(|| Error::new(message))
}

pub(crate) fn within(text: &[u8], least: i64, most: i64) -> Result<i64> {
    match integer(text)? {
        number if (least..=most).contains(&number) => Ok(number),
        _ => fail(format!(
            "value is out of range, value must between {least} and {most}"
        )),
    }
}

/// Reads how many elements to pop.
pub(crate) fn pop_count(text: &Bytes) -> Result<u64> {
    Ok(at_least(text, 0, "value is out of range, must be positive")? as u64)
}

/// Reads a number that may be infinite, but only if it says so.
pub(crate) fn parse_double(text: &[u8]) -> Option<f64> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    (number.is_finite() || number.is_infinite() && !text.iter().any(u8::is_ascii_digit))
        .then_some(number)
}

pub(crate) fn double(text: &[u8]) -> Result<f64> {
    double_or(text, "value is not a valid float")
}

pub(crate) fn double_or(text: &[u8], message: &str) -> Result<f64> {
    parse_double(text).ok_or_else(|| Error::new(message))
}

/// Reads a timeout in seconds.
pub(crate) fn timeout_ms(text: &[u8]) -> Result<u64> {
    let ms = (double_or(text, "timeout is not a float or out of range")? * 1000.0).ceil();
    ensure(ms >= 0.0, "timeout is negative")?;
    ensure(ms < i64::MAX as f64, "timeout is out of range")?;
    Ok(ms as u64)
}

/// Converts two inclusive indexes, which count from the end if they are negative.
pub(crate) fn ranks(first: i64, last: i64, length: u64) -> Range<u64> {
    let absolute = |index: i64| {
        if index < 0 {
            index + length as i64
        } else {
            index
        }
    };
    let end = absolute(last).saturating_add(1).clamp(0, length as i64);
    absolute(first).clamp(0, end) as u64..end as u64
}

/// Returns at most `count` of these ranks, from their start or from their end.
pub(crate) fn take(ranks: Range<u64>, count: u64, from_end: bool) -> Range<u64> {
    let count = count.min(ranks.end - ranks.start);
    if from_end {
        ranks.end - count..ranks.end
    } else {
        ranks.start..ranks.start + count
    }
}

/// Returns the beginning of an argument, for a message.
pub fn shown(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(128)]).into_owned()
}

/// Returns a keyword in lower case.
pub fn lower(word: &[u8]) -> String {
    shown(word).to_ascii_lowercase()
}

/// Whether an argument is this keyword.
pub fn is(word: &[u8], keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Reads one of two keywords, and returns whether it is the second.
pub(crate) fn either(word: &[u8], keywords: [&str; 2]) -> Result<bool> {
    keywords
        .iter()
        .position(|keyword| is(word, keyword))
        .map(|index| index == 1)
        .ok_or(Error::SYNTAX)
}

/// Checks the options of a command that flushes.
pub fn flush_mode(options: &[Bytes]) -> Result<()> {
    match options {
        [] => Ok(()),
        [mode] => either(mode, ["sync", "async"]).map(drop),
        _ => Err(Error::SYNTAX),
    }
}

/// The arguments that have not been read yet.
pub struct Words<'a>(pub &'a [Bytes]);

impl<'a> Words<'a> {
    /// Returns the next one in lower case.
    pub fn keyword(&mut self) -> Option<String> {
        self.value().ok().map(|word| lower(word))
    }

    /// Returns the next one, which must exist.
    pub fn value(&mut self) -> Result<&'a Bytes> {
        Ok(&self.values(1)?[0])
    }

    /// Returns the next ones, which must exist.
    pub fn values(&mut self, count: usize) -> Result<&'a [Bytes]> {
        self.0.split_off(..count).ok_or(Error::SYNTAX)
    }

    /// Skips the next one if it is this keyword.
    pub(crate) fn skip(&mut self, keyword: &str) -> bool {
        self.0.first().is_some_and(|word| is(word, keyword)) && self.value().is_ok()
    }

    /// Reads an offset and a count.
    pub(crate) fn limit(&mut self) -> Result<(i64, i64)> {
        let both = self.values(2)?;
        Ok((integer(&both[0])?, integer(&both[1])?))
    }

    /// Fails if any are left.
    pub(crate) fn end(&self) -> Result<()> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(Error::SYNTAX)
        }
    }
}
