//! Repairs JSON whose strings have half of a UTF-16 surrogate pair.
//!
//! JavaScript's `slice` can cut an emoji in two, and `JSON.stringify` then writes the half as an
//! escape, such as `\ud83d`. No UTF-8 stands for it. SQLite's drivers store U+FFFD instead.

use std::borrow::Cow;
use std::ops::RangeInclusive;

const HIGH_SURROGATES: RangeInclusive<u32> = 0xd800..=0xdbff;
const LOW_SURROGATES: RangeInclusive<u32> = 0xdc00..=0xdfff;

/// The escape of U+FFFD. It is as long as any other escape of a code unit.
const REPLACEMENT: &[u8] = br"\ufffd";
const ESCAPE_BYTES: usize = REPLACEMENT.len();

/// Returns the JSON with U+FFFD for each escaped surrogate that is no part of a pair. All other
/// bytes stay as and where they are, even if they are not valid JSON.
pub fn replace_lone_surrogates(json: &[u8]) -> Cow<'_, [u8]> {
    let mut repaired = Cow::Borrowed(json);
    let mut position = 0;
    while position < json.len() {
        if json[position] != b'\\' {
            position += 1;
            continue;
        }
        let Some(unit) = escaped_unit(&json[position..]) else {
            // The escaped character may be a backslash, which then begins no escape.
            position += 2;
            continue;
        };

        let end = position + ESCAPE_BYTES;
        let is_high = HIGH_SURROGATES.contains(&unit);
        let next_unit = escaped_unit(&json[end..]);
        if is_high && next_unit.is_some_and(|next| LOW_SURROGATES.contains(&next)) {
            position = end + ESCAPE_BYTES;
            continue;
        }

        if is_high || LOW_SURROGATES.contains(&unit) {
            repaired.to_mut()[position..end].copy_from_slice(REPLACEMENT);
        }
        position = end;
    }
    repaired
}

/// Returns the code unit of the `\uXXXX` with which the text begins, if it begins with one.
fn escaped_unit(text: &[u8]) -> Option<u32> {
    let digits = text.get(..ESCAPE_BYTES)?.strip_prefix(br"\u")?;
    let mut unit = 0;
    for digit in digits {
        unit = unit * 16 + char::from(*digit).to_digit(16)?;
    }
    Some(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries all short texts of these units, against the standard library's lossy conversion.
    #[test]
    fn halves_become_replacement_characters_and_all_else_stays() {
        let pieces: [(&str, &[u16]); 6] = [
            (r"\ud83d", &[0xd83d]),
            (r"\uDE00", &[0xde00]),
            (r"\u00e9", &[0xe9]),
            (r"\\", &[0x5c]),
            (r"\n", &[0x0a]),
            ("ud83d", &[0x75, 0x64, 0x38, 0x33, 0x64]),
        ];
        const LENGTH: u32 = 4;

        for combination in 0..pieces.len().pow(LENGTH) {
            let mut json = String::from('"');
            let mut units = Vec::new();
            for place in 0..LENGTH {
                let index = combination / pieces.len().pow(place) % pieces.len();
                let (text, text_units) = pieces[index];
                json.push_str(text);
                units.extend_from_slice(text_units);
            }
            json.push('"');

            let repaired = replace_lone_surrogates(json.as_bytes());
            let parsed: String = serde_json::from_slice(&repaired).unwrap();
            assert_eq!(parsed, String::from_utf16_lossy(&units), "{json}");
        }
    }

    #[test]
    fn an_escape_that_is_cut_off_is_left_to_the_parser() {
        for json in [r"\", r"\u", r"\ud83", r"\ud8zz"] {
            assert_eq!(&*replace_lone_surrogates(json.as_bytes()), json.as_bytes());
        }
    }
}
