//! Reads lines that consist of a key, a tab and a value.

use super::keys::Pair;
use super::lines::Lines;
use super::source::{Entry, Progress, Source};
use crate::arguments::Notation;

pub(super) struct TabSeparated {
    lines: Lines,
    notation: Notation,
}

impl TabSeparated {
    pub(super) fn new(lines: Lines, notation: Notation) -> Self {
        TabSeparated { lines, notation }
    }
}

impl Source for TabSeparated {
    type Content = Pair;

    const UNIT: &'static str = "line";

    fn next(&mut self) -> Result<Option<Entry<Pair>>, String> {
        let Some((number, line)) = self.lines.next()? else {
            return Ok(None);
        };
        let content = line.and_then(|line| parse_pair(line, self.notation));
        Ok(Some(Entry { number, content }))
    }

    fn progress(&self) -> Progress {
        self.lines.progress()
    }
}

/// Splits a line at its first tab, and decodes the key and the value.
fn parse_pair(mut line: Vec<u8>, notation: Notation) -> Result<Pair, String> {
    let Some(tab) = line.iter().position(|byte| *byte == b'\t') else {
        let hint = match notation {
            Notation::Plain => {
                ". If values have line breaks, export them as `tchmgr list -pv -px` does, with \
                 --notation hex"
            }
            Notation::Escaped | Notation::Hex => "",
        };
        return Err(format!("has no tab between a key and a value{hint}"));
    };
    let encoded_value = line.split_off(tab + 1);
    line.truncate(tab);

    let key = decode(line, notation).map_err(|problem| format!("key: {problem}"))?;
    let value = decode(encoded_value, notation).map_err(|problem| format!("value: {problem}"))?;
    Ok(Pair {
        key: key.into(),
        value: value.into(),
        ..Pair::default()
    })
}

fn decode(text: Vec<u8>, notation: Notation) -> Result<Vec<u8>, String> {
    match notation {
        Notation::Plain => Ok(text),
        Notation::Escaped => unescape(&text),
        Notation::Hex => from_hex(&text),
    }
}

fn unescape(mut text: &[u8]) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(text.len());
    while let Some(&byte) = text.split_off_first() {
        if byte == b'\\' {
            bytes.push(take_escape(&mut text)?);
        } else {
            bytes.push(byte);
        }
    }
    Ok(bytes)
}

/// Removes the escape that follows a backslash from the text, and returns the byte it stands for.
fn take_escape(text: &mut &[u8]) -> Result<u8, String> {
    let letter = text.split_off_first().ok_or("ends with a single \\")?;
    match letter {
        b't' => Ok(b'\t'),
        b'n' => Ok(b'\n'),
        b'r' => Ok(b'\r'),
        b'0' => Ok(0),
        b'\\' => Ok(b'\\'),
        b'x' => {
            let digits = text.split_off(..2).ok_or("\\x needs two digits")?;
            Ok(from_hex(digits)?[0])
        }
        other => Err(format!(
            "\\{} is not a valid escape; use \\t \\n \\r \\0 \\\\ or \\xFF",
            other.escape_ascii()
        )),
    }
}

/// Decodes bytes that are written as two hexadecimal digits each, with any number of spaces between
/// them.
fn from_hex(text: &[u8]) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(text.len() / 2);
    for word in text.split(|byte| *byte == b' ') {
        let (pairs, rest) = word.as_chunks::<2>();
        if !rest.is_empty() {
            return Err("has an odd number of hexadecimal digits".to_owned());
        }
        for pair in pairs {
            let high = hex_digit(pair[0])?;
            let low = hex_digit(pair[1])?;
            bytes.push(high * 16 + low);
        }
    }
    Ok(bytes)
}

fn hex_digit(byte: u8) -> Result<u8, String> {
    match char::from(byte).to_digit(16) {
        Some(digit) => Ok(digit as u8),
        None => Err(format!(
            "{} is not a hexadecimal digit",
            byte.escape_ascii()
        )),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(line: &[u8], notation: Notation) -> Result<(Vec<u8>, Vec<u8>), String> {
        parse_pair(line.to_vec(), notation).map(|pair| (pair.key.to_vec(), pair.value.to_vec()))
    }

    #[test]
    fn a_line_is_a_key_and_a_value_in_one_of_three_notations() {
        for (line, notation, key, value) in [
            (&b"one\t1"[..], Notation::Plain, &b"one"[..], &b"1"[..]),
            (b"k\ta\tb \\t\r", Notation::Plain, b"k", b"a\tb \\t\r"),
            (b"k\t", Notation::Plain, b"k", b""),
            (b"\xff\t\0", Notation::Plain, b"\xff", b"\0"),
            (
                b"a\\tb\t\\n\\r\\0\\\\\\xfF.",
                Notation::Escaped,
                b"a\tb",
                b"\n\r\0\\\xff.",
            ),
            (b"6F 6E 65\t31", Notation::Hex, b"one", b"1"),
            (b"6f6e65\t", Notation::Hex, b"one", b""),
        ] {
            assert_eq!(
                read(line, notation).unwrap(),
                (key.to_vec(), value.to_vec()),
                "{}",
                line.escape_ascii()
            );
        }
    }

    #[test]
    fn a_broken_line_says_where() {
        for (line, notation, expected) in [
            (
                &b"alone"[..],
                Notation::Plain,
                "has no tab between a key and a value. If values have line breaks",
            ),
            (b"k\ta\\", Notation::Escaped, "value: ends with a single \\"),
            (
                b"\\q\ta",
                Notation::Escaped,
                "key: \\q is not a valid escape",
            ),
            (b"k\t\\xf", Notation::Escaped, "value: \\x needs two digits"),
            (
                b"k\t\\x+1",
                Notation::Escaped,
                "value: + is not a hexadecimal digit",
            ),
            (b"6F6\t31", Notation::Hex, "key: has an odd number"),
            (
                b"6F\tzz",
                Notation::Hex,
                "value: z is not a hexadecimal digit",
            ),
        ] {
            let problem = read(line, notation).unwrap_err();
            assert!(
                problem.starts_with(expected),
                "{}: {problem}",
                line.escape_ascii()
            );
        }
    }
}
