//! Reads and writes requests: arrays of bulk strings, or inline commands.
//!
//! The parsers in libraries allocate what a length announces, or recurse without a limit. This one
//! allocates nothing before a request is complete, and reads no byte twice while it waits.

use bytes::Bytes;

use crate::arguments::parse_integer;
use crate::reply::{write_bulk, write_header};
use crate::{Error, Result};

/// Maximum length of an inline command, as in Redis.
const LINE_BYTES_MAX: usize = 64 << 10;
const HEADER_BYTES_MAX: usize = 32;
const ARGUMENTS_MAX: i64 = 1 << 18;
const BULK_BYTES_MAX: i64 = 512 << 20;

fn malformed<T>(problem: impl std::fmt::Display) -> Result<T> {
    Err(Error::new(format!("Protocol error: {problem}")))
}

/// Appends a command.
pub fn encode(words: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
    write_header(out, b'*', words.len() as i64);
    words
        .iter()
        .for_each(|word| write_bulk(out, b'$', word.as_ref()));
}

/// Returns a command in RESP.
pub fn to_bytes(words: &[impl AsRef<[u8]>]) -> Bytes {
    let mut out = Vec::new();
    encode(words, &mut out);
    out.into()
}

/// Finds the ends of requests that arrive in pieces.
#[derive(Default)]
pub struct Framer {
    /// What is known to belong to the request. Some of it may not have arrived.
    length: usize,
    arguments_left: Option<i64>,
}

impl Framer {
    /// Returns the length of the first request, once it is complete. Until then, `input` must only
    /// grow.
    ///
    /// # Errors
    /// Redis's protocol errors, after which the connection must be closed.
    pub fn frame(&mut self, input: &[u8], bytes_max: usize) -> Result<Option<usize>> {
        if input.first() != Some(&b'*') {
            let end = input[self.length..]
                .iter()
                .position(|byte| *byte == b'\n')
                .map(|end| self.length + end + 1);
            self.length = if end.is_some() { 0 } else { input.len() };
            return if end.unwrap_or(input.len()) > LINE_BYTES_MAX.min(bytes_max) {
                malformed("too big inline request")
            } else {
                Ok(end)
            };
        }
        while let Some(rest) = input.get(self.length..) {
            match (self.arguments_left, rest.first()) {
                (Some(..=0), _) => return Ok(Some(std::mem::take(self).length)),
                (Some(_), Some(other)) if *other != b'$' => {
                    return malformed(format!("expected '$', got '{}'", char::from(*other)));
                }
                _ => {}
            }
            let Some((number, header_bytes)) = header(rest) else {
                break;
            };
            (self.arguments_left, self.length) = match (self.arguments_left, number) {
                (None, Some(count @ ..=ARGUMENTS_MAX)) => (Some(count), header_bytes),
                (None, _) => return malformed("invalid multibulk length"),
                (Some(left), Some(bytes @ 0..=BULK_BYTES_MAX)) => (
                    Some(left - 1),
                    self.length + header_bytes + bytes as usize + 2,
                ),
                (Some(_), _) => return malformed("invalid bulk length"),
            };
            if self.length > bytes_max {
                return malformed(format!(
                    "the request has at least {} bytes, above the limit of {bytes_max}",
                    self.length
                ));
            }
        }
        Ok(None)
    }
}

/// Returns the number in a header, if it is one, and the header's length; `None` if it is
/// incomplete.
fn header(input: &[u8]) -> Option<(Option<i64>, usize)> {
    match input
        .iter()
        .take(HEADER_BYTES_MAX)
        .position(|byte| *byte == b'\n')
    {
        Some(end) => Some((
            input
                .get(1..end)?
                .strip_suffix(b"\r")
                .and_then(parse_integer),
            end + 1,
        )),
        None => (input.len() >= HEADER_BYTES_MAX).then_some((None, 0)),
    }
}

/// Splits a request that a [`Framer`] has found. It may have no words.
///
/// # Errors
/// If an inline command has unbalanced quotes.
pub fn words(request: &Bytes) -> Result<Vec<Bytes>> {
    if !request.starts_with(b"*") {
        return inline_words(request).map_or_else(|| malformed("unbalanced quotes in request"), Ok);
    }
    let mut words = Vec::new();
    let mut at = header(request).map_or(0, |(_, length)| length);
    while let Some((Some(bytes), header_bytes)) = header(&request[at..]) {
        at += header_bytes;
        words.push(request.slice(at..at + bytes as usize));
        at += bytes as usize + 2;
    }
    Ok(words)
}

/// Returns how many words the first request announces, without reading them; 0 for an inline or
/// malformed one.
pub(crate) fn announced_words(requests: &[u8]) -> usize {
    match header(requests) {
        Some((Some(count @ 0..=ARGUMENTS_MAX), _)) if requests.starts_with(b"*") => count as usize,
        _ => 0,
    }
}

/// Takes the first of some complete requests.
///
/// # Errors
/// If it is malformed, incomplete or empty.
pub fn take(requests: &mut Bytes) -> Result<Vec<Bytes>> {
    let words = Framer::default()
        .frame(requests, usize::MAX)?
        .map(|length| words(&requests.split_to(length)))
        .transpose()?;
    words
        .filter(|words| !words.is_empty())
        .map_or_else(|| malformed("the command is empty or incomplete"), Ok)
}

fn inline_words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    while let start @ [_, ..] = line.trim_ascii_start() {
        let mut word = Vec::new();
        let mut quote = None;
        line = start;
        loop {
            let (byte, rest) = match (quote, line) {
                (None, [] | [b' ' | b'\t' | b'\r' | b'\n', ..]) => break,
                (Some(_), []) => return None,
                (None, [opening @ (b'"' | b'\''), rest @ ..]) => {
                    quote = Some(*opening);
                    line = rest;
                    continue;
                }
                (Some(opening), [closing, rest @ ..]) if opening == *closing => {
                    line = rest
                        .first()
                        .is_none_or(u8::is_ascii_whitespace)
                        .then_some(rest)?;
                    break;
                }
                (Some(b'"'), [b'\\', b'x', high, low, rest @ ..])
                    if digit(high).and(digit(low)).is_some() =>
                {
                    (digit(high)? * 16 + digit(low)?, rest)
                }
                (Some(b'"'), [b'\\', letter, rest @ ..]) => (
                    b"nrtba"
                        .iter()
                        .position(|known| known == letter)
                        .map_or(*letter, |index| b"\n\r\t\x08\x07"[index]),
                    rest,
                ),
                (Some(b'\''), [b'\\', byte @ b'\'', rest @ ..]) | (_, [byte, rest @ ..]) => {
                    (*byte, rest)
                }
            };
            word.push(byte);
            line = rest;
        }
        words.push(word.into());
    }
    Some(words)
}

/// For fuzzing: checks that a request is the same whether it arrives whole or byte by byte, and
/// that it survives being written again.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let mut framer = Framer::default();
    let limit = 1 << 12;
    let in_pieces = (0..=input.len())
        .map(|end| framer.frame(&input[..end], limit).ok())
        .find(|found| *found != Some(None));
    let whole = Framer::default().frame(input, limit).ok();
    assert_eq!(in_pieces.unwrap_or(Some(None)), whole);
    let mut input = Bytes::copy_from_slice(input);
    crate::Reply::decode(&input);
    if let Ok(words) = take(&mut input) {
        assert_eq!(take(&mut to_bytes(&words)).ok(), Some(words));
    }
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(5000))]
        #[test]
        fn requests_may_arrive_in_any_pieces(input in r#"(\*[0-3]\r\n)?(\$[0-2]\r\n|\$1\r\na\r\n|9{19}|\r\n|[*$"'\\x \n1-]){0,9}"#) {
            super::fuzz(input.as_bytes());
        }
    }
}
