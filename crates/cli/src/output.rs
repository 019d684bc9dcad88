//! Writes results to standard output, as raw bytes, tables or JSON.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::process::ExitCode;

use bytes::Bytes;
pub(crate) use cirrus_client::json::insert_bytes;
use cirrus_client::v1::SqlDatabase;
pub(crate) use cirrus_proto::{size, time, time_with_ms};
use comfy_table::{ContentArrangement, Row, Table, presets};
use serde_json::Value;

use crate::arguments::Format;
use crate::failure::Outcome;

/// Maximum length of arbitrary text in a table cell, in characters.
const CELL_CHARACTERS: usize = 64;
/// What `may_be_outdated` in an answer means.
pub(crate) const OUTDATED: &str =
    "the node has no leader for the cluster's metadata, so it may not know of recent changes";

/// Returns an argument's bytes exactly as the shell passed them, even if they are not UTF-8.
pub(crate) fn argument_bytes(argument: OsString) -> Bytes {
    argument.into_vec().into()
}

/// Formats a problem with a file, beginning with its path.
pub(crate) fn at(path: &std::path::Path, problem: impl std::fmt::Display) -> String {
    format!("{}: {problem}", path.display())
}

/// Prints a line of text.
pub fn line(text: impl AsRef<str>) -> io::Result<()> {
    bytes(text.as_ref().as_bytes(), true)
}

/// Prints bytes unchanged.
pub(crate) fn bytes(bytes: &[u8], newline: bool) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    if newline {
        stdout.write_all(b"\n")?;
    }
    stdout.flush()
}

/// Prints a JSON value on one line.
pub fn json(value: &Value) -> io::Result<()> {
    line(value.to_string())
}

/// Prints the text or the object, as the format asks.
pub(crate) fn text_or_json(format: Format, text: &str, object: &Value) -> io::Result<()> {
    match format {
        Format::Table => line(text),
        Format::Json => json(object),
    }
}

/// Like `text_or_json`, as the end of a command that has succeeded.
pub fn conclude(format: Format, text: &str, object: &Value) -> Outcome {
    text_or_json(format, text, object)?;
    Ok(ExitCode::SUCCESS)
}

/// Creates an empty table. It separates columns by spaces only, so that `awk` and `cut` can read
/// it, too.
pub(crate) fn table(header: impl IntoIterator<Item = &'static str>) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    let header: Vec<_> = header.into_iter().collect();
    if !header.is_empty() {
        table.set_header(header);
    }
    table
}

/// Prints a table.
pub(crate) fn print_table(table: &Table) -> io::Result<()> {
    line(table_text(table))
}

/// Formats a table, without the spaces at the beginning and the end of its lines.
pub(crate) fn table_text(table: &Table) -> String {
    let mut lines = Vec::new();
    for line in table.lines() {
        // Only the first space is the cell's padding. Further ones belong to its text.
        let unpadded = line.strip_prefix(' ').unwrap_or(&line);
        lines.push(unpadded.trim_end().to_owned());
    }
    lines.join("\n")
}

/// Formats rows below a header, like [`table_text`].
pub(crate) fn rows_text(
    header: impl IntoIterator<Item = &'static str>,
    rows: impl IntoIterator<Item = impl Into<Row>>,
) -> String {
    table_text(table(header).add_rows(rows))
}

/// Formats a number for a table cell. 0 means that there is none, and becomes `word`.
pub(crate) fn number_or(number: impl Into<u64>, word: &str) -> String {
    match number.into() {
        0 => word.to_owned(),
        number => number.to_string(),
    }
}

/// Writes an explanation to standard error, since standard output must contain only the result.
pub(crate) fn explain(text: impl AsRef<str>) {
    eprintln!("{}", text.as_ref());
}

/// Whether to print colours: only if the stream is a terminal, and NO_COLOR is not set.
pub(crate) fn is_coloured(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Replaces line breaks and all characters that a terminal would interpret.
pub fn on_one_line(text: &str) -> String {
    escaped(text.as_bytes(), "")
}

/// Formats bytes for a table cell: on one line, and shortened if necessary.
pub(crate) fn cell(bytes: &[u8]) -> String {
    short(escaped(bytes, ""), bytes.len())
}

/// Formats a database's name as "ada/notes", with its dbfile unless that is 0.
pub(crate) fn database_name(database: &SqlDatabase) -> String {
    let name = format!("{}/{}", cell(&database.user), on_one_line(&database.dbname));
    if database.dbfile == 0 {
        name
    } else {
        format!("{name} of dbfile {}", database.dbfile)
    }
}

/// Shortens long text if standard output is a terminal. Programs and files get the full text.
pub(crate) fn short(text: String, byte_count: usize) -> String {
    if io::stdout().is_terminal() {
        shortened(text, byte_count)
    } else {
        text
    }
}

/// Formats bytes for a table. Plain text is printed as it is, and anything else as `$'\xff\n'`,
/// which bash and zsh can read.
pub(crate) fn shell_cell(bytes: &[u8]) -> String {
    let text = escaped(bytes, "");
    let needs_escapes = text.as_bytes() != bytes;
    let looks_quoted = text.starts_with("$'");
    if needs_escapes || looks_quoted {
        format!("$'{}'", escaped(bytes, "\\'"))
    } else {
        text
    }
}

/// Escapes control characters, bytes that are not UTF-8, and the characters in `special`.
fn escaped(bytes: &[u8], special: &str) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                _ if character.is_control() => {
                    push_hex_escapes(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
                }
                _ if special.contains(character) => text.extend(['\\', character]),
                _ => text.push(character),
            }
        }
        push_hex_escapes(&mut text, chunk.invalid());
    }
    text
}

/// Appends each byte in the form `\xff`.
fn push_hex_escapes(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        text.push_str(&format!("\\x{byte:02x}"));
    }
}

/// Cuts text to the length of a cell. `byte_count` is the size of the value that the text shows.
fn shortened(text: String, byte_count: usize) -> String {
    match text.char_indices().nth(CELL_CHARACTERS) {
        None => text,
        Some((end, _)) => format!("{}… ({byte_count} bytes)", &text[..end]),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cells_stay_on_one_line_and_short() {
        assert_eq!(cell(b"plain"), "plain");
        assert_eq!(cell(b"two\nlines"), "two\\nlines");
        assert_eq!(cell(&[0xff, b'a']), "\\xffa");
        assert_eq!(cell(b"gr\xc3\xbc\xc3\x9f\xc3\x1b\\"), "grüß\\xc3\\x1b\\");
        let long = shortened("x".repeat(1000), 1000);
        assert!(
            long.starts_with("xxxx") && long.ends_with("x… (1000 bytes)"),
            "{long}"
        );
        assert!(long.chars().count() < 90);
    }

    #[test]
    fn a_shell_reads_back_what_it_is_shown() {
        for (bytes, expected) in [
            (&b"plain"[..], "plain"),
            (br"C:\new 'x'", r"C:\new 'x'"),
            (b"a\tb", r"$'a\tb'"),
            (b"it's\\\n", r"$'it\'s\\\n'"),
            (b"\xffa\xc3\xbc", r"$'\xffaü'"),
            ("\u{85}".as_bytes(), r"$'\xc2\x85'"),
            (b"$'x'", r"$'$\'x\''"),
        ] {
            let shown = shell_cell(bytes);
            assert_eq!(shown, expected);
            if shown.starts_with("$'") {
                let echo = std::process::Command::new("bash")
                    .args(["-c", &format!("printf %s {shown}")])
                    .output();
                assert_eq!(echo.unwrap().stdout, bytes, "{shown}");
            }
        }
    }

    #[test]
    fn tables_have_columns_and_no_trailing_blanks() {
        let mut table = table(["NODE", "ADDRESS"]);
        table.add_row(["1", "127.0.0.1:7101"]);
        assert_eq!(table_text(&table), "NODE  ADDRESS\n1     127.0.0.1:7101");
    }
}
