//! Functions for text: `_split`, `_strstr`, `_ucs`, `_dist`.

use bytes::Bytes;
use cirrus_lua::extension::{
    Access, Answer, Operation, Raised, check_budget, expect_text, list, one, string,
};
use memchr::memmem;
use mlua::{Lua, Value};

use super::number;
use super::output::Output;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation::global("_split", 1..=2, split),
    Operation::global("_strstr", 2..=3, find),
    Operation::global("_ucs", 1..=1, code_units),
    Operation::global("_dist", 2..=3, distance),
];

/// Maximum length of a text that `_dist` compares, in bytes. The time for a comparison grows with
/// the product of the two lengths.
const DISTANCE_BYTES_MAX: usize = 64 * 1024;

/// Number of elements that are processed between two checks of the clock.
const CHECK_ELEMENTS: usize = 4096;

/// `_split(text[, delimiters])`: returns an array of the parts between the delimiters, which are
/// the bytes of the second argument, or NUL by default. There is always one more part than there
/// are delimiters.
fn split(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let text = expect_text(lua, "text", &arguments[0])?;
    let mut is_delimiter = [false; 256];
    match arguments.get(1) {
        None | Some(Value::Nil) => is_delimiter[0] = true,
        Some(delimiters) => {
            for byte in expect_text(lua, "delimiters", delimiters)? {
                is_delimiter[usize::from(byte)] = true;
            }
        }
    }
    let parts = list(lua)?;
    for (index, part) in text
        .split(|&byte| is_delimiter[usize::from(byte)])
        .enumerate()
    {
        if index % CHECK_ELEMENTS == 0 {
            check_budget(access.budget)?;
        }
        parts.raw_push(lua.create_string(part)?)?;
    }
    one(Value::Table(parts))
}

/// `_strstr(text, pattern)`: returns the position of the first occurrence, counted from 1, or 0 if
/// there is none. `_strstr(text, pattern, replacement)`: returns the text with each occurrence
/// replaced.
fn find(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let text = expect_text(lua, "text", &arguments[0])?;
    let pattern = expect_text(lua, "pattern", &arguments[1])?;
    let Some(replacement) = arguments.get(2).filter(|value| !value.is_nil()) else {
        let place = memmem::find(&text, &pattern).map_or(0, |offset| offset + 1);
        return one(Value::Number(place as f64));
    };
    let replacement = expect_text(lua, "replacement", replacement)?;
    let mut out = Output::new(access);
    let mut from = 0;
    if !pattern.is_empty() {
        for (index, offset) in memmem::find_iter(&text, &*pattern).enumerate() {
            if index % CHECK_ELEMENTS == 0 {
                check_budget(access.budget)?;
            }
            out.extend(&text[from..offset])?;
            out.extend(&replacement)?;
            from = offset + pattern.len();
        }
    }
    out.extend(&text[from..])?;
    one(string(lua, out.bytes())?)
}

/// `_ucs(text)`: converts UTF-8 text to an array of UTF-16 code units. `_ucs(array)`: converts it
/// back. Invalid parts become U+FFFD. Up to U+FFFF, the result is the same as Tokyo Tyrant's UCS-2,
/// which supports no further characters.
fn code_units(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    if let Value::Table(array) = &arguments[0] {
        let mut units = Vec::new();
        for index in 1..=array.raw_len() {
            if index % CHECK_ELEMENTS == 0 {
                check_budget(access.budget)?;
            }
            units.push(number(&array.raw_get::<Value>(index)?).unwrap_or(0.0) as i64 as u16);
        }
        return one(string(lua, String::from_utf16_lossy(&units).as_bytes())?);
    }
    let text = expect_text(lua, "text", &arguments[0])?;
    let units = list(lua)?;
    for (index, unit) in String::from_utf8_lossy(&text).encode_utf16().enumerate() {
        if index % CHECK_ELEMENTS == 0 {
            check_budget(access.budget)?;
        }
        units.raw_push(unit)?;
    }
    one(Value::Table(units))
}

/// `_dist(a, b[, utf])`: returns the edit distance: how many bytes (with `utf`, how many
/// characters) must be inserted, removed or replaced to turn one text into the other. (Tokyo
/// Cabinet compares only the first 4,096.)
fn distance(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let texts = [
        text_to_compare(lua, "a", &arguments[0])?,
        text_to_compare(lua, "b", &arguments[1])?,
    ];
    let is_utf = !matches!(
        arguments.get(2),
        None | Some(Value::Nil | Value::Boolean(false))
    );
    let [a, b] = texts.map(|text| match is_utf {
        true => String::from_utf8_lossy(&text)
            .chars()
            .map(u32::from)
            .collect::<Vec<_>>(),
        false => text.iter().map(|&byte| u32::from(byte)).collect(),
    });
    // `row` contains the distances between the part of `a` that was processed so far and each
    // prefix of `b`. Each round processes one more element of `a`.
    let mut row: Vec<u32> = (0..=b.len() as u32).collect();
    for (index, first) in a.iter().enumerate() {
        check_budget(access.budget)?;
        let mut diagonal = row[0];
        row[0] = index as u32 + 1;
        for (place, second) in b.iter().enumerate() {
            let replaced = diagonal + u32::from(first != second);
            diagonal = row[place + 1];
            row[place + 1] = replaced.min(diagonal + 1).min(row[place] + 1);
        }
    }
    one(Value::Number(f64::from(row[b.len()])))
}

fn text_to_compare(lua: &Lua, name: &str, value: &Value) -> Result<Bytes, Raised> {
    let text = expect_text(lua, name, value)?;
    if text.len() > DISTANCE_BYTES_MAX {
        let problem = format!(
            "{name} has {} bytes, more than {DISTANCE_BYTES_MAX}",
            text.len()
        );
        return Err(Raised::Misuse(problem));
    }
    Ok(text)
}
