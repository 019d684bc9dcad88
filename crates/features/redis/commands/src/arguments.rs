//! Reads a command's arguments, with Redis's errors.

use bytes::Bytes;

use crate::error::ensure;
use crate::{Error, Result, fail};

/// The length of `i64::MIN` in decimal.
const INTEGER_BYTES_MAX: usize = 20;
/// A message repeats at most this much of an argument.
const SHOWN_BYTES_MAX: usize = 128;

/// Parses a signed 64-bit number, without a plus sign, spaces or leading zeros.
pub(crate) fn parse_integer(text: &[u8]) -> Option<i64> {
    let begins_canonically = matches!(text, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if text.len() > INTEGER_BYTES_MAX || !begins_canonically {
        return None;
    }
    str::from_utf8(text).ok()?.parse().ok()
}

/// Reads a signed 64-bit number, without a plus sign, spaces or leading zeros.
pub fn integer(text: &[u8]) -> Result<i64> {
    integer_or(text, "value is not an integer or out of range")
}

/// Like [`integer`], but fails with this message.
pub(crate) fn integer_or(text: &[u8], message: &str) -> Result<i64> {
    parse_integer(text).ok_or_else(|| Error::new(message))
}

/// Reads an integer, and fails with the same message whether it is malformed or too low.
pub(crate) fn integer_at_least(text: &[u8], min: i64, message: &str) -> Result<i64> {
    let number = integer_or(text, message)?;
    ensure(number >= min, message)?;
    Ok(number)
}

/// Reads an integer from `min` to `max`, inclusive.
pub(crate) fn integer_between(text: &[u8], min: i64, max: i64) -> Result<i64> {
    let number = integer(text)?;
    if !(min..=max).contains(&number) {
        return fail(format!(
            "value is out of range, value must between {min} and {max}"
        ));
    }
    Ok(number)
}

/// Reads the `[count]` with which a command that pops ends.
pub(crate) fn pop_count(words: &[Bytes]) -> Result<Option<u64>> {
    match words {
        [] => Ok(None),
        [text] => {
            let count = integer_at_least(text, 0, "value is out of range, must be positive")?;
            Ok(Some(count as u64))
        }
        _ => Err(Error::SYNTAX),
    }
}

/// Returns the magnitude of a limit. Redis writes "no limit" as 0.
pub(crate) fn or_unlimited(limit: i64) -> u64 {
    if limit == 0 {
        u64::MAX
    } else {
        limit.unsigned_abs()
    }
}

/// Parses a number that may be infinite, but only if it says so. It is never NaN.
fn parse_double(text: &[u8]) -> Option<f64> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    if number.is_nan() {
        return None;
    }

    // Rust also parses digits that are too large, such as 1e999, as infinity.
    let has_overflowed = number.is_infinite() && text.iter().any(u8::is_ascii_digit);
    if has_overflowed { None } else { Some(number) }
}

/// Reads a floating-point number, which may be infinite but is never NaN.
pub(crate) fn double(text: &[u8]) -> Result<f64> {
    double_or(text, "value is not a valid float")
}

/// Like [`double`], but fails with this message.
pub(crate) fn double_or(text: &[u8], message: &str) -> Result<f64> {
    parse_double(text).ok_or_else(|| Error::new(message))
}

/// Reads a timeout in seconds, and returns it in milliseconds.
pub(crate) fn timeout_ms(text: &[u8]) -> Result<u64> {
    let seconds = double_or(text, "timeout is not a float or out of range")?;
    let timeout_ms = (seconds * 1000.0).ceil();

    ensure(timeout_ms >= 0.0, "timeout is negative")?;
    ensure(timeout_ms < i64::MAX as f64, "timeout is out of range")?;
    Ok(timeout_ms as u64)
}

/// Returns the beginning of an argument, for a message.
pub fn shown(word: &[u8]) -> String {
    let beginning = &word[..word.len().min(SHOWN_BYTES_MAX)];
    String::from_utf8_lossy(beginning).into_owned()
}

/// Returns a keyword in lower case.
pub fn lower(word: &[u8]) -> String {
    shown(word).to_ascii_lowercase()
}

/// Whether an argument is this keyword.
pub fn is(word: &[u8], keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Reads one of several keywords, and returns the meaning that is listed with it.
pub(crate) fn one_of<T: Copy>(word: &[u8], choices: &[(&str, T)]) -> Result<T> {
    for &(keyword, meaning) in choices {
        if is(word, keyword) {
            return Ok(meaning);
        }
    }
    Err(Error::SYNTAX)
}

/// Returns a command's arguments from an index on, two by two.
pub(crate) fn pairs(arguments: &[Bytes], from: usize) -> Result<&[[Bytes; 2]]> {
    let (pairs, unpaired) = arguments[from..].as_chunks();
    if !unpaired.is_empty() {
        return Err(Error::arity(&lower(&arguments[0])));
    }
    Ok(pairs)
}

/// Checks the options of a command that flushes.
pub fn flush_mode(options: &[Bytes]) -> Result<()> {
    match options {
        [] => Ok(()),
        [mode] if is(mode, "sync") || is(mode, "async") => Ok(()),
        _ => Err(Error::SYNTAX),
    }
}

/// The option `LIMIT offset count`. Each command decides what negative numbers mean.
#[derive(Clone, Copy)]
pub(crate) struct Limit {
    pub(crate) offset: i64,
    pub(crate) count: i64,
}

impl Limit {
    /// What applies without the option.
    pub(crate) const NONE: Limit = Limit {
        offset: 0,
        count: -1,
    };
}

/// The arguments that have not been read yet.
pub struct Words<'a>(pub &'a [Bytes]);

impl<'a> Words<'a> {
    /// Returns the next one in lower case.
    pub fn keyword(&mut self) -> Option<String> {
        let word = self.0.split_off_first()?;
        Some(lower(word))
    }

    /// Returns the next one, which must exist.
    pub fn value(&mut self) -> Result<&'a Bytes> {
        self.0.split_off_first().ok_or(Error::SYNTAX)
    }

    /// Returns the next ones, which must exist.
    pub fn values(&mut self, count: usize) -> Result<&'a [Bytes]> {
        self.0.split_off(..count).ok_or(Error::SYNTAX)
    }

    /// Skips the next one if it is this keyword, and returns whether it was.
    pub(crate) fn accept(&mut self, keyword: &str) -> bool {
        match self.0 {
            [word, rest @ ..] if is(word, keyword) => {
                self.0 = rest;
                true
            }
            _ => false,
        }
    }

    /// Reads the two numbers that follow LIMIT.
    pub(crate) fn limit(&mut self) -> Result<Limit> {
        // Both are taken first, so that a missing count is reported before a malformed offset.
        let numbers = self.values(2)?;
        Ok(Limit {
            offset: integer(&numbers[0])?,
            count: integer(&numbers[1])?,
        })
    }

    /// Returns all that are left, without skipping them.
    pub(crate) fn remaining(&self) -> &'a [Bytes] {
        self.0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails if any are left.
    pub(crate) fn expect_end(&self) -> Result<()> {
        if !self.is_empty() {
            return Err(Error::SYNTAX);
        }
        Ok(())
    }
}
