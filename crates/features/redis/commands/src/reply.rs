//! Replies, and their forms in RESP2 and RESP3.

use bytes::{Buf as _, Bytes};

use crate::Error;
use crate::arguments::parse_integer;
use crate::number::format_double;

/// Deeper replies are not decoded.
const DEPTH_MAX: usize = 128;
/// The length of the format with which a verbatim string begins, such as `txt:`.
const VERBATIM_FORMAT_BYTES: usize = 4;
/// Ends each line and each bulk string.
pub(crate) const CRLF: &[u8] = b"\r\n";

/// A command's reply. RESP2 lacks most of these types, and has strings, integers and arrays in
/// their place.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// No string.
    Null,
    /// No array.
    NullArray,
    /// One line.
    Status(Bytes),
    /// One line that begins with a code.
    Error(String),
    /// A whole number.
    Integer(i64),
    /// True or false.
    Boolean(bool),
    /// The digits of a floating-point number.
    Double(Bytes),
    /// The digits of a whole number of any size.
    BigNumber(Bytes),
    /// Any bytes.
    Bulk(Bytes),
    /// Text for people, after a format of three letters and a colon.
    Verbatim(Bytes),
    /// Elements in order.
    Array(Vec<Reply>),
    /// Elements without an order.
    Set(Vec<Reply>),
    /// Keys and values in turn.
    Map(Vec<Reply>),
    /// A message that no command has asked for.
    Push(Vec<Reply>),
}

impl Reply {
    /// The status OK.
    pub const OK: Reply = Reply::status("OK");
    /// An array without elements.
    pub const EMPTY: Reply = Reply::Array(Vec::new());

    /// Creates a status.
    pub const fn status(text: &'static str) -> Reply {
        Reply::Status(Bytes::from_static(text.as_bytes()))
    }

    /// Creates plain text for people.
    pub fn text(text: &str) -> Reply {
        Reply::Verbatim(format!("txt:{text}").into())
    }

    /// Creates the reply to TIME: seconds and microseconds.
    pub fn time(now_us: u64) -> Reply {
        let seconds = now_us / 1_000_000;
        let microseconds = now_us % 1_000_000;
        Reply::pair(seconds.to_string(), microseconds.to_string())
    }

    /// Creates an array.
    pub fn array<T: Into<Reply>>(elements: impl IntoIterator<Item = T>) -> Reply {
        Reply::Array(elements.into_iter().map(Into::into).collect())
    }

    /// Creates an array of two elements.
    pub fn pair(first: impl Into<Reply>, second: impl Into<Reply>) -> Reply {
        Reply::Array(vec![first.into(), second.into()])
    }

    /// Creates a map with fixed keys.
    pub fn record(fields: Vec<(&'static str, Reply)>) -> Reply {
        let elements = fields
            .into_iter()
            .flat_map(|(name, value)| [name.into(), value]);
        Reply::Map(elements.collect())
    }

    /// Appends the reply in RESP.
    pub fn encode(&self, resp3: bool, out: &mut Vec<u8>) {
        match self {
            // The forms that only RESP3 has.
            Reply::Null | Reply::NullArray if resp3 => write_line(out, b'_', b""),
            Reply::Boolean(true) if resp3 => write_line(out, b'#', b"t"),
            Reply::Boolean(false) if resp3 => write_line(out, b'#', b"f"),
            Reply::Double(digits) if resp3 => write_line(out, b',', digits),
            Reply::BigNumber(digits) if resp3 => write_line(out, b'(', digits),
            Reply::Verbatim(text) if resp3 => write_bulk(out, b'=', text),
            Reply::Set(elements) if resp3 => write_header(out, b'~', elements.len() as i64),
            // The header of a map counts its pairs.
            Reply::Map(elements) if resp3 => write_header(out, b'%', elements.len() as i64 / 2),
            Reply::Push(elements) if resp3 => write_header(out, b'>', elements.len() as i64),

            // The forms of RESP2, of which RESP3 keeps the rest.
            Reply::Null => write_header(out, b'$', -1),
            Reply::NullArray => write_header(out, b'*', -1),
            Reply::Status(text) => write_line(out, b'+', text),
            Reply::Error(text) => write_line(out, b'-', text.as_bytes()),
            Reply::Integer(number) => write_header(out, b':', *number),
            Reply::Boolean(is_true) => write_header(out, b':', i64::from(*is_true)),
            Reply::Double(bytes) | Reply::BigNumber(bytes) | Reply::Bulk(bytes) => {
                write_bulk(out, b'$', bytes);
            }
            Reply::Verbatim(text) => {
                let without_format = text.get(VERBATIM_FORMAT_BYTES..).unwrap_or_default();
                write_bulk(out, b'$', without_format);
            }
            Reply::Array(elements)
            | Reply::Set(elements)
            | Reply::Map(elements)
            | Reply::Push(elements) => write_header(out, b'*', elements.len() as i64),
        }

        for element in self.elements() {
            element.encode(resp3, out);
        }
    }

    /// Returns the total length of the bulk strings, which is a lower bound for the reply in RESP.
    /// They may all share their memory, so a reply that was quick to build can take a hundred
    /// megabytes to encode.
    pub(crate) fn bulk_bytes(&self) -> usize {
        match self {
            Reply::Bulk(bytes) => bytes.len(),
            other => other.elements().iter().map(Reply::bulk_bytes).sum(),
        }
    }

    /// Returns the reply in RESP.
    pub fn to_bytes(&self, resp3: bool) -> Bytes {
        let mut out = Vec::with_capacity(32);
        self.encode(resp3, &mut out);
        out.into()
    }

    /// Reads the first reply, and returns it with its length; `None` if it is incomplete or
    /// malformed.
    pub fn decode(input: &Bytes) -> Option<(Reply, usize)> {
        let mut rest = input.clone();
        let reply = take_reply(&mut rest, DEPTH_MAX)?;
        Some((reply, input.len() - rest.len()))
    }

    /// Returns the elements of an array, a set, a map or a push. Other replies have none.
    pub fn elements(&self) -> &[Reply] {
        match self {
            Reply::Array(elements)
            | Reply::Set(elements)
            | Reply::Map(elements)
            | Reply::Push(elements) => elements,
            _ => &[],
        }
    }

    /// Returns a string, or the digits of a number.
    pub fn word(&self) -> Option<Bytes> {
        match self {
            Reply::Bulk(word) | Reply::Status(word) | Reply::Double(word) => Some(word.clone()),
            Reply::Integer(number) => Some(number.to_string().into()),
            _ => None,
        }
    }
}

/// Appends a line with a type's marker and a number.
pub(crate) fn write_header(out: &mut Vec<u8>, marker: u8, number: i64) {
    out.push(marker);
    if number < 0 {
        out.push(b'-');
    }

    // Division yields the lowest digit first, so the digits are reversed afterwards.
    let first_digit = out.len();
    let mut rest = number.unsigned_abs();
    loop {
        out.push(b'0' + (rest % 10) as u8);
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    out[first_digit..].reverse();

    out.extend_from_slice(CRLF);
}

/// Appends any bytes, after a header with their length.
pub(crate) fn write_bulk(out: &mut Vec<u8>, marker: u8, bytes: &[u8]) {
    write_header(out, marker, bytes.len() as i64);
    out.extend_from_slice(bytes);
    out.extend_from_slice(CRLF);
}

/// Appends one line. Line breaks in the text would end the reply early, so they become spaces.
fn write_line(out: &mut Vec<u8>, marker: u8, text: &[u8]) {
    let one_line = text.iter().map(|&byte| match byte {
        b'\r' | b'\n' => b' ',
        other => other,
    });

    out.push(marker);
    out.extend(one_line);
    out.extend_from_slice(CRLF);
}

/// Takes the first reply off the input; `None` if it is incomplete, malformed or too deep.
fn take_reply(input: &mut Bytes, depth_left: usize) -> Option<Reply> {
    let marker = input.try_get_u8().ok()?;
    let line_bytes = input.iter().position(|byte| *byte == b'\r')?;
    let line = take_terminated(input, line_bytes)?;

    let reply = match marker {
        b'_' => Reply::Null,
        b'$' if line == "-1" => Reply::Null,
        b'*' if line == "-1" => Reply::NullArray,
        b'+' => Reply::Status(line),
        b'-' => Reply::Error(String::from_utf8_lossy(&line).into_owned()),
        b':' => Reply::Integer(parse_integer(&line)?),
        b'#' => Reply::Boolean(line == "t"),
        b',' => Reply::Double(line),
        b'(' => Reply::BigNumber(line),
        b'$' => Reply::Bulk(take_terminated(input, parse_length(&line)?)?),
        b'=' => Reply::Verbatim(take_terminated(input, parse_length(&line)?)?),
        b'*' => Reply::Array(take_elements(input, parse_length(&line)?, depth_left)?),
        b'~' => Reply::Set(take_elements(input, parse_length(&line)?, depth_left)?),
        b'%' => Reply::Map(take_elements(input, parse_length(&line)? * 2, depth_left)?),
        b'>' => Reply::Push(take_elements(input, parse_length(&line)?, depth_left)?),
        _ => return None,
    };
    Some(reply)
}

fn take_elements(input: &mut Bytes, count: usize, depth_left: usize) -> Option<Vec<Reply>> {
    // The count is not trusted, so no room is reserved for it.
    let mut elements = Vec::new();
    for _ in 0..count {
        let element = take_reply(input, depth_left.checked_sub(1)?)?;
        elements.push(element);
    }
    Some(elements)
}

/// Takes this many bytes, and skips the line break that must follow them.
fn take_terminated(input: &mut Bytes, length: usize) -> Option<Bytes> {
    if !input.get(length..)?.starts_with(CRLF) {
        return None;
    }

    let bytes = input.split_to(length);
    input.advance(CRLF.len());
    Some(bytes)
}

fn parse_length(digits: &[u8]) -> Option<usize> {
    usize::try_from(parse_integer(digits)?).ok()
}

/// Implements `From` for [`Reply`], once for each row.
macro_rules! conversions {
    ($($value:ident: $from:ty => $reply:expr;)*) => {
        $(impl From<$from> for Reply {
            fn from($value: $from) -> Reply {
                $reply
            }
        })*
    };
}

conversions! {
    number: i64 => Reply::Integer(number);
    count: u64 => Reply::Integer(count as i64);
    count: usize => Reply::Integer(count as i64);
    holds: bool => Reply::Integer(holds.into());
    score: f64 => Reply::Double(format_double(score).into());
    bytes: Bytes => Reply::Bulk(bytes);
    bytes: &Bytes => Reply::Bulk(bytes.clone());
    text: String => Reply::Bulk(text.into());
    text: &'static str => Reply::Bulk(text.into());
    error: Error => Reply::Error(error.into_text());
}

impl<T: Into<Reply>> From<Option<T>> for Reply {
    fn from(value: Option<T>) -> Reply {
        value.map_or(Reply::Null, Into::into)
    }
}
