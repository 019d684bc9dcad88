//! Reads and writes requests: arrays of bulk strings, or inline commands.
//!
//! The parsers in libraries allocate what a length announces, or recurse without a limit. This one
//! allocates nothing before a request is complete, and reads no byte twice while it waits.

use std::fmt::Display;

use bytes::Bytes;
use cirrus_proto::{Failure, Reason};

use crate::arguments::parse_integer;
use crate::reply::{CRLF, write_bulk, write_header};
use crate::{Error, Reply, Result, fail};

/// Maximum length of an inline command, as in Redis.
pub(crate) const LINE_BYTES_MAX: usize = 64 << 10;
const HEADER_BYTES_MAX: usize = 32;
const WORDS_MAX: i64 = 1 << 20;
/// Redis takes greater numbers than these two for a sign that the request is malformed.
const ANNOUNCED_WORDS_MAX: i64 = i32::MAX as i64;
const BULK_BYTES_MAX: i64 = 512 << 20;

pub(crate) fn malformed<T>(problem: impl Display) -> Result<T> {
    fail(format!("Protocol error: {problem}"))
}

#[cold]
fn too_many_bytes(bytes: usize, bytes_max: usize) -> Error {
    let message = format!("the request has at least {bytes} bytes, above the limit of {bytes_max}");
    Failure::new(Reason::WriteSetTooLarge, message).into()
}

#[cold]
fn too_many_words(words: i64) -> Error {
    let message = format!("the request has {words} words, above the limit of {WORDS_MAX}");
    Failure::new(Reason::TooManyOperations, message).into()
}

/// Fails if the input begins with anything but a bulk string.
#[inline]
pub(crate) fn check_word_marker(input: &[u8]) -> Result<()> {
    match input.first() {
        None | Some(b'$') => Ok(()),
        Some(&marker) => malformed(format!("expected '$', got '{}'", char::from(marker))),
    }
}

/// Appends a command.
pub fn encode(words: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
    write_header(out, b'*', words.len() as i64);
    for word in words {
        write_bulk(out, b'$', word.as_ref());
    }
}

/// Returns a command in RESP.
pub fn to_bytes(words: &[impl AsRef<[u8]>]) -> Bytes {
    let mut out = Vec::new();
    encode(words, &mut out);
    out.into()
}

/// Whether a request is an array. Any other is an inline command.
pub(crate) fn is_array(request: &[u8]) -> bool {
    request.first() == Some(&b'*')
}

/// Returns the name of the command that begins with these bytes, which need not be complete.
pub(crate) fn command_name(head: &[u8]) -> Option<&[u8]> {
    // In an array, the number of words and the first word's length come before the name.
    let position = if is_array(head) { 2 } else { 0 };
    let words = head.split(u8::is_ascii_whitespace);
    words.filter(|word| !word.is_empty()).nth(position)
}

/// The line with which an array or a bulk string begins, such as `*3` or `$5`.
#[derive(Clone, Copy)]
pub(crate) struct Header {
    /// `None` if the line is malformed.
    number: Option<i64>,
    /// The length of the line, with its line break.
    pub(crate) length: usize,
}

impl Header {
    const TOO_LONG: Header = Header {
        number: None,
        length: 0,
    };

    /// Reads the first line, whatever its marker; `None` if it is incomplete.
    pub(crate) fn parse(input: &[u8]) -> Option<Header> {
        let searched = &input[..input.len().min(HEADER_BYTES_MAX)];
        let Some(line_feed) = searched.iter().position(|byte| *byte == b'\n') else {
            return (input.len() >= HEADER_BYTES_MAX).then_some(Header::TOO_LONG);
        };

        let after_marker = input.get(1..line_feed)?;
        Some(Header {
            number: after_marker.strip_suffix(b"\r").and_then(parse_integer),
            length: line_feed + 1,
        })
    }

    /// Returns the length of the array that this begins.
    #[inline]
    pub(crate) fn word_count(self) -> Result<i64> {
        match self.number {
            Some(word_count @ ..=ANNOUNCED_WORDS_MAX) => Ok(word_count),
            _ => malformed("invalid multibulk length"),
        }
    }

    /// Returns the size of the bulk string that this begins, with its header and its line break.
    #[inline]
    pub(crate) fn encoded_word_bytes(self) -> Result<usize> {
        match self.number {
            Some(bytes @ 0..=BULK_BYTES_MAX) => Ok(self.length + bytes as usize + CRLF.len()),
            _ => malformed("invalid bulk length"),
        }
    }
}

/// Finds the ends of requests that arrive in pieces.
#[derive(Default)]
pub struct Framer {
    /// What is known to belong to the request. Some of it may not have arrived.
    length: usize,
    /// How many of an array's words lie beyond `length`. `None` until its header has been read.
    words_left: Option<i64>,
}

impl Framer {
    /// Returns the length of the first request, once it is complete. Until then, `input` must only
    /// grow.
    ///
    /// # Errors
    /// [`Error::Failure`] if the request is too large, in which case a [`crate::Skipper`] can find
    /// its end. Otherwise Redis's protocol errors, after which the connection must be closed.
    pub fn frame(&mut self, input: &[u8], bytes_max: usize) -> Result<Option<usize>> {
        if is_array(input) {
            self.frame_array(input, bytes_max)
        } else {
            self.frame_inline(input, bytes_max)
        }
    }

    fn frame_inline(&mut self, input: &[u8], bytes_max: usize) -> Result<Option<usize>> {
        let unread = &input[self.length..];
        let line_feed = unread.iter().position(|byte| *byte == b'\n');
        let line_length = line_feed.map(|offset| self.length + offset + 1);

        // The next call either begins another request, or goes on where this one has stopped.
        self.length = match line_length {
            Some(_) => 0,
            None => input.len(),
        };

        if line_length.unwrap_or(input.len()) > LINE_BYTES_MAX.min(bytes_max) {
            return malformed("too big inline request");
        }
        Ok(line_length)
    }

    /// Goes from header to header, without looking at the words between them.
    fn frame_array(&mut self, input: &[u8], bytes_max: usize) -> Result<Option<usize>> {
        while let Some(unread) = input.get(self.length..) {
            // As in Redis, an array with a negative length counts as empty.
            if self.words_left.is_some_and(|words_left| words_left <= 0) {
                let length = self.length;
                *self = Framer::default();
                return Ok(Some(length));
            }

            if self.words_left.is_some() {
                check_word_marker(unread)?;
            }

            let Some(header) = Header::parse(unread) else {
                break;
            };
            match self.words_left {
                None => self.begin_array(header)?,
                Some(words_left) => self.skip_word(header, words_left)?,
            }

            if self.length > bytes_max {
                return Err(too_many_bytes(self.length, bytes_max));
            }
        }
        Ok(None)
    }

    fn begin_array(&mut self, header: Header) -> Result<()> {
        let word_count = header.word_count()?;
        if word_count > WORDS_MAX {
            return Err(too_many_words(word_count));
        }

        self.words_left = Some(word_count);
        self.length = header.length;
        Ok(())
    }

    fn skip_word(&mut self, header: Header, words_left: i64) -> Result<()> {
        self.length += header.encoded_word_bytes()?;
        self.words_left = Some(words_left - 1);
        Ok(())
    }
}

/// Splits a request that a [`Framer`] has found. It may have no words.
///
/// # Errors
/// If an inline command has unbalanced quotes.
pub fn words(request: &Bytes) -> Result<Vec<Bytes>> {
    if is_array(request) {
        return Ok(array_words(request));
    }
    match inline_words(request) {
        Some(words) => Ok(words),
        None => malformed("unbalanced quotes in request"),
    }
}

/// Returns how many words the first request announces, without reading them; 0 for an inline or
/// malformed one.
pub(crate) fn announced_words(requests: &[u8]) -> usize {
    if !is_array(requests) {
        return 0;
    }
    match Header::parse(requests).and_then(|header| header.number) {
        Some(word_count @ 0..=WORDS_MAX) => word_count as usize,
        _ => 0,
    }
}

/// Takes the first of some complete requests.
///
/// # Errors
/// If it is malformed, incomplete or empty.
pub fn take(requests: &mut Bytes) -> Result<Vec<Bytes>> {
    let words = match Framer::default().frame(requests, usize::MAX)? {
        Some(length) => words(&requests.split_to(length))?,
        None => Vec::new(),
    };

    if words.is_empty() {
        return malformed("the command is empty or incomplete");
    }
    Ok(words)
}

/// Splits an array, whose lengths the [`Framer`] has checked. The words share its memory.
fn array_words(request: &Bytes) -> Vec<Bytes> {
    let mut words = Vec::new();
    let mut offset = Header::parse(request).map_or(0, |header| header.length);
    while let Some(header) = Header::parse(&request[offset..])
        && let Some(word_bytes) = header.number
    {
        let start = offset + header.length;
        let end = start + word_bytes as usize;
        words.push(request.slice(start..end));
        offset = end + CRLF.len();
    }
    words
}

/// Splits an inline command; `None` if its quotes are unbalanced.
fn inline_words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Some(words);
        }

        let mut word = Vec::new();
        line = read_inline_word(line, &mut word)?;
        words.push(word.into());
    }
}

/// Appends the first word of a line to `word`, and returns the rest of the line. A quote may begin
/// in the middle of a word.
fn read_inline_word<'a>(mut line: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        match line {
            [] | [b' ' | b'\t' | b'\r' | b'\n', ..] => return Some(line),
            [quote @ (b'"' | b'\''), rest @ ..] => return read_quoted(*quote, rest, word),
            [byte, rest @ ..] => {
                word.push(*byte);
                line = rest;
            }
        }
    }
}

/// Like [`read_inline_word`], for what follows an opening quote. The closing one must end the word.
fn read_quoted<'a>(quote: u8, mut line: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    // Between single quotes, only the quote itself can be escaped.
    let has_all_escapes = quote == b'"';
    loop {
        match line {
            [] => return None,
            [closing, rest @ ..] if *closing == quote => {
                let ends_word = rest.first().is_none_or(u8::is_ascii_whitespace);
                return ends_word.then_some(rest);
            }
            [b'\\', b'x', high, low, rest @ ..]
                if has_all_escapes && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                word.push(hex_digit(*high)? * 16 + hex_digit(*low)?);
                line = rest;
            }
            [b'\\', escaped, rest @ ..] if has_all_escapes || *escaped == quote => {
                word.push(unescape(*escaped));
                line = rest;
            }
            [byte, rest @ ..] => {
                word.push(*byte);
                line = rest;
            }
        }
    }
}

fn hex_digit(byte: u8) -> Option<u8> {
    let digit = char::from(byte).to_digit(16)?;
    Some(digit as u8)
}

/// Returns what a byte means after a backslash.
fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => b'\x08',
        b'a' => b'\x07',
        other => other,
    }
}

/// For fuzzing: checks that a request is the same whether it arrives whole or byte by byte, and
/// that it survives being written again.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    const BYTES_MAX: usize = 4 << 10;

    let mut framer = Framer::default();
    let mut in_pieces = Ok(None);
    for end in 0..=input.len() {
        in_pieces = framer.frame(&input[..end], BYTES_MAX);
        let is_incomplete = matches!(in_pieces, Ok(None));
        if !is_incomplete {
            break;
        }
    }
    let whole = Framer::default().frame(input, BYTES_MAX);
    assert_eq!(in_pieces.ok(), whole.ok());

    // As a reply, the input only has to cause no panic.
    let mut input = Bytes::copy_from_slice(input);
    Reply::decode(&input);

    if let Ok(words) = take(&mut input) {
        let mut written_again = to_bytes(&words);
        assert_eq!(take(&mut written_again).ok(), Some(words));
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
