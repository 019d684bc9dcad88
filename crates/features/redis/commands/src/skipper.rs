//! Finds the end of a refused request in constant memory, so that its connection can go on.

use bytes::{Buf as _, BytesMut};

use crate::Result;
use crate::request::{
    Header, LINE_BYTES_MAX, check_word_marker, command_name, is_array, malformed,
};

/// This much of a request is kept, which is enough for two headers and the name of a command.
const HEAD_BYTES: usize = 96;

/// Discards one request while it arrives.
#[derive(Default)]
pub struct Skipper {
    /// The request's first bytes.
    head: Vec<u8>,
    /// How many bytes must be discarded before `next` begins.
    bytes_left: usize,
    next: Part,
}

#[derive(Clone, Copy, Default)]
enum Part {
    #[default]
    Start,
    /// The rest of an inline command.
    Line { bytes_before: usize },
    /// The rest of an array.
    Words { count: i64 },
    /// Another request.
    End,
}

impl Skipper {
    /// Removes what has arrived of the request from `input`, except for an incomplete header.
    /// Returns whether the request has ended.
    ///
    /// # Errors
    /// Redis's protocol errors, after which the connection must be closed.
    pub fn skip(&mut self, input: &mut BytesMut) -> Result<bool> {
        loop {
            self.discard(input);
            if self.bytes_left > 0 {
                return Ok(false);
            }

            match self.next {
                Part::End | Part::Words { count: ..=0 } => return Ok(true),
                _ if input.is_empty() => return Ok(false),
                Part::Start if is_array(input) => {
                    let Some(header) = Header::parse(input) else {
                        return Ok(false);
                    };
                    let count = header.word_count()?;
                    self.bytes_left = header.length;
                    self.next = Part::Words { count };
                }
                Part::Words { count } => {
                    check_word_marker(input)?;
                    let Some(header) = Header::parse(input) else {
                        return Ok(false);
                    };
                    self.bytes_left = header.encoded_word_bytes()?;
                    self.next = Part::Words { count: count - 1 };
                }
                Part::Start => self.measure_line(input, 0)?,
                Part::Line { bytes_before } => self.measure_line(input, bytes_before)?,
            }
        }
    }

    /// Returns the name of the command that was skipped.
    pub fn command_name(&self) -> &[u8] {
        command_name(&self.head).unwrap_or_default()
    }

    fn discard(&mut self, input: &mut BytesMut) {
        let arrived = self.bytes_left.min(input.len());
        let kept = arrived.min(HEAD_BYTES - self.head.len());
        self.head.extend_from_slice(&input[..kept]);

        input.advance(arrived);
        self.bytes_left -= arrived;
    }

    /// Notes how much of the input belongs to an inline command.
    fn measure_line(&mut self, input: &[u8], bytes_before: usize) -> Result<()> {
        let line_feed = input.iter().position(|byte| *byte == b'\n');
        let arrived = line_feed.map_or(input.len(), |index| index + 1);
        let bytes_before = bytes_before + arrived;
        if bytes_before > LINE_BYTES_MAX {
            return malformed("too big inline request");
        }

        self.bytes_left = arrived;
        self.next = match line_feed {
            Some(_) => Part::End,
            None => Part::Line { bytes_before },
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Framer;

    /// Returns the length of the first request, if it ends.
    fn skipped_bytes(requests: &[u8], piece_bytes: usize) -> Result<Option<usize>> {
        let mut skipper = Skipper::default();
        let mut input = BytesMut::new();
        let mut arrived = 0;
        for piece in requests.chunks(piece_bytes) {
            input.extend_from_slice(piece);
            arrived += piece.len();
            if skipper.skip(&mut input)? {
                return Ok(Some(arrived - input.len()));
            }
        }
        Ok(None)
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(5000))]
        #[test]
        fn a_skipped_request_ends_where_a_served_one_would(
            input in r"(\*[0-3]\r\n)?(\$[0-2]\r\n|\$1\r\na\r\n|9{19}|\r\n|[*$x \n-]){0,9}",
            piece_bytes in 1..20_usize,
        ) {
            let framed = Framer::default().frame(input.as_bytes(), usize::MAX);
            assert_eq!(skipped_bytes(input.as_bytes(), piece_bytes).ok(), framed.ok());
        }
    }
}
