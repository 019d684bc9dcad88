//! Reads the lines of a file or of standard input. The length of a line is limited.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::path::Path;

use super::source::{ENTRY_BYTES_MAX, Progress};
use crate::output::at;

const BUFFER_BYTES: usize = 256 * 1024;

pub(super) struct Lines {
    reader: Box<dyn BufRead + Send>,
    /// The name to use for the source in messages.
    name: String,
    /// The number of the last line that was read.
    number: u64,
    /// The number of bytes that were read.
    position: u64,
    /// The size in bytes, if the source is a regular file.
    size: Option<u64>,
    /// Maximum length of a line, in bytes. Longer lines are refused.
    longest: u64,
}

/// A line without its line break, or the reason why it cannot be used.
pub(super) type Line = Result<Vec<u8>, String>;

impl Lines {
    /// Opens a file, or standard input if the path is `-`.
    pub(super) fn open(path: &Path) -> Result<Self, String> {
        if path == Path::new("-") {
            let stdin = BufReader::with_capacity(BUFFER_BYTES, io::stdin());
            return Ok(Self::new(
                Box::new(stdin),
                "standard input".to_owned(),
                None,
            ));
        }
        let file = File::open(path).map_err(|error| at(path, error))?;
        let metadata = file.metadata().map_err(|error| at(path, error))?;
        let size = metadata.is_file().then_some(metadata.len());
        Ok(Self::new(
            Box::new(BufReader::with_capacity(BUFFER_BYTES, file)),
            path.display().to_string(),
            size,
        ))
    }

    pub(super) fn new(reader: Box<dyn BufRead + Send>, name: String, size: Option<u64>) -> Self {
        Lines {
            reader,
            name,
            number: 0,
            position: 0,
            size,
            longest: ENTRY_BYTES_MAX,
        }
    }

    /// Returns the next line with its number, or `None` after the last one.
    pub(super) fn next(&mut self) -> Result<Option<(u64, Line)>, String> {
        let mut line = Vec::new();
        let length = self
            .read_line(&mut line)
            .map_err(|error| format!("{}, after line {}: {error}", self.name, self.number))?;
        if length == 0 {
            return Ok(None);
        }
        self.number += 1;
        self.position += length;

        if length > self.longest {
            let limit = self.longest;
            let problem = format!("is {length} bytes long, above the limit of {limit}");
            return Ok(Some((self.number, Err(problem))));
        }
        Ok(Some((self.number, Ok(line))))
    }

    /// Reads a line into `line`, without its line break. Returns how many bytes were read with the
    /// line break, which is 0 at the end of the source. A line that is too long is read to its end,
    /// but only its beginning is stored.
    fn read_line(&mut self, line: &mut Vec<u8>) -> io::Result<u64> {
        let mut beginning = self.reader.by_ref().take(self.longest);
        let mut length = beginning.read_until(b'\n', line)? as u64;

        let has_ended = line.pop_if(|byte| *byte == b'\n').is_some();
        if !has_ended && length == self.longest {
            length += self.reader.skip_until(b'\n')? as u64;
        }
        Ok(length)
    }

    pub(super) fn progress(&self) -> Progress {
        Progress {
            position: self.position,
            total: self.size,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_last_line_needs_no_end() {
        let read = |text: &'static str| {
            let mut lines = Lines::new(
                Box::new(BufReader::with_capacity(3, text.as_bytes())),
                String::new(),
                None,
            );
            std::iter::from_fn(|| lines.next().unwrap())
                .map(|(number, line)| (number, String::from_utf8(line.unwrap()).unwrap()))
                .collect::<Vec<_>>()
        };
        let lines = |expected: &[&str]| {
            (1..)
                .zip(expected.iter().map(|line| (*line).to_owned()))
                .collect::<Vec<_>>()
        };
        assert_eq!(read(""), []);
        assert_eq!(read("\n"), lines(&[""]));
        assert_eq!(
            read("one\n\nthree is long\r\n"),
            lines(&["one", "", "three is long\r"])
        );
        assert_eq!(read("one\ntwo"), lines(&["one", "two"]));
    }

    #[test]
    fn a_line_that_is_too_long_is_not_kept() {
        let reader = BufReader::with_capacity(3, &b"0123456789\nnext"[..]);
        let mut lines = Lines::new(Box::new(reader), String::new(), None);
        lines.longest = 9;
        let problem = lines.next().unwrap().unwrap().1.unwrap_err();
        assert_eq!(problem, "is 11 bytes long, above the limit of 9");
        assert_eq!(lines.next().unwrap(), Some((2, Ok(b"next".to_vec()))));
    }
}
