//! LCS: the longest common subsequence of two strings.
//!
//! A table holds its length for each two prefixes of the strings. For "abcd" and "acd", that is:
//!
//! ```text
//!         ""  a   c   d
//!     ""  0   0   0   0
//!     a   0  (1)  1   1
//!     b   0   1   1   1
//!     c   0   1  (2)  2
//!     d   0   1   2  (3)
//! ```
//!
//! A walk back from the last cell passes the marked ones, where both strings have the same byte:
//! "d", "c" and "a". Bytes that are neighbours in both strings form a *match*, here "cd" and "a".

use bytes::Bytes;

use crate::arguments::{Words, integer};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result};

/// Each cell of the table counts as reading this many bytes.
const CELL_WORK: usize = 8;

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`
pub(crate) fn lcs(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let one = context.get(&arguments[1])?.unwrap_or_default();
    let other = context.get(&arguments[2])?.unwrap_or_default();
    ensure(
        one.collection.is_none() && other.collection.is_none(),
        "The specified keys must contain string values",
    )?;
    let options = Options::parse(&arguments[3..])?;

    let table = LengthTable::build(context, &one.value, &other.value)?;
    let positions = table.into_positions();

    if options.with_indexes {
        return Ok(indexes_reply(&positions, &options));
    }
    if options.only_length {
        return Ok(positions.len().into());
    }
    let in_order = positions.iter().rev();
    let subsequence: Bytes = in_order
        .map(|position| one.value[position.in_one])
        .collect();
    Ok(subsequence.into())
}

/// What follows the keys.
#[derive(Default)]
struct Options {
    only_length: bool,
    with_indexes: bool,
    with_match_lengths: bool,
    match_length_min: usize,
}

impl Options {
    fn parse(words: &[Bytes]) -> Result<Options> {
        let mut options = Options::default();

        let mut words = Words(words);
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "len" => options.only_length = true,
                "idx" => options.with_indexes = true,
                "withmatchlen" => options.with_match_lengths = true,
                "minmatchlen" => {
                    let length = integer(words.value()?)?;
                    options.match_length_min = length.max(0) as usize;
                }
                _ => return Err(Error::SYNTAX),
            }
        }

        ensure(
            !(options.only_length && options.with_indexes),
            "If you want both the length and indexes, please just use IDX.",
        )?;
        Ok(options)
    }
}

/// Where a byte of the subsequence is in both strings.
struct Position {
    in_one: usize,
    in_other: usize,
}

impl Position {
    /// Whether it comes directly after another one, in both strings.
    fn follows(&self, earlier: &Position) -> bool {
        self.in_one == earlier.in_one + 1 && self.in_other == earlier.in_other + 1
    }
}

/// Returns the reply for IDX. Both the positions and the matches go from the last to the first.
fn indexes_reply(positions: &[Position], options: &Options) -> Reply {
    let mut matches = Vec::new();
    for run in positions.chunk_by(Position::follows) {
        if run.len() < options.match_length_min {
            continue;
        }

        let first = &run[run.len() - 1];
        let last = &run[0];
        let in_one = Reply::pair(first.in_one, last.in_one);
        let in_other = Reply::pair(first.in_other, last.in_other);
        if options.with_match_lengths {
            matches.push(Reply::array([in_one, in_other, run.len().into()]));
        } else {
            matches.push(Reply::pair(in_one, in_other));
        }
    }

    Reply::record(vec![
        ("matches", Reply::Array(matches)),
        ("len", positions.len().into()),
    ])
}

/// The table, with a row for each prefix of `one`, and a column for each prefix of `other`.
struct LengthTable<'a> {
    one: &'a [u8],
    other: &'a [u8],
    /// The cells, row by row.
    lengths: Vec<u32>,
}

impl<'a> LengthTable<'a> {
    fn build(context: &Context<'_, '_>, one: &'a [u8], other: &'a [u8]) -> Result<LengthTable<'a>> {
        let width = other.len() + 1;
        let cell_count = (one.len() + 1) * width;

        // The work is counted first, since the table may be too large to allocate.
        context.spend(cell_count * CELL_WORK)?;
        let mut lengths = vec![0; cell_count];

        for (row, byte) in one.iter().enumerate() {
            context.check_time(width)?;

            let (above, current) = lengths[row * width..].split_at_mut(width);
            for (column, other_byte) in other.iter().enumerate() {
                current[column + 1] = if byte == other_byte {
                    above[column] + 1
                } else {
                    u32::max(above[column + 1], current[column])
                };
            }
        }

        Ok(LengthTable {
            one,
            other,
            lengths,
        })
    }

    fn length(&self, row: usize, column: usize) -> u32 {
        let width = self.other.len() + 1;
        self.lengths[row * width + column]
    }

    /// Returns where the subsequence's bytes are in both strings, from the last to the first.
    fn into_positions(self) -> Vec<Position> {
        let mut positions = Vec::new();
        let mut row = self.one.len();
        let mut column = self.other.len();

        while row > 0 && column > 0 {
            if self.one[row - 1] == self.other[column - 1] {
                row -= 1;
                column -= 1;
                positions.push(Position {
                    in_one: row,
                    in_other: column,
                });
            } else if self.length(row - 1, column) > self.length(row, column - 1) {
                row -= 1;
            } else {
                column -= 1;
            }
        }
        positions
    }
}
