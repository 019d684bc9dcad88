//! Reads the JSON lines of `cirrus export` or `GET /v1/keys`, or the array of
//! `cirrus scan -o json`, which has one element per line.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cirrus_client::v1::SqlDatabase;
use serde_json::{Map, Value};

use super::collection_parts::CollectionParts;
use super::collections::Collection;
use super::databases::DatabaseFile;
use super::everything::{Item, text_bytes};
use super::keys::Pair;
use super::lines::Lines;
use super::source::{Entry, Progress, Source};
use super::timers::Exports;
use crate::collection_dump::Words;
use crate::export_format::{FORMAT, Line, Text};
use crate::output::cell;

pub(super) struct JsonLines {
    lines: Lines,
    /// Whether an array has begun and has not ended yet.
    in_array: bool,
    /// Whether an export has begun and has not ended yet.
    in_export: bool,
    exports: Exports,
    parts: CollectionParts,
}

impl JsonLines {
    pub(super) fn new(lines: Lines) -> Self {
        JsonLines {
            lines,
            in_array: false,
            in_export: false,
            exports: Exports::default(),
            parts: CollectionParts::default(),
        }
    }

    /// Returns the exports whose timers it reads, now or later.
    pub(super) fn exports(&self) -> Exports {
        self.exports.clone()
    }

    /// Parses the text of a line. Returns `None` if the line only begins or ends an array or an
    /// export. Fails if the line says that the export has failed.
    fn parse_line(&mut self, number: u64, line: &[u8]) -> Result<Option<Entry<Item>>, String> {
        let text = match line.trim_ascii() {
            b"" | b"[]" => return Ok(None),
            b"[" => {
                self.in_array = true;
                return Ok(None);
            }
            b"]" => {
                self.in_array = false;
                return Ok(None);
            }
            // In an array, a comma follows each element but the last.
            text => text.strip_suffix(b",").unwrap_or(text),
        };

        let value: Value = match serde_json::from_slice(text) {
            Ok(value) => value,
            Err(error) => return Ok(Some(refused(number, format!("is not valid JSON: {error}")))),
        };
        if let Some(error) = value.get("error") {
            return Err(format!(
                "line {number}: the export failed here, so it is incomplete: {error}"
            ));
        }

        // No line of such an export can be trusted, so this is more than one refused line.
        if value["type"] == "begin"
            && let Some(format) = value["format"].as_u64()
            && format > u64::from(FORMAT)
        {
            return Err(format!(
                "line {number}: the export has format {format}, but this version of cirrus reads \
                 only formats up to {FORMAT}; import with a newer version"
            ));
        }

        let content = self.parse_item(value).transpose();
        Ok(content.map(|content| Entry { number, content }))
    }

    /// Converts a line's JSON to an item. For the first and the last line of an export, notes that
    /// the export begins or ends, and returns `None`. So do a collection's lines before its last.
    fn parse_item(&mut self, mut value: Value) -> Result<Option<Item>, String> {
        // `cirrus scan` and `GET /v1/keys` print only keys, and give them no type.
        let is_key = value.get("type").is_none_or(|kind| kind == "key");
        if is_key {
            if let Some(fields) = value.as_object_mut() {
                fields.remove("type");
            }
            return Ok(Some(Item::Key(parse_pair(value)?)));
        }

        let line = serde_json::from_value(value).map_err(|error| error.to_string())?;
        match line {
            Line::Begin { .. } if self.in_export => Err(
                "the export before this line is incomplete: it has no line of type end; export \
                 the data again"
                    .to_owned(),
            ),
            Line::Begin { .. } => {
                self.in_export = true;
                Ok(None)
            }
            Line::End { .. } => {
                self.in_export = false;
                Ok(None)
            }
            Line::Database {
                user: Text(user),
                dbname,
                migration,
                withdrawn_version: Some(version),
                ..
            } => Err(format!(
                "withdrawn_version: {}/{} has run the withdrawn version {version} of its schema, \
                 so its migrations up to number {migration} may differ from the exported \
                 migrations. Revert the database in the old cluster, or remove this field to \
                 import the database unchanged",
                cell(&user),
                cell(dbname.as_bytes())
            )),
            Line::Database {
                user: Text(user),
                dbname,
                dbfile,
                migration,
                withdrawn_version: None,
                file_base64,
            } => {
                let file = BASE64_STANDARD
                    .decode(file_base64)
                    .map_err(|error| format!("file_base64: {error}"))?;
                let database = SqlDatabase {
                    dbfile,
                    user,
                    dbname,
                };
                Ok(Some(Item::Database(DatabaseFile {
                    database,
                    file: file.into(),
                    migration: Some(migration),
                })))
            }
            Line::Collection {
                key: Text(key),
                expires_at_ms,
                commands,
                part,
            } => {
                let line = Collection {
                    key,
                    expires_at_ms,
                    commands: commands.into_iter().map(command_words).collect(),
                };
                let whole = match part {
                    Some(part) => self.parts.add(line, part)?,
                    None => Some(line),
                };
                Ok(whole.map(Item::Collection))
            }
            Line::Timer(line) | Line::Message(line) => {
                let timer = line.into_timer()?;
                cirrus_timer_engine::check_imported(&timer).map_err(|failure| failure.message)?;
                self.exports.note(&timer);
                Ok(Some(Item::Timer(Box::new(timer))))
            }
            definition => Ok(Some(Item::Definition(definition))),
        }
    }
}

impl Source for JsonLines {
    type Content = Item;

    const UNIT: &'static str = "line";

    fn next(&mut self) -> Result<Option<Entry<Item>>, String> {
        while let Some((number, line)) = self.lines.next()? {
            let line = match line {
                Ok(line) => line,
                Err(problem) => return Ok(Some(refused(number, problem))),
            };
            if let Some(entry) = self.parse_line(number, &line)? {
                self.parts.check_is_finished()?;
                return Ok(Some(entry));
            }
        }

        self.parts.check_is_finished()?;
        if self.in_array {
            return Err(
                "the export is incomplete: its JSON array is not closed; export the data again"
                    .to_owned(),
            );
        }
        if self.in_export {
            return Err(
                "the export is incomplete: it has no line of type end; export the data again"
                    .to_owned(),
            );
        }
        Ok(None)
    }

    fn progress(&self) -> Progress {
        self.lines.progress()
    }
}

/// Returns the entry for a line that cannot be used.
fn refused(number: u64, problem: String) -> Entry<Item> {
    Entry {
        number,
        content: Err(problem),
    }
}

fn command_words(words: Vec<Text>) -> Words {
    words.into_iter().map(text_bytes).collect()
}

fn parse_pair(value: Value) -> Result<Pair, String> {
    let Value::Object(mut fields) = value else {
        return Err("must be an object with key and value".to_owned());
    };
    if fields.contains_key("value_type") {
        return Err(
            "is a Redis collection without its elements; use `cirrus export` to export collections"
                .to_owned(),
        );
    }

    let pair = Pair {
        key: take_bytes(&mut fields, "key")?,
        value: take_bytes(&mut fields, "value")?,
        flags: take_number(&mut fields, "flags")?
            .try_into()
            .map_err(|_| format!("flags: must be at most {}", u32::MAX))?,
        expires_at_ms: take_number(&mut fields, "expires_at_ms")?,
    };
    // Ignore the version, since the new cluster assigns its own.
    fields.remove("version");

    // All known fields have been removed by now.
    match fields.keys().next() {
        None => Ok(pair),
        Some(unknown) => Err(format!(
            "{unknown}: unknown field; the fields of a key are key, value, flags and expires_at_ms"
        )),
    }
}

/// Removes the field `{name}`, which contains text, or the field `{name}_base64`, and returns the
/// field's bytes.
fn take_bytes(fields: &mut Map<String, Value>, name: &str) -> Result<Bytes, String> {
    let encoded_name = format!("{name}_base64");
    match (fields.remove(name), fields.remove(&encoded_name)) {
        (Some(Value::String(text)), None) => Ok(text.into()),
        (None, Some(Value::String(text))) => BASE64_STANDARD
            .decode(text)
            .map(Bytes::from)
            .map_err(|error| format!("{encoded_name}: {error}")),
        (None, None) => Err(format!(
            "{name}: is missing; set either this field or {encoded_name}"
        )),
        (Some(_), Some(_)) => Err(format!("{name}: cannot be combined with {encoded_name}")),
        _ => Err(format!("{name}: must be text")),
    }
}

/// Removes a field, and returns its number. A missing field counts as 0.
fn take_number(fields: &mut Map<String, Value>, name: &str) -> Result<u64, String> {
    match fields.remove(name) {
        None => Ok(0),
        Some(value) => value
            .as_u64()
            .ok_or_else(|| format!("{name}: must be a non-negative whole number, got {value}")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    type Entries = Vec<(u64, Result<Item, String>)>;

    /// Returns each entry with its line number, and the error at which reading stopped, if any.
    fn read(text: &'static str) -> (Entries, Option<String>) {
        let mut source = JsonLines::new(Lines::new(Box::new(text.as_bytes()), String::new(), None));
        let mut entries = Vec::new();
        loop {
            match source.next() {
                Ok(Some(entry)) => entries.push((entry.number, entry.content)),
                Ok(None) => return (entries, None),
                Err(problem) => return (entries, Some(problem)),
            }
        }
    }

    fn pair_of(key: &'static [u8], value: &'static [u8], flags: u32, expires_at_ms: u64) -> Item {
        Item::Key(Pair {
            key: key.into(),
            value: value.into(),
            flags,
            expires_at_ms,
        })
    }

    #[test]
    fn a_collection_in_several_lines_is_read_whole_or_not_at_all() {
        let read_parts = |numbers: &[usize]| {
            let mut text = String::new();
            for number in numbers {
                let line = serde_json::json!({
                    "type": "collection", "key": "k", "expires_at_ms": 0,
                    "commands": [["RPUSH", "a"]], "part": { "number": number, "of": 3 },
                });
                text += &format!("{line}\n");
            }
            read(text.leak())
        };

        let (entries, _) = read_parts(&[1, 2, 3]);
        let [(3, Ok(Item::Collection(whole)))] = &entries[..] else {
            panic!("{entries:?}")
        };
        assert_eq!(whole.commands.len(), 3);

        for numbers in [[1, 2], [1, 3], [2, 3], [1, 1]] {
            let (entries, problem) = read_parts(&numbers);
            assert!(entries.iter().all(|(_, content)| content.is_err()));
            assert!(problem.is_some() || !entries.is_empty());
        }
    }

    #[test]
    fn lines_and_arrays_are_read() {
        let first = r#"{"key":"a","value":"1","version":3,"expires_at_ms":7,"flags":4294967295}"#;
        let second = r#"{"key_base64":"/w==","value_base64":""}"#;
        let expected = [
            pair_of(b"a", b"1", u32::MAX, 7),
            pair_of(b"\xff", b"", 0, 0),
        ]
        .map(Ok);
        for (text, numbers) in [
            (format!("{first}\n\n{second}"), [1, 3]),
            (format!("[\n{first},\n{second}\n]\n"), [2, 3]),
        ] {
            assert_eq!(
                read(text.leak()),
                (numbers.into_iter().zip(expected.clone()).collect(), None)
            );
        }
        assert_eq!(read("[]\n"), (vec![], None));
    }

    #[test]
    fn an_incomplete_export_is_no_complete_one() {
        let (entries, problem) = read("[\n{\"key\":\"a\",\"value\":\"1\"}\n");
        assert_eq!(
            (entries.len(), &*problem.unwrap()),
            (
                1,
                "the export is incomplete: its JSON array is not closed; export the data again"
            )
        );
        let (entries, problem) =
            read("{\"key\":\"a\",\"value\":\"1\"}\n{\"error\":{\"reason\":\"NO_LEADER\"}}\n");
        assert_eq!(entries.len(), 1);
        assert!(
            problem
                .unwrap()
                .starts_with("line 2: the export failed here")
        );
        let (_, problem) = read(r#"{"type":"begin","format":1,"cluster_id":"","at_ms":0}"#);
        assert_eq!(
            problem.unwrap(),
            "the export is incomplete: it has no line of type end; export the data again"
        );
    }

    #[test]
    fn a_complete_export_does_not_hide_an_incomplete_one_before_it() {
        let begin = r#"{"type":"begin","format":1,"cluster_id":"","at_ms":0}"#;
        let end = r#"{"type":"end"}"#;
        let (entries, _) = read(format!("{begin}\n{begin}\n{end}").leak());
        let problem = entries[0].1.as_ref().unwrap_err();
        assert!(problem.contains("is incomplete"), "{problem}");
    }

    #[test]
    fn a_broken_line_names_its_field() {
        for (text, expected) in [
            ("{\"key\"", "is not valid JSON"),
            ("7", "must be an object"),
            (r#"{"value":"1"}"#, "key: is missing"),
            (r#"{"key":"a","version":1}"#, "value: is missing"),
            (
                r#"{"key":"a","key_base64":"","value":""}"#,
                "key: cannot be combined with key_base64",
            ),
            (r#"{"key":1,"value":""}"#, "key: must be text"),
            (r#"{"key_base64":"?","value":""}"#, "key_base64: "),
            (
                r#"{"key":"a","value":"","flags":4294967296}"#,
                "flags: must be at most 4294967295",
            ),
            (
                r#"{"key":"a","value":"","expires_at_ms":-1}"#,
                "expires_at_ms: must be a non-negative whole number",
            ),
            (
                r#"{"key":"a","value":"","ttl_ms":1}"#,
                "ttl_ms: unknown field",
            ),
            (r#"{"type":"table"}"#, "unknown variant `table`"),
            (
                r#"{"type":"sphivedb","first_dbfile":0}"#,
                "missing field `last_dbfile`",
            ),
        ] {
            let (entries, problem) = read(text);
            assert_eq!(problem, None);
            assert!(
                entries[0].1.as_ref().unwrap_err().starts_with(expected),
                "{text}: {entries:?}"
            );
        }
    }

    #[test]
    fn an_export_of_a_later_release_ends_the_import() {
        let (entries, problem) = read(r#"{"type":"begin","format":2,"new_field":1}"#);
        assert!(entries.is_empty());
        assert!(problem.is_some_and(|problem| problem.contains("has format 2")));
    }
}
