//! Finds the ends of replies that arrive in pieces, so that each is decoded only once.
//!
//! Each value begins with a line, which may announce bytes or further values:
//!
//! | line | `length` after it | `values_left` after it |
//! | --- | --- | --- |
//! | none yet | 0 | 1 |
//! | `*2\r\n` | 4 | 2 |
//! | `:7\r\n` | 8 | 1 |
//! | `$5\r\n`, which `hello\r\n` will follow | 19 | 0 |
//!
//! Any other line counts as a whole value. Whether it is a valid one is left to the decoder.

use crate::{Error, REPLY_BYTES_MAX};

/// The length of the line break after a bulk string.
const CRLF_BYTES: usize = 2;

/// Remembers how much of the first reply has been examined.
pub(crate) struct Framer {
    /// What is known to belong to the reply. Some of it may not have arrived.
    length: usize,
    /// How many of the reply's values begin beyond `length`.
    values_left: u64,
    /// Where the last search for the end of a line has run out of input.
    searched: usize,
}

impl Framer {
    pub(crate) fn new() -> Framer {
        Framer {
            length: 0,
            values_left: 1,
            searched: 0,
        }
    }

    /// Returns the length of the first reply, once it is complete. Until then, `input` must only
    /// grow.
    pub(crate) fn frame(&mut self, input: &[u8]) -> Result<Option<usize>, Error> {
        while self.values_left > 0
            && let Some(line) = self.next_line(input)
        {
            self.skip_value(line);
        }

        if self.length.max(self.searched) > REPLY_BYTES_MAX {
            return Err(Error::TooLarge);
        }
        if self.values_left > 0 || self.length > input.len() {
            return Ok(None);
        }

        let length = self.length;
        *self = Framer::new();
        Ok(Some(length))
    }

    /// Returns the line with which the next value begins, with its line break; `None` if it is
    /// incomplete.
    fn next_line<'a>(&mut self, input: &'a [u8]) -> Option<&'a [u8]> {
        let start = self.length.max(self.searched);
        let unsearched = input.get(start..)?;
        let Some(offset) = unsearched.iter().position(|byte| *byte == b'\n') else {
            self.searched = input.len();
            return None;
        };
        Some(&input[self.length..=start + offset])
    }

    fn skip_value(&mut self, line: &[u8]) {
        self.length += line.len();
        self.values_left -= 1;

        let Some(count) = parse_count(line) else {
            return;
        };
        match line[0] {
            b'$' | b'=' => self.length += count as usize + CRLF_BYTES,
            b'*' | b'~' | b'>' => self.values_left += u64::from(count),
            // The header of a map counts its pairs.
            b'%' => self.values_left += 2 * u64::from(count),
            _ => {}
        }
    }
}

/// Reads the number after a line's marker; `None` if it is no count, such as the -1 of a null.
fn parse_count(line: &[u8]) -> Option<u32> {
    let digits = line.get(1..)?.trim_ascii_end();
    str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_ends_with_its_last_byte_however_it_arrives() {
        let replies = [
            "+OK\r\n",
            ":7\r\n",
            "$-1\r\n",
            "*-1\r\n",
            "*0\r\n",
            "$0\r\n\r\n",
            "$4\r\n*9\r\n\r\n",
            "=6\r\ntxt:\r\n\r\n",
            "*2\r\n*1\r\n$1\r\n\n\r\n-ERR no\r\n",
            "%1\r\n+key\r\n~2\r\n_\r\n#t\r\n",
            ">2\r\n,1.5\r\n(12\r\n",
        ];

        let mut framer = Framer::new();
        for reply in replies {
            for end in 0..reply.len() {
                let start = &reply.as_bytes()[..end];
                assert_eq!(framer.frame(start).unwrap(), None, "{reply:?} at {end}");
            }
            assert_eq!(framer.frame(reply.as_bytes()).unwrap(), Some(reply.len()));

            let twice = reply.repeat(2);
            assert_eq!(framer.frame(twice.as_bytes()).unwrap(), Some(reply.len()));
        }
    }

    #[test]
    fn a_string_beyond_the_limit_is_refused_before_it_arrives() {
        let start = format!("*2\r\n${REPLY_BYTES_MAX}\r\n");
        let framed = Framer::new().frame(start.as_bytes());
        assert!(matches!(framed, Err(Error::TooLarge)));
    }
}
