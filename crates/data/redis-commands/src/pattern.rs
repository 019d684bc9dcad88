//! Redis's glob patterns: `*`, `?`, `[a-z]`, `[^a]` and `\`. Libraries for paths treat slashes, and
//! malformed patterns, differently.

use std::convert::Infallible;

/// A match can be stopped after about this many steps.
const STEPS_BETWEEN_CHECKS: usize = 16 << 10;

/// Returns an upper bound on the steps of [`matches()`].
pub fn cost(pattern: &[u8], text: &[u8]) -> usize {
    let after_star = pattern
        .iter()
        .position(|byte| *byte == b'*')
        .map_or(0, |star| pattern.len() - star - 1);
    pattern.len() + after_star * text.len()
}

/// Returns what every matching text begins with.
pub fn literal_prefix(pattern: &[u8]) -> &[u8] {
    &pattern[..pattern
        .iter()
        .position(|byte| b"*?[\\".contains(byte))
        .unwrap_or(pattern.len())]
}

/// Whether the whole text matches.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let Ok(is_match) = try_matches(pattern, text, |_| Ok::<(), Infallible>(()));
    is_match
}

/// Like [`matches()`], but reports its steps to `check` from time to time, and stops if that fails.
pub(crate) fn try_matches<E>(
    mut pattern: &[u8],
    mut text: &[u8],
    check: impl Fn(usize) -> Result<(), E>,
) -> Result<bool, E> {
    let mut steps = 0;
    // Only the last star ever needs to take more.
    let mut after_star: Option<(&[u8], &[u8])> = None;
    while let [byte, rest @ ..] = text {
        if let [b'*', more @ ..] = pattern {
            if more.is_empty() {
                return Ok(true);
            }
            after_star = Some((more, rest));
            pattern = more;
        } else if let Some(more) = take(pattern, *byte) {
            pattern = more;
            text = rest;
        } else {
            let Some(resumed) = after_star else {
                return Ok(false);
            };
            (pattern, text) = resumed;
            after_star = text.get(1..).map(|rest| (pattern, rest));

            steps += pattern.len();
            if steps >= STEPS_BETWEEN_CHECKS {
                check(steps)?;
                steps = 0;
            }
        }
    }
    Ok(pattern.iter().all(|byte| *byte == b'*'))
}

/// Returns the rest of the pattern, if its first element matches the byte.
fn take(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (mut set, is_negated) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', set @ ..] => (set, true),
        [b'[', set @ ..] => (set, false),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            return (*literal == byte).then_some(rest);
        }
    };
    let mut is_member = false;
    loop {
        let (from, to, rest) = match set {
            [b']', rest @ ..] | rest @ [] => return (is_member != is_negated).then_some(rest),
            [b'\\', one, rest @ ..] => (one, one, rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [one, rest @ ..] => (one, one, rest),
        };
        is_member |= (from.min(to)..=from.max(to)).contains(&&byte);
        set = rest;
    }
}
