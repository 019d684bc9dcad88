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
    Verbosity(u32),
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

/// Returns the length of the value that follows a line; `None` if the command has no value. After
/// an error, the connection must close, since the start of the next command is unknown.
pub(crate) fn value_bytes(line: &[u8]) -> Parsed<Option<usize>> {
    // `length_index` says which word is the length. `words_max` does not include `noreply`.
    let (length_index, words_max) = match words(line).next().unwrap_or_default() {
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
    let bytes: u32 = number(words(line).nth(length_index).unwrap_or_default())?;
    Ok(Some(bytes as usize))
}

/// Whether the client expects no reply. A key may be named `noreply`, too, so the command's name
/// and its key are skipped.
pub(crate) fn is_silent(line: &[u8]) -> bool {
    let leading_words = match words(line).next().unwrap_or_default() {
        b"flush_all" | b"verbosity" => 1,
        b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas" | b"delete" | b"incr"
        | b"decr" | b"touch" => 2,
        _ => return false,
    };
    words(line).skip(leading_words).last() == Some(b"noreply")
}

/// Whether a client that sends this line waits for a reply, and so gives the command up by
/// disconnecting.
pub(crate) fn is_awaited(line: &[u8]) -> bool {
    !is_silent(line) && !is_quiet_write(line)
}

/// Whether a line is a meta write with the flag `q`, whose success has no reply.
fn is_quiet_write(line: &[u8]) -> bool {
    let mut words = words(line);
    let is_meta_write = matches!(words.next(), Some(b"ms" | b"md" | b"ma"));
    // The key may be named `q`, too.
    is_meta_write && words.skip(1).any(|flag| flag == b"q")
}

/// Whether a line begins like one of the commands that take any number of keys.
pub(crate) fn is_get(line: &[u8]) -> bool {
    matches!(
        words(line).next(),
        Some(b"get" | b"gets" | b"gat" | b"gats")
    )
}

/// Parses a command. `value` is what has followed its line, if anything.
pub(crate) fn parse(line: &[u8], value: Bytes) -> Parsed<Request<'_>> {
    let (name, after_name) = split_first_word(line);
    if is_get(name) {
        return parse_get(name, after_name);
    }

    let mut arguments: Vec<&[u8]> = words(after_name).take(WORDS_MAX).collect();
    if is_silent(line) {
        // `noreply` is no argument.
        arguments.pop();
    }

    match (name, &arguments[..]) {
        (b"mg" | b"md" | b"ma", [key, flags @ ..]) | (b"ms", [key, _, flags @ ..]) => {
            let item = parse_meta(name, key, flags, value)?;
            let flags = flags.to_vec();
            Ok(Request::Item(Box::new(item), Style::Meta { key, flags }))
        }
        (b"me", [key, flags @ ..]) => {
            let item = parse_meta(name, key, flags, value)?;
            Ok(Request::Item(Box::new(item), Style::Debug { key }))
        }
        (b"mn", []) => Ok(Request::NoOperation),
        (b"flush_all", [] | [b"0"]) => Ok(Request::Flush),
        (b"flush_all", [_]) => Err("CLIENT_ERROR flush_all takes no delay"),
        (b"stats", []) => Ok(Request::Stats),
        (b"version", _) => Ok(Request::Version),
        (b"verbosity", [level]) => number(level).map(Request::Verbosity),
        (b"verbosity", []) if is_silent(line) => Ok(Request::Verbosity(0)),
        (b"quit", _) => Ok(Request::Quit),
        (_, [key, after_key @ ..]) => {
            let mut item = parse_text(name, after_key)?;
            item.key = checked_key(key)?;
            item.value = value;
            Ok(Request::Item(Box::new(item), Style::Text))
        }
        _ => Err(UNKNOWN),
    }
}

/// Parses `get key…` or `gat exptime key…`. `gets` and `gats` also ask for the items' versions.
fn parse_get<'l>(name: &[u8], arguments: &'l [u8]) -> Parsed<Request<'l>> {
    if words(arguments).next().is_none() {
        return Err(UNKNOWN);
    }

    let mut keys = arguments;
    let mut exptime = None;
    if name.starts_with(b"gat") {
        let (word, after_word) = split_first_word(arguments);
        exptime = Some(number(word).or(Err(BAD_EXPTIME))?);
        keys = after_word;
    }

    if words(keys).any(|key| key.len() > KEY_BYTES_MAX) {
        return Err(BAD_FORMAT);
    }
    Ok(Request::Get {
        keys,
        with_cas: name.ends_with(b"s"),
        exptime,
    })
}

/// Parses the arguments after the key of a text command. The result has neither key nor value.
fn parse_text(name: &[u8], arguments: &[&[u8]]) -> Parsed<ChangeItem> {
    let with_mode = |mode: Mode| ChangeItem {
        mode: mode.into(),
        ..Default::default()
    };
    let storing = |mode, flags, exptime| {
        Parsed::Ok(ChangeItem {
            flags: number(flags)?,
            exptime: Some(number(exptime)?),
            ..with_mode(mode)
        })
    };
    let delta = |word| number(word).or(Err("CLIENT_ERROR invalid numeric delta argument"));

    // The third argument of a storing command is the length, which `value_bytes` has parsed.
    Ok(match (name, arguments) {
        (b"set", [flags, exptime, _]) => storing(Mode::Set, flags, exptime)?,
        (b"add", [flags, exptime, _]) => storing(Mode::Add, flags, exptime)?,
        (b"replace", [flags, exptime, _]) => storing(Mode::Replace, flags, exptime)?,
        // `append` and `prepend` have an exptime, but the item keeps its expiry.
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
            ..with_mode(Mode::Increment)
        },
        (b"decr", [by]) => ChangeItem {
            delta: delta(by)?,
            ..with_mode(Mode::Decrement)
        },
        (b"touch", [exptime]) => ChangeItem {
            exptime: Some(number(exptime).or(Err(BAD_EXPTIME))?),
            ..with_mode(Mode::Touch)
        },
        (b"delete", [] | [b"0"]) => with_mode(Mode::Delete),
        (b"delete", [_]) => {
            return Err("CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]");
        }
        _ => return Err(UNKNOWN),
    })
}

/// Parses a meta command. Each flag is a letter, which a token may follow.
fn parse_meta(name: &[u8], key: &[u8], flags: &[&[u8]], value: Bytes) -> Parsed<ChangeItem> {
    let (mode, allowed_letters) = match name {
        b"mg" => (Mode::Touch, "bcfkOqstuvTPL"),
        b"ms" => (Mode::Set, "bcCFkOqsTMNPL"),
        b"md" => (Mode::Delete, "bCkOqPL"),
        b"ma" => (Mode::Increment, "bCNJDTMOqtcvkPL"),
        // This is `me`.
        _ => (Mode::Touch, "b"),
    };
    let mut item = ChangeItem {
        key: checked_key(key)?,
        mode: mode.into(),
        value,
        delta: 1,
        ..Default::default()
    };
    if mode == Mode::Increment {
        // A counter that the flag `N` creates begins with this, unless the flag `J` is given.
        item.value = "0".into();
    }

    for (index, flag) in flags.iter().enumerate() {
        let Some((&letter, token)) = flag.split_first() else {
            continue;
        };
        if !allowed_letters.contains(char::from(letter)) {
            return Err("CLIENT_ERROR invalid flag");
        }
        if flags[..index].iter().any(|earlier| earlier[0] == letter) {
            return Err("CLIENT_ERROR duplicate flag");
        }
        apply_flag(&mut item, letter, token)?;
    }

    // An item that is extended keeps its expiry.
    if matches!(item.mode(), Mode::Append | Mode::Prepend) {
        item.exptime = None;
    }
    Ok(item)
}

/// Changes the item as one flag of a meta command demands.
fn apply_flag(item: &mut ChangeItem, letter: u8, token: &[u8]) -> Parsed<()> {
    match letter {
        b'O' if token.len() > OPAQUE_BYTES_MAX => {
            return Err("CLIENT_ERROR opaque token too long");
        }
        b'b' => {
            let decoded = BASE64_STANDARD.decode(&item.key);
            item.key = decoded.or(Err("CLIENT_ERROR error decoding key"))?.into();
        }
        b'v' => item.returns_value = true,
        b'C' => item.cas = Some(number(token)?),
        b'F' => item.flags = number(token)?,
        b'T' => item.exptime = Some(number(token)?),
        b'N' => item.initial_exptime = Some(number(token)?),
        b'J' => item.value = number::<u64>(token)?.to_string().into(),
        b'D' => item.delta = number(token)?,
        b'M' => {
            let mode = parse_mode(item.mode(), token)?;
            item.set_mode(mode);
        }
        // The other flags only shape the reply, or are ignored.
        _ => {}
    }
    Ok(())
}

/// Parses the token of the flag `M`, which replaces the default mode of `ms` or `ma`.
fn parse_mode(default: Mode, token: &[u8]) -> Parsed<Mode> {
    match (default, token) {
        (Mode::Set, b"S") => Ok(Mode::Set),
        (Mode::Set, b"E") => Ok(Mode::Add),
        (Mode::Set, b"R") => Ok(Mode::Replace),
        (Mode::Set, b"A") => Ok(Mode::Append),
        (Mode::Set, b"P") => Ok(Mode::Prepend),
        (Mode::Increment, b"I" | b"+") => Ok(Mode::Increment),
        (Mode::Increment, b"D" | b"-") => Ok(Mode::Decrement),
        _ => Err("CLIENT_ERROR invalid mode for the M token"),
    }
}

/// Returns the first word, and all that follows it.
fn split_first_word(text: &[u8]) -> (&[u8], &[u8]) {
    let leading_spaces = text.iter().take_while(|byte| **byte == b' ').count();
    let trimmed = &text[leading_spaces..];
    let word = words(trimmed).next().unwrap_or_default();
    trimmed.split_at(word.len())
}

fn checked_key(key: &[u8]) -> Parsed<Bytes> {
    if key.len() > KEY_BYTES_MAX {
        return Err(BAD_FORMAT);
    }
    Ok(Bytes::copy_from_slice(key))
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
