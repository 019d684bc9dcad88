//! LIKE and GLOB with SQLite's results, in a form that can be stopped. Both take the length of the
//! text times that of the pattern.

/// Maximum length of a pattern, in bytes.
pub(crate) const PATTERN_BYTES_MAX: usize = 256;

const STEPS_BETWEEN_CHECKS: u32 = 4096;

/// What one part of a pattern matches.
enum Part {
    Anything,
    AnyCharacter,
    Character(u32),
    /// A character in one of the ranges or, if the set is inverted, in none.
    Set {
        ranges: Vec<(u32, u32)>,
        is_inverted: bool,
    },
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
    super::split_characters(text).map(|character| match *character {
        [first, ref more @ ..] if first >= 0xc0 => {
            let high = u32::from(first) & (0x7f >> first.leading_ones());
            let point = more
                .iter()
                .fold(high, |point, byte| point << 6 | u32::from(byte & 0x3f));
            if point < 0x80 || (0xd800..0xe000).contains(&point) {
                0xfffd
            } else {
                point
            }
        }
        _ => u32::from(character[0]),
    })
}

fn is(character: u32, ascii: u8) -> bool {
    character == u32::from(ascii)
}

fn lowercase(character: u32) -> u32 {
    u8::try_from(character).map_or(character, |byte| byte.to_ascii_lowercase().into())
}

impl Pattern {
    pub(super) fn like(pattern: &[u8], escape: Option<u32>) -> Pattern {
        let mut characters = code_points(until_nul(pattern));
        let parts = std::iter::from_fn(|| {
            Some(match characters.next()? {
                first if Some(first) == escape => characters
                    .next()
                    .map(|escaped| Part::Character(lowercase(escaped))),
                first if is(first, b'%') => Some(Part::Anything),
                first if is(first, b'_') => Some(Part::AnyCharacter),
                first => Some(Part::Character(lowercase(first))),
            })
        });
        Pattern {
            parts: parts.collect(),
            ignores_case: true,
        }
    }

    pub(super) fn glob(pattern: &[u8]) -> Pattern {
        let mut characters = code_points(until_nul(pattern)).peekable();
        let parts = std::iter::from_fn(|| {
            Some(match characters.next()? {
                first if is(first, b'*') => Some(Part::Anything),
                first if is(first, b'?') => Some(Part::AnyCharacter),
                first if is(first, b'[') => set(&mut characters),
                first => Some(Part::Character(first)),
            })
        });
        Pattern {
            parts: parts.collect(),
            ignores_case: false,
        }
    }

    /// Whether the text matches. Returns `None` once `must_stop` says so.
    pub(super) fn matches(&self, text: &[u8], must_stop: impl Fn() -> bool) -> Option<bool> {
        let Some(parts) = &self.parts else {
            return Some(false);
        };
        let fold = |character| {
            if self.ignores_case {
                lowercase(character)
            } else {
                character
            }
        };
        let text: Vec<u32> = code_points(until_nul(text)).map(fold).collect();
        // After a mismatch, the last `Anything` takes one more character. Earlier ones never need
        // to.
        let mut part = 0;
        let mut at = 0;
        let mut retry = None;
        let mut steps = 0u32;
        while let Some(character) = text.get(at) {
            steps = steps.wrapping_add(1);
            if steps.is_multiple_of(STEPS_BETWEEN_CHECKS) && must_stop() {
                return None;
            }
            let fits = match parts.get(part) {
                Some(Part::Anything) => {
                    part += 1;
                    retry = Some((part, at));
                    continue;
                }
                Some(Part::AnyCharacter) => true,
                Some(Part::Character(wanted)) => wanted == character,
                Some(Part::Set {
                    ranges,
                    is_inverted,
                }) => {
                    ranges
                        .iter()
                        .any(|(low, high)| (low..=high).contains(&character))
                        != *is_inverted
                }
                None => false,
            };
            (part, at) = match &mut retry {
                _ if fits => (part + 1, at + 1),
                Some((part, at)) => {
                    *at += 1;
                    (*part, *at)
                }
                None => return Some(false),
            };
        }
        Some(
            parts[part..]
                .iter()
                .all(|part| matches!(part, Part::Anything)),
        )
    }
}

/// Parses a set after its `[`. Returns `None` if it does not end.
fn set(characters: &mut std::iter::Peekable<impl Iterator<Item = u32>>) -> Option<Part> {
    let is_inverted = characters.next_if(|first| is(*first, b'^')).is_some();
    let mut ranges = Vec::from_iter(
        characters
            .next_if(|first| is(*first, b']'))
            .map(|bracket| (bracket, bracket)),
    );
    let mut previous = None;
    loop {
        let character = characters.next()?;
        match previous.take() {
            _ if is(character, b']') => {
                return Some(Part::Set {
                    ranges,
                    is_inverted,
                });
            }
            Some(low) if is(character, b'-') && !is(*characters.peek()?, b']') => {
                ranges.push((low, characters.next()?))
            }
            _ => {
                ranges.push((character, character));
                previous = Some(character);
            }
        }
    }
}
