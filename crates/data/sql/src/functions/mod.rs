//! Bounds the time that one call of a function takes, since a request can only be stopped between
//! two instructions.
//!
//! `catalog.rs` lists every function with the reason why it is bounded. Those that take much more
//! than linear time are replaced in this file, or watched by `guard.rs`. SQLite's own `instr` would
//! take half a minute to search a megabyte for another megabyte.

mod catalog;
mod guard;
mod pattern;
mod percentile;
mod randomness;

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};

use memchr::memmem;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{ToSql, ToSqlOutput, Value, ValueRef};
use rusqlite::{Connection, Error, Result, ffi};

pub(crate) use self::pattern::PATTERN_BYTES_MAX;
use crate::sqlite::errors::interrupted;
use crate::sqlite::running::{ask, must_stop};

/// A function that takes long for each character asks after this many whether to go on.
const CHARACTERS_BETWEEN_CHECKS: usize = 4096;

/// Maximum size of the arguments for a function that takes quadratic time, in bytes. With arguments
/// of this size, it takes at most half a second.
const QUADRATIC_BYTES_MAX: usize = 64 * 1024;

/// Maximum length of a UTF-8 character, in bytes.
const CHARACTER_BYTES_MAX: usize = 4;

/// The subtype with which SQLite marks JSON text.
const JSON_SUBTYPE: u32 = b'J' as u32;

/// Defines the functions on a connection whose values are at most `value_bytes` bytes long.
pub(crate) fn define(connection: &Connection, value_bytes: usize) -> Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8
        | FunctionFlags::SQLITE_DETERMINISTIC
        | FunctionFlags::SQLITE_INNOCUOUS;
    connection.create_scalar_function(c"instr", 2, flags, instr)?;
    connection.create_scalar_function(c"replace", 3, flags, move |context: &mut Context<'_>| {
        replace(context, value_bytes)
    })?;
    for (name, sides) in [
        (c"trim", &[Side::Start, Side::End][..]),
        (c"ltrim", &[Side::Start][..]),
        (c"rtrim", &[Side::End][..]),
    ] {
        for arguments in [1, 2] {
            connection.create_scalar_function(
                name,
                arguments,
                flags,
                move |context: &mut Context<'_>| trim(context, sides),
            )?;
        }
    }
    connection.create_scalar_function(c"unhex", 2, flags, unhex)?;
    guard::install(connection)?;
    percentile::define(connection, flags)?;
    randomness::install(connection)?;
    define_json_patch(connection, flags)
}

/// Replaces `json_patch` and `jsonb_patch`, which take quadratic time, with functions that refuse
/// long arguments.
fn define_json_patch(connection: &Connection, flags: FunctionFlags) -> Result<()> {
    let flags = flags | FunctionFlags::SQLITE_RESULT_SUBTYPE;
    connection.create_scalar_function(c"json_patch", 2, flags, |context: &mut Context<'_>| {
        let patched = patch_json(context, "SELECT json_patch(?1, ?2)")?;
        Ok((patched, Some(JSON_SUBTYPE)))
    })?;
    connection.create_scalar_function(c"jsonb_patch", 2, flags, |context: &mut Context<'_>| {
        patch_json(context, "SELECT jsonb_patch(?1, ?2)")
    })
}

/// Text as SQLite stores it. It need not be valid UTF-8.
struct Text(Vec<u8>);

impl ToSql for Text {
    fn to_sql(&self) -> Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(ValueRef::Text(&self.0)))
    }
}

/// Returns the position of `needle` in `haystack`, counted from 1: in bytes for blobs, and in
/// characters for text. Returns 0 if it is not found, and NULL if either is NULL.
fn instr(context: &mut Context<'_>) -> Result<Option<i64>> {
    let haystack = context.get_raw(0);
    let needle = context.get_raw(1);
    if let (ValueRef::Blob(haystack), ValueRef::Blob(needle)) = (haystack, needle) {
        let position = memmem::find(haystack, needle).map_or(0, |offset| offset + 1);
        return Ok(Some(position as i64));
    }

    let (Some(haystack), Some(needle)) = (text(haystack)?, text(needle)?) else {
        return Ok(None);
    };
    Ok(Some(character_position(&haystack, &needle) as i64))
}

/// Implements [`instr`] for text.
fn character_position(haystack: &[u8], needle: &[u8]) -> usize {
    // SQLite only looks at the start of the text, and at positions where a character begins. A
    // needle that begins within a character is therefore only found at the start.
    if haystack.starts_with(needle) {
        return 1;
    }
    if needle.first().is_some_and(|first| continues(*first)) {
        return 0;
    }
    let Some(offset) = memmem::find(haystack, needle) else {
        return 0;
    };

    // The first byte always counts as a character, even if it is no valid beginning of one.
    let later_bytes = haystack[1..offset].iter();
    let characters_before = 1 + later_bytes.filter(|byte| !continues(**byte)).count();
    characters_before + 1
}

/// Implements `replace(subject, pattern, replacement)`. Fails if the text grows beyond
/// `value_bytes`.
fn replace(context: &mut Context<'_>, value_bytes: usize) -> Result<Option<Text>> {
    let Some(subject) = text(context.get_raw(0))? else {
        return Ok(None);
    };
    let Some(pattern) = text(context.get_raw(1))? else {
        return Ok(None);
    };
    // As in SQLite, a pattern that begins with NUL is empty. It replaces nothing, even with NULL.
    if matches!(pattern.first(), None | Some(0)) {
        return Ok(Some(Text(subject.into_owned())));
    }
    let Some(replacement) = text(context.get_raw(2))? else {
        return Ok(None);
    };

    let mut replaced = Vec::with_capacity(subject.len());
    let mut unread = &subject[..];
    while let Some(offset) = memmem::find(unread, &pattern) {
        replaced.extend_from_slice(&unread[..offset]);
        replaced.extend_from_slice(&replacement);
        unread = &unread[offset + pattern.len()..];
        if replaced.len() + unread.len() > value_bytes {
            return Err(too_big());
        }
    }
    replaced.extend_from_slice(unread);
    Ok(Some(Text(replaced)))
}

/// One end of a text.
#[derive(Clone, Copy)]
enum Side {
    Start,
    End,
}

/// Removes the characters of the second argument, or else spaces, from these sides of the first.
fn trim(context: &mut Context<'_>, sides: &[Side]) -> Result<Option<Text>> {
    let Some(subject) = text(context.get_raw(0))? else {
        return Ok(None);
    };
    let set = match context.len() {
        1 => Some(Cow::Borrowed(&b" "[..])),
        _ => text(context.get_raw(1))?,
    };
    let Some(set) = set else {
        return Ok(None);
    };
    let positions = character_positions(pattern::until_nul(&set))?;

    let mut remaining = &subject[..];
    let mut trimmed_count = 0;
    for &side in sides {
        while let Some(length) = length_to_trim(remaining, side, &positions) {
            trimmed_count += 1;
            poll(trimmed_count)?;
            remaining = match side {
                Side::Start => &remaining[length..],
                Side::End => &remaining[..remaining.len() - length],
            };
        }
    }
    Ok(Some(Text(remaining.to_vec())))
}

/// Returns each character of a set, with the position at which it first occurs.
fn character_positions(set: &[u8]) -> Result<HashMap<&[u8], usize>> {
    let mut positions = HashMap::new();
    for (position, character) in split_characters(set).enumerate() {
        poll(position)?;
        if character.len() <= CHARACTER_BYTES_MAX {
            positions.entry(character).or_insert(position);
        }
    }
    Ok(positions)
}

/// Returns the length of the character at one side of a text, if it is among a set's `positions`.
fn length_to_trim(text: &[u8], side: Side, positions: &HashMap<&[u8], usize>) -> Option<usize> {
    // If several characters match, SQLite uses the one that comes first in the set. In valid UTF-8,
    // only one can match.
    let mut best_length = None;
    let mut best_position = usize::MAX;
    for length in 1..=CHARACTER_BYTES_MAX.min(text.len()) {
        let candidate = match side {
            Side::Start => &text[..length],
            Side::End => &text[text.len() - length..],
        };
        if let Some(&position) = positions.get(candidate)
            && position < best_position
        {
            best_length = Some(length);
            best_position = position;
        }
    }
    best_length
}

/// Decodes pairs of hexadecimal digits, between which the characters of the second argument may
/// stand. Returns NULL for any other text.
fn unhex(context: &mut Context<'_>) -> Result<Option<Vec<u8>>> {
    let (Some(hex), Some(ignored)) = (text(context.get_raw(0))?, text(context.get_raw(1))?) else {
        return Ok(None);
    };
    let mut separators = BTreeSet::new();
    for (position, character) in pattern::code_points(&ignored).enumerate() {
        poll(position)?;
        separators.insert(character);
    }

    let digit = |character: u32| char::from_u32(character)?.to_digit(16);
    let mut characters = pattern::code_points(pattern::until_nul(&hex)).enumerate();
    let mut bytes = Vec::new();
    while let Some((position, character)) = characters.next() {
        poll(position)?;
        let Some(high) = digit(character) else {
            if separators.contains(&character) {
                continue;
            }
            return Ok(None);
        };
        let Some(low) = characters.next().and_then(|(_, next)| digit(next)) else {
            return Ok(None);
        };
        bytes.push((high << 4 | low) as u8);
    }
    Ok(Some(bytes))
}

/// Lets a loop over characters be stopped: at regular intervals, fails if the request must end.
/// `done` counts the characters so far.
fn poll(done: usize) -> Result<()> {
    let is_time_to_check = done % CHARACTERS_BETWEEN_CHECKS == CHARACTERS_BETWEEN_CHECKS - 1;
    if is_time_to_check && must_stop() {
        return Err(interrupted());
    }
    Ok(())
}

/// Calls SQLite's own function with the statement `sql`, if its two arguments are short enough.
fn patch_json(context: &mut Context<'_>, sql: &str) -> Result<Value> {
    let values = [context.get_raw(0), context.get_raw(1)];
    let mut bytes = 0;
    for value in values {
        if let ValueRef::Text(contents) | ValueRef::Blob(contents) = value {
            bytes += contents.len();
        }
    }
    if bytes > QUADRATIC_BYTES_MAX {
        let problem =
            format!("JSON to patch of {bytes} bytes, above the limit of {QUADRATIC_BYTES_MAX}");
        return Err(Error::UserFunctionError(problem.into()));
    }

    // The call cannot be stopped, so a request with a time slice yields before a long one.
    if bytes > QUADRATIC_BYTES_MAX / 4 {
        ask(|running| running.budget.end_slice());
    }
    if must_stop() {
        return Err(interrupted());
    }

    plain(|connection| {
        connection
            .prepare_cached(sql)?
            .query_row(values.map(ToSqlOutput::Borrowed), |row| row.get(0))
    })
}

/// Converts a value to text as SQLite does.
fn text(value: ValueRef<'_>) -> Result<Option<Cow<'_, [u8]>>> {
    Ok(match value {
        ValueRef::Null => None,
        ValueRef::Text(text) | ValueRef::Blob(text) => Some(Cow::Borrowed(text)),
        ValueRef::Integer(integer) => Some(integer.to_string().into_bytes().into()),
        ValueRef::Real(real) => Some(real_as_text(real)?.into_bytes().into()),
    })
}

/// Formats a number as SQLite does.
pub(crate) fn real_as_text(real: f64) -> Result<String> {
    plain(|connection| {
        connection
            .prepare_cached("SELECT CAST(?1 AS TEXT)")?
            .query_row([real], |row| row.get(0))
    })
}

/// Runs `work` on this thread's connection to an empty database, which still has SQLite's original
/// functions.
fn plain<R>(work: impl FnOnce(&Connection) -> Result<R>) -> Result<R> {
    thread_local!(static PLAIN: Cell<Option<Connection>> = const { Cell::new(None) });

    // It is taken out, so that work which is aborted leaves no broken connection behind.
    let connection = match PLAIN.take() {
        Some(connection) => connection,
        None => Connection::open_in_memory()?,
    };
    let outcome = work(&connection);
    PLAIN.set(Some(connection));
    outcome
}

fn too_big() -> Error {
    // A custom message would replace the error code.
    Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_TOOBIG), None)
}

/// Whether a byte of UTF-8 belongs to a character that began earlier.
fn continues(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

/// Splits text into characters as SQLite does: each lead byte is followed by its continuation
/// bytes.
fn split_characters(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut unread = text;
    std::iter::from_fn(move || {
        let (first, following) = unread.split_first()?;
        let is_lead_byte = *first >= 0xc0;
        let continuation_bytes = if is_lead_byte {
            following
                .iter()
                .take_while(|byte| continues(**byte))
                .count()
        } else {
            0
        };

        let (character, remainder) = unread.split_at(1 + continuation_bytes);
        unread = remainder;
        Some(character)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_argument() -> impl Strategy<Value = Value> {
        prop_oneof![
            Just(Value::Null),
            (-20i64..200).prop_map(Value::Integer),
            (-3.0f64..3.0).prop_map(Value::Real),
            "[ab é€😀]{0,8}".prop_map(Value::Text),
            proptest::collection::vec(
                prop_oneof![Just(b'a'), Just(0), Just(0xc3), Just(0xa9)],
                0..5
            )
            .prop_map(Value::Blob),
        ]
    }

    proptest! {
        #[test]
        fn they_answer_as_sqlites_own(arguments in proptest::array::uniform3(any_argument())) {
            crate::initialize().unwrap();
            let bounded = Connection::open_in_memory().unwrap();
            let plain = Connection::open_in_memory().unwrap();
            define(&bounded, 1_000_000).unwrap();
            for call in ["instr(?1, ?2)", "replace(?1, ?2, ?3)", "trim(?1)", "trim(?1, ?2)", "ltrim(?1, ?2)", "rtrim(?1, ?2)", "unhex(?1, ?2)"] {
                let count = call.matches('?').count();
                let sql = format!("SELECT typeof({call}), CAST({call} AS BLOB)");
                let ask = |connection: &Connection| -> Result<(String, Value)> {
                    let arguments = rusqlite::params_from_iter(&arguments[..count]);
                    connection.query_row(&sql, arguments, |row| Ok((row.get(0)?, row.get(1)?)))
                };
                prop_assert_eq!(ask(&bounded).unwrap(), ask(&plain).unwrap(), "{} of {:?}", call, arguments);
            }
        }
    }

    #[test]
    fn trimming_what_is_not_utf8_follows_the_sets_order() {
        crate::initialize().unwrap();
        let connection = Connection::open_in_memory().unwrap();
        define(&connection, 1_000_000).unwrap();
        let ask = |sql: &str| {
            connection
                .query_row(sql, [], |row| row.get::<_, String>(0))
                .unwrap()
        };
        assert_eq!(ask("SELECT hex(ltrim(x'c3a961', x'c3a9c3'))"), "61");
        assert_eq!(ask("SELECT hex(ltrim(x'c3a961', x'c3c3a9'))"), "A961");
    }

    #[test]
    fn patched_json_is_json() {
        crate::initialize().unwrap();
        let connection = Connection::open_in_memory().unwrap();
        define(&connection, 1_000_000).unwrap();
        let ask = |sql: &str| connection.query_row(sql, [], |row| row.get::<_, String>(0));
        assert_eq!(
            ask(r#"SELECT json_array(json_patch('{"a":1,"b":2}', '{"a":null,"c":3.0}'))"#).unwrap(),
            r#"[{"b":2,"c":3.0}]"#
        );
        assert_eq!(
            ask(r#"SELECT json(jsonb_patch('{"a":1}', '{"b":2}'))"#).unwrap(),
            r#"{"a":1,"b":2}"#
        );
        assert!(
            ask("SELECT json_patch('{', '{}')")
                .unwrap_err()
                .to_string()
                .contains("malformed JSON")
        );
        let long = ask("SELECT json_patch('[]', json_quote(hex(zeroblob(40000))))")
            .unwrap_err()
            .to_string();
        assert!(long.contains("above the limit of 65536"), "{long}");
    }

    #[test]
    fn none_takes_quadratic_time() {
        crate::initialize().unwrap();
        let connection = Connection::open_in_memory().unwrap();
        define(&connection, 1_000_000).unwrap();
        // For each of these, SQLite's own functions would take tens of seconds to hours.
        for sql in [
            "SELECT instr(hex(zeroblob(500000)), hex(zeroblob(250000)) || '1')",
            "SELECT instr(zeroblob(1000000), CAST(zeroblob(499999) || x'01' AS BLOB))",
            "SELECT length(replace(hex(zeroblob(500000)), hex(zeroblob(250000)) || '1', ''))",
            "SELECT length(trim(hex(zeroblob(500000)), hex(zeroblob(500000))))",
            "SELECT length(rtrim(hex(zeroblob(500000)), replace(hex(zeroblob(200000)), '00', \
             'é')))",
        ] {
            connection
                .query_row(sql, [], |row| row.get::<_, i64>(0))
                .unwrap();
        }
        let grown = connection.query_row(
            "SELECT replace(hex(zeroblob(500000)), '0', hex(zeroblob(500000)))",
            [],
            |_| Ok(()),
        );
        assert!(grown.unwrap_err().to_string().contains("too big"));
    }
}
