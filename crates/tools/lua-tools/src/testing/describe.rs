//! Formats Lua values for messages, and finds the difference between two values.

use std::cmp::Ordering;
use std::fmt::Write as _;

use mlua::{Table, Value};

/// Maximum depth to which nested tables are shown.
const DEPTH_MAX: usize = 8;

/// Maximum number of elements to show for each table.
const ELEMENTS_MAX: usize = 100;

/// Maximum number of tables to show for one value. One table may occur at every place of every
/// level, so the limits on depth and elements alone would allow 100^8 of them.
const TABLES_MAX: usize = 1000;

/// Longer strings are cut to this length, in bytes.
const STRING_BYTES_MAX: usize = 4096;

/// If a table takes more characters than this, each element gets its own line.
const LINE_CHARACTERS: usize = 80;

/// Maximum depth to which nested tables are compared.
const COMPARED_DEPTH_MAX: usize = 64;

/// Formats a value as Lua source. Long values are shortened.
pub(super) fn describe(value: &Value) -> mlua::Result<String> {
    let mut tables_shown = 0;
    describe_at_depth(value, 0, &mut tables_shown)
}

/// Formats a value that lies inside `depth` tables.
fn describe_at_depth(
    value: &Value,
    depth: usize,
    tables_shown: &mut usize,
) -> mlua::Result<String> {
    Ok(match value {
        Value::Nil => "nil".to_owned(),
        Value::Boolean(boolean) => boolean.to_string(),
        Value::Integer(integer) => integer.to_string(),
        Value::Number(number) if number.is_nan() => "nan".to_owned(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => quoted(&text.as_bytes()),
        Value::Table(table) => describe_table(table, depth, tables_shown)?,
        value if *value == Value::NULL => "json.null".to_owned(),
        Value::Error(error) => error.to_string(),
        other => format!("a {}", other.type_name()),
    })
}

/// Quotes a string. Bytes that are not text become decimal escapes. A long string is cut, and
/// followed by its full length.
pub(super) fn quoted(bytes: &[u8]) -> String {
    let shown = &bytes[..bytes.len().min(STRING_BYTES_MAX)];

    let mut text = String::with_capacity(shown.len() + 2);
    text.push('"');
    for chunk in shown.utf8_chunks() {
        for character in chunk.valid().chars() {
            push_character(&mut text, character);
        }
        for &byte in chunk.invalid() {
            push_decimal_escape(&mut text, byte);
        }
    }
    text.push('"');

    if shown.len() < bytes.len() {
        text += &format!("… ({} bytes)", bytes.len());
    }
    text
}

/// Appends a character as it is written between double quotes.
fn push_character(text: &mut String, character: char) {
    match character {
        '\n' => text.push_str("\\n"),
        '\r' => text.push_str("\\r"),
        '\t' => text.push_str("\\t"),
        '"' | '\\' => text.extend(['\\', character]),
        _ if character.is_ascii_control() => push_decimal_escape(text, character as u8),
        _ => text.push(character),
    }
}

/// Appends a byte as three digits, so that a digit after it cannot be misread.
fn push_decimal_escape(text: &mut String, byte: u8) {
    // Writing to a string cannot fail.
    let _ = write!(text, "\\{byte:03}");
}

/// Formats a table: first its sequence, then its other fields. Of each, it shows at most
/// [`ELEMENTS_MAX`].
fn describe_table(table: &Table, depth: usize, tables_shown: &mut usize) -> mlua::Result<String> {
    if depth == DEPTH_MAX || *tables_shown == TABLES_MAX {
        return Ok("{…}".to_owned());
    }
    *tables_shown += 1;

    let mut parts = Vec::new();
    let sequence_length = table.raw_len();
    for index in 1..=sequence_length.min(ELEMENTS_MAX) {
        let element: Value = table.raw_get(index)?;
        parts.push(describe_at_depth(&element, depth + 1, tables_shown)?);
    }

    let fields = sorted_fields(table, sequence_length)?;
    for field in fields.iter().take(ELEMENTS_MAX) {
        parts.push(describe_field(field, depth + 1, tables_shown)?);
    }

    let omitted_elements = sequence_length.saturating_sub(ELEMENTS_MAX);
    let omitted_fields = fields.len().saturating_sub(ELEMENTS_MAX);
    let omitted = omitted_elements + omitted_fields;
    if omitted > 0 {
        parts.push(format!("… ({omitted} more)"));
    }
    Ok(join_in_braces(&parts))
}

/// An entry of a table that is not part of its sequence.
struct Field {
    key: Value,
    value: Value,
}

/// Returns the entries whose keys are not in `1..=sequence_length`, sorted by their keys.
fn sorted_fields(table: &Table, sequence_length: usize) -> mlua::Result<Vec<Field>> {
    let sequence = 1..=sequence_length as i64;
    let mut fields = Vec::new();
    for pair in table.pairs::<Value, Value>() {
        let (key, value) = pair?;
        let is_in_sequence = matches!(&key, Value::Integer(index) if sequence.contains(index));
        if !is_in_sequence {
            fields.push(Field { key, value });
        }
    }

    fields.sort_by(|left, right| compare_keys(&left.key, &right.key));
    Ok(fields)
}

/// Formats a field as `name = value` or `[key] = value`.
fn describe_field(field: &Field, depth: usize, tables_shown: &mut usize) -> mlua::Result<String> {
    let value = describe_at_depth(&field.value, depth, tables_shown)?;
    if let Some(name) = as_identifier(&field.key) {
        return Ok(format!("{name} = {value}"));
    }
    let key = describe_at_depth(&field.key, depth, tables_shown)?;
    Ok(format!("[{key}] = {value}"))
}

/// Joins the parts of a table on one line if they fit, and otherwise on indented lines.
fn join_in_braces(parts: &[String]) -> String {
    let one_line = parts.join(", ");
    if one_line.chars().count() <= LINE_CHARACTERS && !one_line.contains('\n') {
        return format!("{{{one_line}}}");
    }

    // This also indents the lines of nested tables.
    let indented = parts.join(",\n").replace('\n', "\n  ");
    format!("{{\n  {indented}\n}}")
}

/// Returns the key as text, if it can be written without brackets.
fn as_identifier(key: &Value) -> Option<String> {
    let Value::String(key) = key else {
        return None;
    };
    let name = key.to_str().ok()?;

    let begins_well = name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_');
    let is_one_word = name
        .chars()
        .all(|character| character.is_ascii_alphanumeric() || character == '_');
    (begins_well && is_one_word).then(|| name.to_owned())
}

/// Compares a table's keys: numbers come first, then strings, then all others.
fn compare_keys(left: &Value, right: &Value) -> Ordering {
    match (as_number(left), as_number(right)) {
        (Some(left), Some(right)) => return left.total_cmp(&right),
        (Some(_), None) => return Ordering::Less,
        (None, Some(_)) => return Ordering::Greater,
        (None, None) => {}
    }

    match (left, right) {
        (Value::String(left), Value::String(right)) => left.as_bytes().cmp(&right.as_bytes()),
        (Value::String(_), _) => Ordering::Less,
        (_, Value::String(_)) => Ordering::Greater,
        _ => left.type_name().cmp(right.type_name()),
    }
}

fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(integer) => Some(*integer as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Returns the first difference between two values as a path like `.items[2].price`, which is empty
/// if the values themselves differ. Returns `None` if they are equal. Numbers are compared by
/// value, and NaN equals itself. Tables are compared by their contents, without metatables.
pub(super) fn difference(left: &Value, right: &Value) -> mlua::Result<Option<String>> {
    difference_at_depth(left, right, 0)
}

/// Like [`difference`], for values that lie inside `depth` tables.
fn difference_at_depth(left: &Value, right: &Value, depth: usize) -> mlua::Result<Option<String>> {
    // A table equals itself without a look at its contents, which may be endless.
    if let (Value::Table(left), Value::Table(right)) = (left, right)
        && left.to_pointer() != right.to_pointer()
    {
        return table_difference(left, right, depth);
    }

    if are_equal(left, right) {
        return Ok(None);
    }
    let empty_path = String::new();
    Ok(Some(empty_path))
}

/// Compares two values without looking into tables. NaN equals itself.
fn are_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Integer(integer), Value::Number(number))
        | (Value::Number(number), Value::Integer(integer)) => *integer as f64 == *number,
        (Value::Number(left), Value::Number(right)) => {
            left == right || (left.is_nan() && right.is_nan())
        }
        _ => left == right,
    }
}

/// A key under which two tables have different values.
struct DifferingKey {
    key: Value,
    /// The path to the difference within these values. Empty if they differ as a whole.
    inner_path: String,
}

/// Returns the path to the first difference between two tables, in the order of their keys.
fn table_difference(left: &Table, right: &Table, depth: usize) -> mlua::Result<Option<String>> {
    if depth == COMPARED_DEPTH_MAX {
        let problem =
            format!("tables nested deeper than {COMPARED_DEPTH_MAX} levels are not compared");
        return Err(mlua::Error::runtime(problem));
    }

    let Some(DifferingKey { key, inner_path }) = least_differing_key(left, right, depth)? else {
        return Ok(None);
    };

    let path = match as_identifier(&key) {
        Some(name) => format!(".{name}{inner_path}"),
        None => format!("[{}]{inner_path}", describe(&key)?),
    };
    Ok(Some(path))
}

/// Returns the least key under which two tables have different values, or only one has a value.
/// Lua visits keys in no particular order, so all of them are compared.
fn least_differing_key(
    left: &Table,
    right: &Table,
    depth: usize,
) -> mlua::Result<Option<DifferingKey>> {
    let mut least = None;
    for pair in left.pairs::<Value, Value>() {
        let (key, left_value) = pair?;
        let right_value: Value = right.raw_get(key.clone())?;
        if let Some(inner_path) = difference_at_depth(&left_value, &right_value, depth + 1)? {
            keep_least(&mut least, DifferingKey { key, inner_path });
        }
    }

    // What remains are the keys that only the right table has.
    for pair in right.pairs::<Value, Value>() {
        let (key, _) = pair?;
        let left_value: Value = left.raw_get(key.clone())?;
        if left_value.is_nil() {
            let inner_path = String::new();
            keep_least(&mut least, DifferingKey { key, inner_path });
        }
    }
    Ok(least)
}

/// Replaces `least` with the candidate, if the candidate's key comes earlier.
fn keep_least(least: &mut Option<DifferingKey>, candidate: DifferingKey) {
    let comes_earlier = match least {
        Some(least) => compare_keys(&candidate.key, &least.key).is_lt(),
        None => true,
    };
    if comes_earlier {
        *least = Some(candidate);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use mlua::Lua;

    #[test]
    fn values_are_written_as_lua_would() {
        let lua = Lua::new();
        for (source, expected) in [
            ("nil", "nil"),
            ("1", "1"),
            ("-0.5", "-0.5"),
            ("0/0", "nan"),
            ("2^53", "9007199254740992"),
            ("'a\"b\\\\\\n\\0\\255é'", "\"a\\\"b\\\\\\n\\000\\255é\""),
            ("{}", "{}"),
            ("{1, 'x', {true}}", "{1, \"x\", {true}}"),
            (
                "{b = 1, a = 2, ['a b'] = 3, [true] = 4, [10] = 5, 6}",
                "{6, [10] = 5, a = 2, [\"a b\"] = 3, b = 1, [true] = 4}",
            ),
            ("print", "a function"),
        ] {
            let value: Value = lua.load(format!("return {source}")).eval().unwrap();
            assert_eq!(describe(&value).unwrap(), expected, "{source}");
        }
    }

    #[test]
    fn much_is_cut_and_long_tables_have_lines() {
        let lua = Lua::new();
        let eval = |source: &str| describe(&lua.load(source).eval().unwrap()).unwrap();
        assert!(eval("('x'):rep(5000)").ends_with("x\"… (5000 bytes)"));
        assert!(
            eval("local t = {} for i = 1, 300 do t[i] = i end return t").contains("… (200 more)")
        );
        assert!(eval("local t = {} t.t = t return t").contains("{…}"));
        let everywhere = eval("local t = {} for i = 1, 100 do t[i] = t end return t");
        assert_eq!(everywhere.matches("{\n").count(), TABLES_MAX);
        let lines = eval("{name = ('x'):rep(60), inner = {('y'):rep(60), ('z'):rep(60)}}");
        let expected = format!(
            "{{\n  inner = {{\n    \"{}\",\n    \"{}\"\n  }},\n  name = \"{}\"\n}}",
            "y".repeat(60),
            "z".repeat(60),
            "x".repeat(60)
        );
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_difference_is_found_and_named() {
        let lua = Lua::new();
        for (a, b, expected) in [
            ("1", "1", None),
            ("0", "-0", None),
            ("0/0", "0/0", None),
            ("1", "'1'", Some("")),
            ("nil", "false", Some("")),
            ("{1, 2}", "{1, 2}", None),
            ("{1, 2}", "{1, 2, 3}", Some("[3]")),
            ("{1, 2, 3}", "{1, 2}", Some("[3]")),
            (
                "{items = {{price = 1}, {price = 2}}}",
                "{items = {{price = 1}, {price = 3}}}",
                Some(".items[2].price"),
            ),
            (
                "{z = 1, ['a b'] = 1}",
                "{z = 2, ['a b'] = 2}",
                Some("[\"a b\"]"),
            ),
            ("setmetatable({}, {})", "{}", None),
        ] {
            let (a, b): (Value, Value) = lua.load(format!("return {a}, {b}")).eval().unwrap();
            assert_eq!(
                difference(&a, &b).unwrap().as_deref(),
                expected,
                "{a:?} {b:?}"
            );
        }
        let (a, b): (Value, Value) = lua
            .load("local a, b = {}, {} a.a = a b.a = b return a, b")
            .eval()
            .unwrap();
        assert!(difference(&a, &b).is_err(), "endless tables are refused");
    }
}
