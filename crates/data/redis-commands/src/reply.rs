//! Replies, and their forms in RESP2 and RESP3.

use bytes::{Buf as _, Bytes};

use crate::Error;
use crate::arguments::parse_integer;
use crate::number::format_double;

/// Deeper replies are not decoded.
const DEPTH_MAX: usize = 128;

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

pub(crate) fn write_header(out: &mut Vec<u8>, kind: u8, number: i64) {
    out.push(kind);
    if number < 0 {
        out.push(b'-');
    }
    let start = out.len();
    let mut rest = number.unsigned_abs();
    while rest > 0 || out.len() == start {
        out.push(b'0' + (rest % 10) as u8);
        rest /= 10;
    }
    out[start..].reverse();
    out.extend_from_slice(b"\r\n");
}

pub(crate) fn write_bulk(out: &mut Vec<u8>, kind: u8, bytes: &[u8]) {
    write_header(out, kind, bytes.len() as i64);
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

fn write_line(out: &mut Vec<u8>, kind: u8, text: &[u8]) {
    out.push(kind);
    out.extend(text.iter().map(|byte| {
        if matches!(byte, b'\r' | b'\n') {
            b' '
        } else {
            *byte
        }
    }));
    out.extend_from_slice(b"\r\n");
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
    pub fn time(now_ms: u64) -> Reply {
        Reply::pair(
            (now_ms / 1000).to_string(),
            (now_ms % 1000 * 1000).to_string(),
        )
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
        Reply::Map(
            fields
                .into_iter()
                .flat_map(|(name, value)| [name.into(), value])
                .collect(),
        )
    }

    /// Appends the reply in RESP.
    pub fn encode(&self, resp3: bool, out: &mut Vec<u8>) {
        match (self, resp3) {
            (Reply::Null | Reply::NullArray, true) => write_line(out, b'_', b""),
            (Reply::Null, false) => write_header(out, b'$', -1),
            (Reply::NullArray, false) => write_header(out, b'*', -1),
            (Reply::Status(text), _) => write_line(out, b'+', text),
            (Reply::Error(text), _) => write_line(out, b'-', text.as_bytes()),
            (Reply::Integer(number), _) => write_header(out, b':', *number),
            (Reply::Boolean(is_true), true) => {
                write_line(out, b'#', if *is_true { b"t" } else { b"f" })
            }
            (Reply::Boolean(is_true), false) => write_header(out, b':', (*is_true).into()),
            (Reply::Double(digits), true) => write_line(out, b',', digits),
            (Reply::BigNumber(digits), true) => write_line(out, b'(', digits),
            (Reply::Bulk(bytes) | Reply::Double(bytes) | Reply::BigNumber(bytes), _) => {
                write_bulk(out, b'$', bytes)
            }
            (Reply::Verbatim(text), true) => write_bulk(out, b'=', text),
            (Reply::Verbatim(text), false) => {
                write_bulk(out, b'$', text.get(4..).unwrap_or_default())
            }
            (
                Reply::Array(elements)
                | Reply::Set(elements)
                | Reply::Map(elements)
                | Reply::Push(elements),
                _,
            ) => {
                let (kind, width) = match (self, resp3) {
                    (Reply::Set(_), true) => (b'~', 1),
                    (Reply::Map(_), true) => (b'%', 2),
                    (Reply::Push(_), true) => (b'>', 1),
                    _ => (b'*', 1),
                };
                write_header(out, kind, elements.len() as i64 / width);
                elements
                    .iter()
                    .for_each(|element| element.encode(resp3, out));
            }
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
        Some((decode(&mut rest, DEPTH_MAX)?, input.len() - rest.len()))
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

fn decode(input: &mut Bytes, depth_left: usize) -> Option<Reply> {
    let take = |input: &mut Bytes, length: usize| {
        let taken = input
            .get(length..)?
            .starts_with(b"\r\n")
            .then(|| input.split_to(length))?;
        input.advance(2);
        Some(taken)
    };
    let kind = input.try_get_u8().ok()?;
    let line = take(input, input.iter().position(|byte| *byte == b'\r')?)?;
    let length = || usize::try_from(parse_integer(&line)?).ok();
    let mut elements = |width: usize| {
        (0..length()? * width)
            .map(|_| decode(input, depth_left.checked_sub(1)?))
            .collect::<Option<_>>()
    };
    Some(match (kind, &line[..]) {
        (b'_', _) | (b'$', b"-1") => Reply::Null,
        (b'*', b"-1") => Reply::NullArray,
        (b'+', _) => Reply::Status(line),
        (b'-', text) => Reply::Error(String::from_utf8_lossy(text).into_owned()),
        (b':', digits) => Reply::Integer(parse_integer(digits)?),
        (b'#', letter) => Reply::Boolean(letter == b"t"),
        (b',', _) => Reply::Double(line),
        (b'(', _) => Reply::BigNumber(line),
        (b'$', _) => Reply::Bulk(take(input, length()?)?),
        (b'=', _) => Reply::Verbatim(take(input, length()?)?),
        (b'*', _) => Reply::Array(elements(1)?),
        (b'~', _) => Reply::Set(elements(1)?),
        (b'%', _) => Reply::Map(elements(2)?),
        (b'>', _) => Reply::Push(elements(1)?),
        _ => return None,
    })
}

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
