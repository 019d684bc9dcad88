//! LCS: the longest common subsequence of two strings.

use bytes::Bytes;

use crate::arguments::{Words, integer};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result};

pub(crate) fn lcs(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let one = context.get(&arguments[1])?.unwrap_or_default();
    let other = context.get(&arguments[2])?.unwrap_or_default();
    ensure(
        one.collection.is_none() && other.collection.is_none(),
        "The specified keys must contain string values",
    )?;
    let mut words = Words(&arguments[3..]);
    let mut only_length = false;
    let mut with_indexes = false;
    let mut with_lengths = false;
    let mut shortest = 0;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "len" => only_length = true,
            "idx" => with_indexes = true,
            "withmatchlen" => with_lengths = true,
            "minmatchlen" => shortest = integer(words.value()?)?.max(0) as usize,
            _ => return Err(Error::SYNTAX),
        }
    }
    ensure(
        !(only_length && with_indexes),
        "If you want both the length and indexes, please just use IDX.",
    )?;
    context.spend((one.value.len() + 1) * (other.value.len() + 1) * 8)?;
    let common = common_positions(context, &one.value, &other.value)?;
    if !with_indexes {
        return Ok(if only_length {
            common.len().into()
        } else {
            Bytes::from_iter(common.iter().rev().map(|(at, _)| one.value[*at])).into()
        });
    }
    let runs = common
        .chunk_by(|later, earlier| *later == (earlier.0 + 1, earlier.1 + 1))
        .filter(|run| run.len() >= shortest);
    let matches = runs.map(|run| {
        let spans = [run[0].0, run[0].1].map(|last| Reply::pair(last + 1 - run.len(), last));
        Reply::array(
            spans
                .into_iter()
                .chain(with_lengths.then(|| run.len().into())),
        )
    });
    Ok(Reply::record(vec![
        ("matches", Reply::array(matches)),
        ("len", common.len().into()),
    ]))
}

/// Returns where the subsequence's bytes are in both strings, from the last to the first.
fn common_positions(
    context: &Context<'_, '_>,
    one: &[u8],
    other: &[u8],
) -> Result<Vec<(usize, usize)>> {
    let width = other.len() + 1;
    let mut lengths = vec![0u32; (one.len() + 1) * width];
    for (row, byte) in one.iter().enumerate() {
        context.check_time(width)?;
        for (at, other_byte) in (row * width..).zip(other) {
            lengths[at + width + 1] = if byte == other_byte {
                lengths[at] + 1
            } else {
                lengths[at + 1].max(lengths[at + width])
            };
        }
    }
    let mut row = one.len();
    let mut column = other.len();
    let mut common = Vec::new();
    while row > 0 && column > 0 {
        if one[row - 1] == other[column - 1] {
            row -= 1;
            column -= 1;
            common.push((row, column));
        } else if lengths[(row - 1) * width + column] > lengths[row * width + column - 1] {
            row -= 1;
        } else {
            column -= 1;
        }
    }
    Ok(common)
}
