//! LIKE and GLOB with SQLite's results, in a form that can be stopped. Both take the length of the
//! text times that of the pattern.

use std::iter::Peekable;
use std::ops::{Range, RangeInclusive};

/// Maximum length of a pattern, in bytes.
pub(crate) const PATTERN_BYTES_MAX: usize = 256;

const STEPS_BETWEEN_CHECKS: u32 = 4096;

/// The code points that UTF-16 uses in pairs, and that are no characters.
const SURROGATES: Range<u32> = 0xd800..0xe000;

/// What one part of a pattern matches.
enum Part {
    Anything,
    AnyCharacter,
    Character(u32),
    /// A character in one of the ranges or, if the set is inverted, in none.
    Set {
        ranges: Vec<RangeInclusive<u32>>,
        is_inverted: bool,
    },
}

impl Part {
    /// Whether the part can match this character.
    fn accepts(&self, character: u32) -> bool {
        match self {
            Part::Anything | Part::AnyCharacter => true,
            Part::Character(wanted) => *wanted == character,
            Part::Set {
                ranges,
                is_inverted,
            } => {
                let is_in_range = ranges.iter().any(|range| range.contains(&character));
                is_in_range != *is_inverted
            }
        }
    }
}

/// How far a match has come: the indexes of the next part, and of the next character.
#[derive(Clone, Copy, Default)]
struct Progress {
    part: usize,
    character: usize,
}

/// A parsed pattern.
pub(super) struct Pattern {
    /// `None` if the pattern is incomplete, and so matches nothing.
    parts: Option<Vec<Part>>,
    ignores_case: bool,
}

/// Returns the text before its first NUL, which ends it for most of SQLite's functions.
pub(super) fn until_nul(text: &[u8]) -> &[u8] {
    &text[..memchr::memchr(0, text).unwrap_or(text.len())]
}

/// Decodes text as SQLite does, even if it is not valid UTF-8.
pub(super) fn code_points(text: &[u8]) -> impl Iterator<Item = u32> {
    super::split_characters(text).map(code_point)
}

/// Decodes the bytes of one character.
fn code_point(character: &[u8]) -> u32 {
    let first = character[0];
    let is_lead_byte = first >= 0xc0;
    if !is_lead_byte {
        return u32::from(first);
    }

    // The lead byte contributes the bits after its leading ones, and each further byte six bits.
    let mut point = u32::from(first) & (0x7f >> first.leading_ones());
    for byte in &character[1..] {
        point = point << 6 | u32::from(byte & 0x3f);
    }

    let is_overlong_ascii = point < 0x80;
    if is_overlong_ascii || SURROGATES.contains(&point) {
        return u32::from(char::REPLACEMENT_CHARACTER);
    }
    point
}

fn is(character: u32, ascii: u8) -> bool {
    character == u32::from(ascii)
}

/// Converts ASCII letters to lower case. LIKE ignores the case of no others.
fn lowercase(character: u32) -> u32 {
    u8::try_from(character).map_or(character, |byte| byte.to_ascii_lowercase().into())
}

impl Pattern {
    pub(super) fn like(pattern: &[u8], escape: Option<u32>) -> Pattern {
        Pattern {
            parts: parse_like(pattern, escape),
            ignores_case: true,
        }
    }

    pub(super) fn glob(pattern: &[u8]) -> Pattern {
        Pattern {
            parts: parse_glob(pattern),
            ignores_case: false,
        }
    }

    /// Whether the text matches. Returns `None` once `must_stop` says so.
    pub(super) fn matches(&self, text: &[u8], must_stop: impl Fn() -> bool) -> Option<bool> {
        let Some(parts) = &self.parts else {
            return Some(false);
        };
        let text = self.comparable_characters(text);

        let mut next = Progress::default();
        // Where the match went on after the last `Anything`.
        let mut after_wildcard: Option<Progress> = None;
        let mut steps = 0u32;
        while let Some(&character) = text.get(next.character) {
            steps = steps.wrapping_add(1);
            if steps.is_multiple_of(STEPS_BETWEEN_CHECKS) && must_stop() {
                return None;
            }

            match parts.get(next.part) {
                Some(Part::Anything) => {
                    next.part += 1;
                    after_wildcard = Some(next);
                }
                Some(part) if part.accepts(character) => {
                    next.part += 1;
                    next.character += 1;
                }
                // After a mismatch, the last `Anything` takes one more character. Earlier ones
                // never need to.
                _ => {
                    let Some(retry) = &mut after_wildcard else {
                        return Some(false);
                    };
                    retry.character += 1;
                    next = *retry;
                }
            }
        }

        // The text has ended, so only parts that can be empty may remain.
        let mut remaining_parts = parts[next.part..].iter();
        Some(remaining_parts.all(|part| matches!(part, Part::Anything)))
    }

    /// Decodes a text, in lower case if the pattern ignores case.
    fn comparable_characters(&self, text: &[u8]) -> Vec<u32> {
        let characters = code_points(until_nul(text));
        if self.ignores_case {
            characters.map(lowercase).collect()
        } else {
            characters.collect()
        }
    }
}

/// Parses a pattern of LIKE. Returns `None` if it ends with its escape character.
fn parse_like(pattern: &[u8], escape: Option<u32>) -> Option<Vec<Part>> {
    let mut characters = code_points(until_nul(pattern));
    let mut parts = Vec::new();
    while let Some(character) = characters.next() {
        let part = if Some(character) == escape {
            let escaped = characters.next()?;
            Part::Character(lowercase(escaped))
        } else if is(character, b'%') {
            Part::Anything
        } else if is(character, b'_') {
            Part::AnyCharacter
        } else {
            Part::Character(lowercase(character))
        };
        parts.push(part);
    }
    Some(parts)
}

/// Parses a pattern of GLOB. Returns `None` if it has a set that does not end.
fn parse_glob(pattern: &[u8]) -> Option<Vec<Part>> {
    let mut characters = code_points(until_nul(pattern)).peekable();
    let mut parts = Vec::new();
    while let Some(character) = characters.next() {
        let part = if is(character, b'*') {
            Part::Anything
        } else if is(character, b'?') {
            Part::AnyCharacter
        } else if is(character, b'[') {
            parse_set(&mut characters)?
        } else {
            Part::Character(character)
        };
        parts.push(part);
    }
    Some(parts)
}

/// Parses a set after its `[`. Returns `None` if it does not end.
fn parse_set(characters: &mut Peekable<impl Iterator<Item = u32>>) -> Option<Part> {
    let is_inverted = characters.next_if(|first| is(*first, b'^')).is_some();

    // At the beginning, `]` stands for itself.
    let mut ranges = Vec::new();
    if let Some(bracket) = characters.next_if(|first| is(*first, b']')) {
        ranges.push(bracket..=bracket);
    }

    // The last single character, with which a range may begin.
    let mut previous: Option<u32> = None;
    loop {
        let character = characters.next()?;
        if is(character, b']') {
            return Some(Part::Set {
                ranges,
                is_inverted,
            });
        }

        // A `-` only makes a range between two characters. Elsewhere, it stands for itself.
        if is(character, b'-')
            && let Some(low) = previous
            && let Some(high) = characters.next_if(|next| !is(*next, b']'))
        {
            ranges.push(low..=high);
            previous = None;
        } else {
            ranges.push(character..=character);
            previous = Some(character);
        }
    }
}
