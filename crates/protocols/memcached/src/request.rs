//! Parses a command's line.

use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use cirrus_proto::internal::v1::{ChangeItem, ItemMode as Mode};

const KEY_BYTES_MAX: usize = 250;
const OPAQUE_BYTES_MAX: usize = 32;
/// Maximum number of words in a line, unless they are the keys of a get.
const WORDS_MAX: usize = 24;
const UNKNOWN: &str = "ERROR";
const BAD_FORMAT: &str = "CLIENT_ERROR bad command line format";
const BAD_EXPTIME: &str = "CLIENT_ERROR invalid exptime argument";

/// An error is the line that the client gets.
type Parsed<T> = Result<T, &'static str>;

pub(crate) enum Request<'l> {
    /// `get`, `gets`, `gat` or `gats`. Spaces separate the keys.
    Get {
        keys: &'l [u8],
        with_cas: bool,
        exptime: Option<i64>,
    },
    /// A command for one item. To touch it without an exptime is to read it.
    Item(Box<ChangeItem>, Style<'l>),
    Flush,
    Stats,
    Version,
    Verbosity,
    NoOperation,
    Quit,
}

/// How an item's outcome is answered.
pub(crate) enum Style<'l> {
    Text,
    Meta { key: &'l [u8], flags: Vec<&'l [u8]> },
    Debug { key: &'l [u8] },
}

pub(crate) fn words(line: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    line.split(|byte| *byte == b' ')
        .filter(|word| !word.is_empty())
}

/// Returns the length of the value that follows a line, if one does. After an error, nobody knows
/// where the next command begins.
pub(crate) fn value_bytes(line: &[u8]) -> Parsed<Option<usize>> {
    let (position, words_max) = match words(line).next().unwrap_or_default() {
        b"set" | b"add" | b"replace" | b"append" | b"prepend" => (4, 5),
        b"cas" => (4, 6),
        b"ms" => (2, WORDS_MAX),
        // Any web page can make a browser send commands in the body of a request.
        _ if line.ends_with(b" HTTP/1.1") => {
            return Err("CLIENT_ERROR this port speaks memcached's protocol, not HTTP");
        }
        _ => return Ok(None),
    };
    if words(line).count() > words_max + usize::from(is_silent(line)) {
        return Err(BAD_FORMAT);
    }
    number::<u32>(words(line).nth(position).unwrap_or_default()).map(|bytes| Some(bytes as usize))
}

/// Whether the client expects no reply. A key may be named `noreply`, too.
pub(crate) fn is_silent(line: &[u8]) -> bool {
    let before = match words(line).next().unwrap_or_default() {
        b"flush_all" | b"verbosity" => 1,
        b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas" | b"delete" | b"incr"
        | b"decr" | b"touch" => 2,
        _ => return false,
    };
    words(line).skip(before).last() == Some(b"noreply")
}

pub(crate) fn parse(line: &[u8], value: Bytes) -> Parsed<Request<'_>> {
    let (name, rest) = first_word(line);
    if let b"get" | b"gets" | b"gat" | b"gats" = name {
        words(rest).next().ok_or(UNKNOWN)?;
        let (exptime, keys) = match first_word(rest) {
            (exptime, keys) if name.starts_with(b"gat") => {
                (Some(number(exptime).or(Err(BAD_EXPTIME))?), keys)
            }
            _ => (None, rest),
        };
        let fit = words(keys).all(|key| key.len() <= KEY_BYTES_MAX);
        return fit
            .then_some(Request::Get {
                keys,
                with_cas: name.ends_with(b"s"),
                exptime,
            })
            .ok_or(BAD_FORMAT);
    }
    let mut arguments: Vec<&[u8]> = words(rest).take(WORDS_MAX).collect();
    arguments.pop_if(|_| is_silent(line));
    Ok(match (name, &arguments[..]) {
        (b"mg" | b"md" | b"ma", [key, flags @ ..]) | (b"ms", [key, _, flags @ ..]) => {
            Request::Item(
                meta(name, key, flags, value)?.into(),
                Style::Meta {
                    key,
                    flags: flags.to_vec(),
                },
            )
        }
        (b"me", [key, flags @ ..]) => {
            Request::Item(meta(name, key, flags, value)?.into(), Style::Debug { key })
        }
        (b"mn", []) => Request::NoOperation,
        (b"flush_all", [] | [b"0"]) => Request::Flush,
        (b"flush_all", [_]) => return Err("CLIENT_ERROR flush_all takes no delay"),
        (b"stats", []) => Request::Stats,
        (b"version", _) => Request::Version,
        (b"verbosity", [level]) => number::<u32>(level).map(|_| Request::Verbosity)?,
        (b"verbosity", []) if is_silent(line) => Request::Verbosity,
        (b"quit", _) => Request::Quit,
        (_, [key, rest @ ..]) => {
            let item = text(name, rest)?;
            Request::Item(
                ChangeItem {
                    key: checked_key(key)?,
                    value,
                    ..item
                }
                .into(),
                Style::Text,
            )
        }
        _ => return Err(UNKNOWN),
    })
}

fn text(name: &[u8], arguments: &[&[u8]]) -> Parsed<ChangeItem> {
    let of = |mode: Mode| ChangeItem {
        mode: mode.into(),
        ..Default::default()
    };
    let storing = |mode, flags, exptime| {
        Parsed::Ok(ChangeItem {
            flags: number(flags)?,
            exptime: Some(number(exptime)?),
            ..of(mode)
        })
    };
    let delta = |word| number(word).or(Err("CLIENT_ERROR invalid numeric delta argument"));
    Ok(match (name, arguments) {
        (b"set", [flags, exptime, _]) => storing(Mode::Set, flags, exptime)?,
        (b"add", [flags, exptime, _]) => storing(Mode::Add, flags, exptime)?,
        (b"replace", [flags, exptime, _]) => storing(Mode::Replace, flags, exptime)?,
        (b"append", [flags, exptime, _]) => ChangeItem {
            exptime: None,
            ..storing(Mode::Append, flags, exptime)?
        },
        (b"prepend", [flags, exptime, _]) => ChangeItem {
            exptime: None,
            ..storing(Mode::Prepend, flags, exptime)?
        },
        (b"cas", [flags, exptime, _, cas]) => ChangeItem {
            cas: Some(number(cas)?),
            ..storing(Mode::Set, flags, exptime)?
        },
        (b"incr", [by]) => ChangeItem {
            delta: delta(by)?,
            ..of(Mode::Increment)
        },
        (b"decr", [by]) => ChangeItem {
            delta: delta(by)?,
            ..of(Mode::Decrement)
        },
        (b"touch", [exptime]) => ChangeItem {
            exptime: Some(number(exptime).or(Err(BAD_EXPTIME))?),
            ..of(Mode::Touch)
        },
        (b"delete", [] | [b"0"]) => of(Mode::Delete),
        (b"delete", [_]) => {
            return Err("CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]");
        }
        _ => return Err(UNKNOWN),
    })
}

fn meta(name: &[u8], key: &[u8], flags: &[&[u8]], value: Bytes) -> Parsed<ChangeItem> {
    let (mode, known, value) = match name {
        b"mg" => (Mode::Touch, "bcfkOqstuvTPL", value),
        b"ms" => (Mode::Set, "bcCFkOqsTMNPL", value),
        b"md" => (Mode::Delete, "bCkOqPL", value),
        b"ma" => (Mode::Increment, "bCNJDTMOqtcvkPL", "0".into()),
        _ => (Mode::Touch, "b", value),
    };
    let mut item = ChangeItem {
        key: checked_key(key)?,
        mode: mode.into(),
        value,
        delta: 1,
        ..Default::default()
    };
    for (index, (&letter, token)) in flags
        .iter()
        .filter_map(|flag| flag.split_first())
        .enumerate()
    {
        match letter {
            _ if !known.contains(char::from(letter)) => return Err("CLIENT_ERROR invalid flag"),
            _ if flags[..index].iter().any(|earlier| earlier[0] == letter) => {
                return Err("CLIENT_ERROR duplicate flag");
            }
            b'O' if token.len() > OPAQUE_BYTES_MAX => {
                return Err("CLIENT_ERROR opaque token too long");
            }
            b'b' => {
                item.key = BASE64_STANDARD
                    .decode(key)
                    .or(Err("CLIENT_ERROR error decoding key"))?
                    .into()
            }
            b'v' => item.returns_value = true,
            b'C' => item.cas = Some(number(token)?),
            b'F' => item.flags = number(token)?,
            b'T' => item.exptime = Some(number(token)?),
            b'N' => item.initial_exptime = Some(number(token)?),
            b'J' => item.value = number::<u64>(token)?.to_string().into(),
            b'D' => item.delta = number(token)?,
            b'M' => item.set_mode(match (mode, token) {
                (Mode::Set, b"S") | (Mode::Increment, b"I" | b"+") => mode,
                (Mode::Set, b"E") => Mode::Add,
                (Mode::Set, b"R") => Mode::Replace,
                (Mode::Set, b"A") => Mode::Append,
                (Mode::Set, b"P") => Mode::Prepend,
                (Mode::Increment, b"D" | b"-") => Mode::Decrement,
                _ => return Err("CLIENT_ERROR invalid mode for the M token"),
            }),
            _ => {}
        }
    }
    if matches!(item.mode(), Mode::Append | Mode::Prepend) {
        item.exptime = None;
    }
    Ok(item)
}

fn first_word(text: &[u8]) -> (&[u8], &[u8]) {
    let text = &text[text.iter().take_while(|byte| **byte == b' ').count()..];
    text.split_at(words(text).next().map_or(0, <[u8]>::len))
}

fn checked_key(key: &[u8]) -> Parsed<Bytes> {
    (key.len() <= KEY_BYTES_MAX)
        .then(|| Bytes::copy_from_slice(key))
        .ok_or(BAD_FORMAT)
}

fn number<N: FromStr>(word: &[u8]) -> Parsed<N> {
    str::from_utf8(word)
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or(BAD_FORMAT)
}

/// Parses any bytes, and checks that exactly the commands which store a value get one.
#[doc(hidden)]
pub fn fuzz_line(line: &[u8]) {
    if let (Ok(length), Ok(Request::Item(item, _))) = (value_bytes(line), parse(line, Bytes::new()))
    {
        assert_eq!(
            length.is_none(),
            matches!(
                item.mode(),
                Mode::Delete | Mode::Touch | Mode::Increment | Mode::Decrement
            )
        );
    }
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(5000))]
        #[test]
        fn the_framing_and_the_parser_agree(line in "[ \t]?(set|cas|gats|incr|delete|m[gsdae])( +(noreply|-?[0-9]{1,2}|[bvqMTNCJ].?|.)){0,6}") {
            super::fuzz_line(line.as_bytes());
        }
    }
}
