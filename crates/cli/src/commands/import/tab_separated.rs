//! Reads lines that consist of a key, a tab and a value.

use std::path::Path;

use super::keys::Pair;
use super::lines::Lines;
use super::source::{Entry, Source};
use crate::arguments::Notation;

pub(super) struct TabSeparated {
    lines: Lines,
    notation: Notation,
}

impl TabSeparated {
    pub(super) fn open(path: &Path, notation: Notation) -> Result<Self, String> {
        Ok(Self::new(Lines::open(path)?, notation))
    }

    pub(super) fn new(lines: Lines, notation: Notation) -> Self {
        TabSeparated { lines, notation }
    }
}

impl Source for TabSeparated {
    type Content = Pair;

    fn unit(&self) -> &'static str {
        "line"
    }

    fn next(&mut self) -> Result<Option<Entry<Pair>>, String> {
        Ok(self.lines.next()?.map(|(number, line)| {
            let content = line.and_then(|line| pair(line, self.notation));
            Entry { number, content }
        }))
    }

    fn progress(&self) -> (u64, Option<u64>) {
        self.lines.progress()
    }
}

fn pair(mut line: Vec<u8>, notation: Notation) -> Result<Pair, String> {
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
    let value = line.split_off(tab + 1);
    line.pop();
    let decoded = |name: &str, bytes: Vec<u8>| match notation {
        Notation::Plain => Ok(bytes),
        Notation::Escaped => unescaped(&bytes).map_err(|problem| format!("{name}: {problem}")),
        Notation::Hex => from_hex(&bytes).map_err(|problem| format!("{name}: {problem}")),
    };
    Ok(Pair {
        key: decoded("key", line)?.into(),
        value: decoded("value", value)?.into(),
        ..Pair::default()
    })
}

fn unescaped(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut out = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while let Some((byte, behind)) = rest.split_first() {
        rest = behind;
        if *byte != b'\\' {
            out.push(*byte);
            continue;
        }
        let (letter, behind) = rest.split_first().ok_or("ends with a single \\")?;
        rest = behind;
        out.push(match letter {
            b't' => b'\t',
            b'n' => b'\n',
            b'r' => b'\r',
            b'0' => 0,
            b'\\' => b'\\',
            b'x' => {
                let digits = rest.split_off(..2).ok_or("\\x needs two digits")?;
                from_hex(digits)?[0]
            }
            other => {
                return Err(format!(
                    "\\{} is none of \\t \\n \\r \\0 \\\\ \\xFF",
                    other.escape_ascii()
                ));
            }
        });
    }
    Ok(out)
}

/// Decodes bytes that are written as two hexadecimal digits each, with any number of spaces between
/// them.
fn from_hex(text: &[u8]) -> Result<Vec<u8>, String> {
    let mut out = Vec::with_capacity(text.len() / 2);
    for run in text.split(|byte| *byte == b' ') {
        let pairs = run.chunks_exact(2);
        if !pairs.remainder().is_empty() {
            return Err("has an odd number of hexadecimal digits".to_owned());
        }
        for pair in pairs {
            let digit = |byte: u8| {
                let digit = char::from(byte).to_digit(16);
                digit.ok_or_else(|| format!("{} is no hexadecimal digit", byte.escape_ascii()))
            };
            out.push((digit(pair[0])? * 16 + digit(pair[1])?) as u8);
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(line: &[u8], notation: Notation) -> Result<(Vec<u8>, Vec<u8>), String> {
        pair(line.to_vec(), notation).map(|pair| (pair.key.to_vec(), pair.value.to_vec()))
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
            (b"\\q\ta", Notation::Escaped, "key: \\q is none of"),
            (b"k\t\\xf", Notation::Escaped, "value: \\x needs two digits"),
            (
                b"k\t\\x+1",
                Notation::Escaped,
                "value: + is no hexadecimal digit",
            ),
            (b"6F6\t31", Notation::Hex, "key: has an odd number"),
            (b"6F\tzz", Notation::Hex, "value: z is no hexadecimal digit"),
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
