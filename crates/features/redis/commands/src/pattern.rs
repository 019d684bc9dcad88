//! Redis's glob patterns: `*`, `?`, `[a-z]`, `[^a]` and `\`. Libraries for paths treat slashes, and
//! malformed patterns, differently.

use std::convert::Infallible;

/// A match can be stopped after about this many steps.
const STEPS_BETWEEN_CHECKS: usize = 16 << 10;

/// Returns an upper bound on the steps of [`matches()`].
pub fn cost(pattern: &[u8], text: &[u8]) -> usize {
    // What follows the first star may be tried once for each byte of the text.
    let bytes_after_star = match pattern.iter().position(|byte| *byte == b'*') {
        Some(star) => pattern.len() - star - 1,
        None => 0,
    };
    pattern.len() + bytes_after_star * text.len()
}

/// Returns what every matching text begins with.
pub fn literal_prefix(pattern: &[u8]) -> &[u8] {
    let first_special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..first_special.unwrap_or(pattern.len())]
}

/// Whether the whole text matches.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let Ok(is_match) = try_matches(pattern, text, |_| Ok::<(), Infallible>(()));
    is_match
}

/// Where a match goes on after a mismatch, by letting a star take one more byte.
#[derive(Clone, Copy)]
struct Backtrack<'a> {
    /// What follows the star.
    pattern: &'a [u8],
    /// What follows the bytes that the star then has taken.
    text: &'a [u8],
}

/// Like [`matches()`], but reports its steps to `check` from time to time, and stops if that fails.
pub(crate) fn try_matches<'a, E>(
    mut pattern: &'a [u8],
    mut text: &'a [u8],
    check: impl Fn(usize) -> Result<(), E>,
) -> Result<bool, E> {
    let mut unreported_steps = 0;
    // Only the last star ever needs to take more, so there is no stack of these.
    let mut backtrack = None;

    while let [byte, rest_of_text @ ..] = text {
        // At first, a star takes nothing.
        if let [b'*', after_star @ ..] = pattern {
            if after_star.is_empty() {
                return Ok(true);
            }
            pattern = after_star;
            backtrack = Some(Backtrack {
                pattern,
                text: rest_of_text,
            });
            continue;
        }

        if let Some(rest_of_pattern) = match_byte(pattern, *byte) {
            pattern = rest_of_pattern;
            text = rest_of_text;
            continue;
        }

        let Some(resumed) = backtrack else {
            return Ok(false);
        };
        pattern = resumed.pattern;
        text = resumed.text;
        backtrack = text.get(1..).map(|text| Backtrack { pattern, text });

        unreported_steps += pattern.len();
        if unreported_steps >= STEPS_BETWEEN_CHECKS {
            check(unreported_steps)?;
            unreported_steps = 0;
        }
    }

    // The text has ended, and only stars can match nothing.
    Ok(pattern.iter().all(|byte| *byte == b'*'))
}

/// Returns the rest of the pattern, if its first element matches the byte.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', class @ ..] => match_class(class, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
    }
}

/// Like [`match_byte`], for what follows a `[`. A class without its `]` ends with the pattern.
fn match_class(class: &[u8], byte: u8) -> Option<&[u8]> {
    let is_negated = class.starts_with(b"^");
    let mut pattern = if is_negated { &class[1..] } else { class };

    let mut is_listed = false;
    let after_class = loop {
        match pattern {
            [] => break pattern,
            [b']', rest @ ..] => break rest,
            [b'\\', escaped, rest @ ..] => {
                is_listed |= *escaped == byte;
                pattern = rest;
            }
            [one, b'-', other, rest @ ..] => {
                let range = *one.min(other)..=*one.max(other);
                is_listed |= range.contains(&byte);
                pattern = rest;
            }
            [literal, rest @ ..] => {
                is_listed |= *literal == byte;
                pattern = rest;
            }
        }
    };

    (is_listed != is_negated).then_some(after_class)
}
