//! Formats Lua values for people, in Lua's syntax: in log lines, errors and the reports of tests.
//!
//! Unlike `json.encode`, this accepts every value, and shortens what is too large. It runs no
//! metamethod, and shows no address. A [`Layout`] bounds its work, so it needs no clock.

use std::cmp::Ordering;
use std::fmt::Write as _;

use mlua::{Lua, Value};

use crate::path::is_identifier;
use crate::vm::value_stack::{self, Cursor, Entry, Item, Reader, TableRef};

/// Maximum depth to which nested tables are shown.
const DEPTH_MAX: usize = 8;

/// Maximum number of elements, and of other fields, to show for each table.
const ELEMENTS_MAX: usize = 100;

/// Maximum number of tables to show for one value. One table may occur at every place of every
/// level, so the limits on depth and elements alone would allow 100^8 of them.
const TABLES_MAX: usize = 1000;

/// A table with more slots shows only its sequence. Its fields would take too long to sort, and too
/// much of the call's memory.
const TABLE_SLOTS_MAX: usize = 4096;

/// Keys are sorted by this many of their first bytes.
const SORTED_BYTES_MAX: usize = 256;

const SEPARATOR: &str = ", ";

/// How much of a value to show, and on how many lines.
pub struct Layout {
    /// No further entry begins once the text has about this many bytes.
    bytes_max: usize,
    /// Longer strings are cut to this length, in bytes.
    string_bytes_max: usize,
    /// Maximum number of slots to search for fields, in all tables together.
    slots_max: usize,
    /// If a table takes more characters than this, each entry gets its own line.
    line_characters: usize,
}

impl Layout {
    /// One line that usually fits into the 1 KiB of a log line or an error.
    pub(crate) const LINE: Layout = Layout {
        bytes_max: 768,
        string_bytes_max: 200,
        slots_max: 2 * TABLE_SLOTS_MAX,
        line_characters: usize::MAX,
    };

    /// Indented lines, for the report of a test.
    pub const REPORT: Layout = Layout {
        bytes_max: usize::MAX,
        string_bytes_max: 4096,
        slots_max: 1 << 20,
        line_characters: 80,
    };
}

/// Formats a value. Fails if the memory runs out.
pub fn describe(lua: &Lua, value: &Value, layout: &Layout) -> mlua::Result<String> {
    if let Value::Error(error) = value {
        return Ok(error.to_string());
    }

    let mut describer = Describer {
        layout,
        ancestors: Vec::new(),
        bytes_shown: 0,
        tables_shown: 0,
        slots_searched: 0,
    };
    value_stack::read(lua, value, |reader, item| Ok(describer.value(reader, item)))
}

struct Describer<'a> {
    layout: &'a Layout,
    /// The addresses of the tables from the whole value to the current one.
    ancestors: Vec<usize>,
    bytes_shown: usize,
    tables_shown: usize,
    slots_searched: usize,
}

impl Describer<'_> {
    fn value(&mut self, reader: &mut Reader<'_, '_>, item: Item<'_>) -> String {
        let text = match item {
            Item::Nil => "nil".to_owned(),
            Item::Null => "json.null".to_owned(),
            Item::Boolean(boolean) => boolean.to_string(),
            Item::Integer(integer) | Item::LargeNumber(integer) => integer.to_string(),
            Item::Number(number) if number.is_nan() => "nan".to_owned(),
            // `Debug` uses an exponent instead of hundreds of digits.
            Item::Number(number) => format!("{number:?}"),
            Item::String(bytes) => quoted(bytes, self.layout.string_bytes_max),
            Item::Other(name) => format!("a {name}"),
            Item::Table(table) => return self.table(reader, table),
        };
        self.bytes_shown += text.len() + SEPARATOR.len();
        text
    }

    fn table(&mut self, reader: &mut Reader<'_, '_>, table: TableRef<'_>) -> String {
        const NOT_SHOWN: &str = "{…}";

        self.bytes_shown += NOT_SHOWN.len() + SEPARATOR.len();
        let address = reader.address(table);
        let is_at_limit = self.ancestors.len() == DEPTH_MAX || self.tables_shown == TABLES_MAX;
        if is_at_limit || self.ancestors.contains(&address) {
            return NOT_SHOWN.to_owned();
        }

        self.tables_shown += 1;
        self.ancestors.push(address);
        let parts = reader.scope(|reader| self.entries(reader, table));
        self.ancestors.pop();
        join_in_braces(&parts, self.layout.line_characters)
    }

    /// Formats a table's sequence, then its other fields, and then a note on what is left out.
    fn entries(&mut self, reader: &mut Reader<'_, '_>, table: TableRef<'_>) -> Vec<String> {
        let mut parts = Vec::new();
        let length = reader.length(table);
        for position in 1..=length.min(ELEMENTS_MAX) {
            if self.is_full() {
                break;
            }
            let element = reader.element(table, position);
            parts.push(self.value(reader, element));
        }

        let slots = reader.capacity(table);
        if slots > TABLE_SLOTS_MAX || self.slots_searched + slots > self.layout.slots_max {
            parts.push("… (too large)".to_owned());
            return parts;
        }
        self.slots_searched += slots;

        let mut fields = fields_beside_sequence(reader, table, length);
        let entry_count = length + fields.len();
        // Keys such as tables have only their addresses to be sorted by, which differ between runs.
        fields.retain(|field| sort_key(field.key).is_some());
        fields.sort_by(|left, right| compare_keys(left.key, right.key));
        for field in fields.iter().take(ELEMENTS_MAX) {
            if self.is_full() {
                break;
            }
            let key = self.key(reader, field.key);
            let value = self.value(reader, field.value);
            parts.push(format!("{key} = {value}"));
        }

        let omitted = entry_count - parts.len();
        if omitted > 0 {
            parts.push(format!("… ({omitted} more)"));
        }
        parts
    }

    /// Formats a key as `name` or `[key]`.
    fn key(&mut self, reader: &mut Reader<'_, '_>, key: Item<'_>) -> String {
        if let Item::String(name) = key
            && name.len() <= self.layout.string_bytes_max
            && is_identifier(name)
        {
            self.bytes_shown += name.len() + " = ".len();
            return String::from_utf8_lossy(name).into_owned();
        }
        format!("[{}]", self.value(reader, key))
    }

    fn is_full(&self) -> bool {
        self.bytes_shown >= self.layout.bytes_max
    }
}

/// Returns the entries whose keys are not in `1..=length`.
fn fields_beside_sequence<'s>(
    reader: &mut Reader<'s, '_>,
    table: TableRef<'_>,
    length: usize,
) -> Vec<Entry<'s>> {
    let sequence = 1..=length as i64;
    let mut fields = Vec::new();
    let mut cursor = Cursor::default();
    while let Some(entry) = reader.entry(table, cursor) {
        cursor = entry.next;
        let is_in_sequence = matches!(entry.key, Item::Integer(index) if sequence.contains(&index));
        if !is_in_sequence {
            fields.push(entry);
        }
    }
    fields
}

/// A key that can be sorted. Numbers come first, then strings, then booleans.
#[derive(PartialEq, PartialOrd)]
enum SortKey<'s> {
    Number(f64),
    String(&'s [u8]),
    Boolean(bool),
}

fn sort_key(key: Item<'_>) -> Option<SortKey<'_>> {
    match key {
        Item::Integer(integer) | Item::LargeNumber(integer) => {
            Some(SortKey::Number(integer as f64))
        }
        Item::Number(number) => Some(SortKey::Number(number)),
        Item::String(name) => Some(SortKey::String(&name[..name.len().min(SORTED_BYTES_MAX)])),
        Item::Boolean(boolean) => Some(SortKey::Boolean(boolean)),
        Item::Nil | Item::Null | Item::Table(_) | Item::Other(_) => None,
    }
}

fn compare_keys<'s>(left: Item<'s>, right: Item<'s>) -> Ordering {
    let order = sort_key(left).partial_cmp(&sort_key(right));
    order.expect("no key is NaN")
}

/// Joins the parts of a table on one line if they fit, and otherwise on indented lines.
fn join_in_braces(parts: &[String], line_characters: usize) -> String {
    let one_line = parts.join(SEPARATOR);
    if one_line.chars().count() <= line_characters && !one_line.contains('\n') {
        return format!("{{{one_line}}}");
    }

    // This also indents the lines of nested tables.
    let indented = parts.join(",\n").replace('\n', "\n  ");
    format!("{{\n  {indented}\n}}")
}

/// Quotes a string. Bytes that are not text become decimal escapes. A long string is cut, and
/// followed by its full length.
fn quoted(bytes: &[u8], bytes_max: usize) -> String {
    let shown = &bytes[..bytes.len().min(bytes_max)];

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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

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
            assert_eq!(
                describe(&lua, &value, &Layout::REPORT).unwrap(),
                expected,
                "{source}"
            );
        }
    }

    #[test]
    fn much_is_cut_and_long_tables_have_lines() {
        let lua = Lua::new();
        let eval = |source: &str| {
            let value: Value = lua.load(source).eval().unwrap();
            describe(&lua, &value, &Layout::REPORT).unwrap()
        };
        assert!(eval("('x'):rep(5000)").ends_with("x\"… (5000 bytes)"));
        assert!(
            eval("local t = {} for i = 1, 300 do t[i] = i end return t").contains("… (200 more)")
        );
        assert!(eval("local t = {} t.t = t return t").contains("{…}"));
        let everywhere = eval("local t = {} for _ = 1, 8 do t = table.create(100, t) end return t");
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
}
