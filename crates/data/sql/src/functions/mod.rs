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
    for (name, start, end) in [
        (c"trim", true, true),
        (c"ltrim", true, false),
        (c"rtrim", false, true),
    ] {
        for arguments in [1, 2] {
            connection.create_scalar_function(
                name,
                arguments,
                flags,
                move |context: &mut Context<'_>| trim(context, start, end),
            )?;
        }
    }
    connection.create_scalar_function(c"unhex", 2, flags, unhex)?;
    guard::install(connection)?;
    percentile::define(connection, flags)?;
    let flags = flags | FunctionFlags::SQLITE_RESULT_SUBTYPE;
    connection.create_scalar_function(c"json_patch", 2, flags, |context: &mut Context<'_>| {
        bounded(context, "SELECT json_patch(?1, ?2)").map(|patched| (patched, Some(JSON_SUBTYPE)))
    })?;
    connection.create_scalar_function(c"jsonb_patch", 2, flags, |context: &mut Context<'_>| {
        bounded(context, "SELECT jsonb_patch(?1, ?2)")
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
/// characters for text.
fn instr(context: &mut Context<'_>) -> Result<Option<i64>> {
    let haystack = context.get_raw(0);
    let needle = context.get_raw(1);
    if let (ValueRef::Blob(haystack), ValueRef::Blob(needle)) = (haystack, needle) {
        return Ok(Some(
            memmem::find(haystack, needle).map_or(0, |offset| offset as i64 + 1),
        ));
    }
    let (Some(haystack), Some(needle)) = (text(haystack)?, text(needle)?) else {
        return Ok(None);
    };
    // SQLite only looks at the start of the text, and at positions where a character begins. A
    // needle that begins within a character is therefore only found at the start.
    let found = match needle.first() {
        Some(first) if continues(*first) => haystack.starts_with(&needle).then_some(0),
        _ => memmem::find(&haystack, &needle),
    };
    Ok(Some(match found {
        None => 0,
        Some(0) => 1,
        Some(offset) => {
            2 + haystack[1..offset]
                .iter()
                .filter(|byte| !continues(**byte))
                .count() as i64
        }
    }))
}

fn replace(context: &mut Context<'_>, value_bytes: usize) -> Result<Option<Text>> {
    let Some(subject) = text(context.get_raw(0))? else {
        return Ok(None);
    };
    let Some(pattern) = text(context.get_raw(1))? else {
        return Ok(None);
    };
    if matches!(pattern.first(), None | Some(0)) {
        return Ok(Some(Text(subject.into_owned())));
    }
    let Some(replacement) = text(context.get_raw(2))? else {
        return Ok(None);
    };
    let mut replaced = Vec::with_capacity(subject.len());
    let mut rest = &subject[..];
    while let Some(offset) = memmem::find(rest, &pattern) {
        replaced.extend_from_slice(&rest[..offset]);
        replaced.extend_from_slice(&replacement);
        rest = &rest[offset + pattern.len()..];
        if replaced.len() + rest.len() > value_bytes {
            return Err(too_big());
        }
    }
    replaced.extend_from_slice(rest);
    Ok(Some(Text(replaced)))
}

fn trim(context: &mut Context<'_>, start: bool, end: bool) -> Result<Option<Text>> {
    let Some(subject) = text(context.get_raw(0))? else {
        return Ok(None);
    };
    let set = match context.len() {
        1 => Cow::Borrowed(&b" "[..]),
        _ => match text(context.get_raw(1))? {
            Some(set) => set,
            None => return Ok(None),
        },
    };
    let set = set.split(|byte| *byte == 0).next().unwrap_or_default();
    let mut places: HashMap<&[u8], usize> = HashMap::new();
    for (place, character) in split_characters(set).enumerate() {
        poll(place)?;
        if character.len() <= CHARACTER_BYTES_MAX {
            places.entry(character).or_insert(place);
        }
    }
    let mut rest = &subject[..];
    // If several characters match, SQLite uses the one that comes first in the set. In valid UTF-8,
    // only one can match.
    let matching = |rest: &[u8], at_end: bool| {
        let lengths = 1..=CHARACTER_BYTES_MAX.min(rest.len());
        let place = |length| {
            places.get(if at_end {
                &rest[rest.len() - length..]
            } else {
                &rest[..length]
            })
        };
        lengths
            .filter_map(|length| Some((*place(length)?, length)))
            .min()
            .map(|(_, length)| length)
    };
    let mut trimmed = 0;
    if start {
        while let Some(length) = matching(rest, false) {
            trimmed += 1;
            poll(trimmed)?;
            rest = &rest[length..];
        }
    }
    if end {
        while let Some(length) = matching(rest, true) {
            trimmed += 1;
            poll(trimmed)?;
            rest = &rest[..rest.len() - length];
        }
    }
    Ok(Some(Text(rest.to_vec())))
}

/// Decodes pairs of hexadecimal digits, between which the characters of the second argument may
/// stand.
fn unhex(context: &mut Context<'_>) -> Result<Option<Vec<u8>>> {
    let (Some(hex), Some(ignored)) = (text(context.get_raw(0))?, text(context.get_raw(1))?) else {
        return Ok(None);
    };
    let mut set = BTreeSet::new();
    for (place, character) in pattern::code_points(&ignored).enumerate() {
        poll(place)?;
        set.insert(character);
    }
    let digit = |character: u32| char::from_u32(character)?.to_digit(16);
    let mut characters = pattern::code_points(pattern::until_nul(&hex)).enumerate();
    let mut bytes = Vec::new();
    while let Some((place, character)) = characters.next() {
        poll(place)?;
        match digit(character) {
            Some(high) => match characters.next().and_then(|(_, low)| digit(low)) {
                Some(low) => bytes.push((high << 4 | low) as u8),
                None => return Ok(None),
            },
            None if set.contains(&character) => {}
            None => return Ok(None),
        }
    }
    Ok(Some(bytes))
}

/// Fails now and then if the request must end. `done` counts the characters so far.
fn poll(done: usize) -> Result<()> {
    if done % CHARACTERS_BETWEEN_CHECKS == CHARACTERS_BETWEEN_CHECKS - 1 && must_stop() {
        Err(interrupted())
    } else {
        Ok(())
    }
}

/// Calls SQLite's own function if its arguments are short enough.
fn bounded(context: &mut Context<'_>, sql: &str) -> Result<Value> {
    let values = [context.get_raw(0), context.get_raw(1)];
    let bytes: usize = values
        .iter()
        .map(|value| {
            value
                .as_bytes_or_null()
                .ok()
                .flatten()
                .map_or(0, <[u8]>::len)
        })
        .sum();
    if bytes > QUADRATIC_BYTES_MAX {
        let problem =
            format!("JSON to patch of {bytes} bytes, above the limit of {QUADRATIC_BYTES_MAX}");
        return Err(Error::UserFunctionError(problem.into()));
    }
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
    let connection = PLAIN.take().map_or_else(Connection::open_in_memory, Ok)?;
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
    let mut rest = text;
    std::iter::from_fn(move || {
        let (first, more) = rest.split_first()?;
        let continued = if *first < 0xc0 {
            0
        } else {
            more.iter().take_while(|byte| continues(**byte)).count()
        };
        let (character, left) = rest.split_at(1 + continued);
        rest = left;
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
