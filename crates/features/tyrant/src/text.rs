//! Functions for text: `_split`, `_strstr`, `_ucs`, `_dist`.

use bytes::Bytes;
use cirrus_lua::extension::{
    Access, Answer, Operation, Raised, check_budget, expect_text, list, one, string,
};
use memchr::memmem;
use mlua::{Lua, Table, Value};

use super::element_number;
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
    let slices = text.split(|&byte| is_delimiter[usize::from(byte)]);
    for (index, part) in slices.enumerate() {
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
        let position = memmem::find(&text, &pattern).map_or(0, |offset| offset + 1);
        return one(Value::Number(position as f64));
    };
    let replacement = expect_text(lua, "replacement", replacement)?;

    let mut output = Output::new(access);
    let mut copied_until = 0;
    // An empty pattern would match at every position, but replaces nothing.
    if !pattern.is_empty() {
        for (index, offset) in memmem::find_iter(&text, &*pattern).enumerate() {
            if index % CHECK_ELEMENTS == 0 {
                check_budget(access.budget)?;
            }
            output.extend(&text[copied_until..offset])?;
            output.extend(&replacement)?;
            copied_until = offset + pattern.len();
        }
    }
    output.extend(&text[copied_until..])?;
    one(string(lua, output.bytes())?)
}

/// `_ucs(text)`: converts UTF-8 text to an array of UTF-16 code units. `_ucs(array)`: converts it
/// back. Invalid parts become U+FFFD. Up to U+FFFF, the result is the same as Tokyo Tyrant's UCS-2,
/// which supports no further characters.
fn code_units(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    if let Value::Table(array) = &arguments[0] {
        let text = decode_code_units(access, array)?;
        return one(string(lua, text.as_bytes())?);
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

/// Converts an array of UTF-16 code units to text. An element that is no number counts as 0.
fn decode_code_units(access: &Access<'_, '_>, array: &Table) -> Result<String, Raised> {
    let mut units = Vec::new();
    for index in 1..=array.raw_len() {
        if index % CHECK_ELEMENTS == 0 {
            check_budget(access.budget)?;
        }
        let element: Value = array.raw_get(index)?;
        // Keep the lowest 16 bits. A direct cast from the double would saturate instead.
        let whole = element_number(access.budget, &element)? as i64;
        units.push(whole as u16);
    }
    Ok(String::from_utf16_lossy(&units))
}

/// `_dist(a, b[, utf])`: returns the edit distance: how many bytes (with `utf`, how many
/// characters) must be inserted, removed or replaced to turn one text into the other. (Tokyo
/// Cabinet compares only the first 4,096.)
fn distance(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let source = text_to_compare(lua, "a", &arguments[0])?;
    let target = text_to_compare(lua, "b", &arguments[1])?;

    let symbols_of: fn(&[u8]) -> Vec<u32> = match arguments.get(2) {
        None | Some(Value::Nil | Value::Boolean(false)) => byte_symbols,
        Some(_) => character_symbols,
    };
    let distance = edit_distance(access, &symbols_of(&source), &symbols_of(&target))?;
    one(Value::Number(f64::from(distance)))
}

fn byte_symbols(text: &[u8]) -> Vec<u32> {
    text.iter().copied().map(u32::from).collect()
}

fn character_symbols(text: &[u8]) -> Vec<u32> {
    let text = String::from_utf8_lossy(text);
    text.chars().map(u32::from).collect()
}

/// Returns the Levenshtein distance between two sequences.
fn edit_distance(access: &Access<'_, '_>, source: &[u32], target: &[u32]) -> Result<u32, Raised> {
    // `row` contains the distances between the part of `source` that was processed so far and each
    // prefix of `target`. Each round processes one more symbol of `source`.
    let mut row: Vec<u32> = (0..=target.len() as u32).collect();
    for (index, source_symbol) in source.iter().enumerate() {
        check_budget(access.budget)?;

        // The previous round's distance in the column to the left.
        let mut diagonal = row[0];
        row[0] = index as u32 + 1;
        for (column, target_symbol) in target.iter().enumerate() {
            let by_replacing = diagonal + u32::from(source_symbol != target_symbol);
            let by_removing = row[column + 1] + 1;
            let by_inserting = row[column] + 1;

            diagonal = row[column + 1];
            row[column + 1] = by_replacing.min(by_removing).min(by_inserting);
        }
    }
    Ok(row[target.len()])
}

/// Converts an argument of `_dist`. Fails if comparing it could take too long.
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
