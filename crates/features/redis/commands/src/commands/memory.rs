//! MEMORY USAGE, which reports what a key stores, before compression.

use bytes::Bytes;

use crate::arguments::{Words, integer};
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result};

/// As in Redis. But here a sample is a page, and not an element.
const SAMPLES_DEFAULT: usize = 5;
/// This also bounds `SAMPLES 0`, which asks for all.
const SAMPLES_MAX: usize = 1000;

/// `MEMORY USAGE key [SAMPLES count]`
pub(crate) fn usage(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let samples = parse_samples(Words(&arguments[3..]))?;
    let stored_key = context.stored_key(&arguments[2]);
    let Some(value) = context.read_stored(&stored_key)? else {
        return Ok(Reply::Null);
    };

    let mut bytes = (stored_key.len() + value.value.len()) as u64;
    if let Some(tree) = Tree::from_value(stored_key, value) {
        bytes += tree.estimate_bytes(context, samples)?;
    }
    Ok(bytes.into())
}

fn parse_samples(mut words: Words<'_>) -> Result<usize> {
    let mut samples = SAMPLES_DEFAULT;
    while let Some(keyword) = words.keyword() {
        if keyword != "samples" {
            return Err(Error::SYNTAX);
        }
        samples = match integer(words.value()?)? {
            ..0 => return Err(Error::SYNTAX),
            0 => SAMPLES_MAX,
            count => SAMPLES_MAX.min(count as usize),
        };
    }
    Ok(samples)
}
