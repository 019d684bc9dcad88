//! Writes values as SQL expressions that give exactly the same values, on one line, in old and new
//! versions of SQLite.

/// The encoding of a database's text.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Encoding {
    Utf8,
    Utf16Be,
    Utf16Le,
}

/// Old versions of SQLite read numbers inexactly if their exponents are extreme. Numbers beyond
/// this magnitude, or below its inverse, are therefore written as a product with `SCALE`, which is
/// a power of two and so changes no digit.
const MAGNITUDE_MAX: f64 = 1e250;
/// 2 to the power of 600.
const SCALE: f64 = f64::from_bits((1023 + 600) << 52);

/// The characters that end a line, with the escapes that stand for them in a literal.
const LINE_BREAKS: [(char, &str); 2] = [('\n', "\\n"), ('\r', "\\r")];

/// Returns an SQL expression that SQLite evaluates to exactly this floating-point number.
pub(super) fn real(value: f64) -> String {
    // SQL has no word for infinity, but SQLite reads a number that overflows as such.
    if value.is_infinite() {
        let overflowing = if value < 0.0 { "-9e999" } else { "9e999" };
        return overflowing.to_owned();
    }

    let magnitude = value.abs();
    if magnitude == 0.0 {
        format!("{value:?}")
    } else if magnitude > MAGNITUDE_MAX {
        format!("{}*{}", real(value / SCALE), real(SCALE))
    } else if magnitude < 1.0 / MAGNITUDE_MAX {
        format!("{}/{}", real(value * SCALE), real(SCALE))
    } else if has_margin(magnitude) {
        format!("{value:?}")
    } else {
        format!("{value:.17e}")
    }
}

/// Whether the shortest decimal form of a positive number still stands for it after the small
/// errors with which SQLite reads decimals.
fn has_margin(magnitude: f64) -> bool {
    /// A number that SQLite reads is taken to be off by at most one part in this many.
    const PRECISION: u64 = 200_000_000_000_000_000;

    let shortest = format!("{magnitude:e}");
    let Some((mantissa, exponent)) = shortest.split_once('e') else {
        return false;
    };

    // The mantissa becomes an integer of 19 digits, which moves its decimal point by 18 places.
    let digits = format!("{:0<19}", mantissa.replace('.', ""));
    let (Ok(integer), Ok(exponent)) = (digits.parse::<u64>(), exponent.parse::<i32>()) else {
        return false;
    };
    let reads_back = |integer: u64| format!("{integer}e{}", exponent - 18).parse() == Ok(magnitude);

    let error = integer / PRECISION;
    reads_back(integer - error) && reads_back(integer + error)
}

pub(super) fn blob(bytes: &[u8]) -> String {
    const HEX_DIGITS: &[u8; 16] = b"0123456789ABCDEF";

    let mut literal = "X'".to_owned();
    for &byte in bytes {
        literal.push(char::from(HEX_DIGITS[usize::from(byte >> 4)]));
        literal.push(char::from(HEX_DIGITS[usize::from(byte & 0x0f)]));
    }
    literal.push('\'');
    literal
}

/// Writes text as a string if that is exact, and otherwise as a cast of its bytes. `stored` is the
/// text in the database's encoding, in which it need not be valid.
pub(super) fn text(stored: &[u8], encoding: Encoding) -> String {
    match decode(stored, encoding) {
        Some(text) if text.chars().all(is_plain) && !has_ambiguous_breaks(&text) => {
            string_on_one_line(&text)
        }
        _ => format!("CAST({} AS TEXT)", blob(stored)),
    }
}

/// Whether a character may be in a string.
fn is_plain(character: char) -> bool {
    match character {
        '\t' | '\n' | '\r' => true,
        // SQLite replaces the last two of these characters when it converts a statement's text to
        // UTF-16.
        '\u{feff}' | '\u{fffe}' | '\u{ffff}' => false,
        _ => !character.is_control(),
    }
}

/// Whether the text has both line breaks, and what looks like their escapes.
fn has_ambiguous_breaks(text: &str) -> bool {
    text.contains(['\n', '\r']) && LINE_BREAKS.iter().any(|(_, escape)| text.contains(escape))
}

/// Quotes text. Line breaks are escaped, since programs that read lines drop carriage returns, and
/// a call of `replace` restores them.
fn string_on_one_line(text: &str) -> String {
    let mut literal = format!("'{}'", text.replace('\'', "''"));
    for (line_break, escape) in LINE_BREAKS {
        if text.contains(line_break) {
            let escaped = literal.replace(line_break, escape);
            let code_point = u32::from(line_break);
            literal = format!("replace({escaped},'{escape}',char({code_point}))");
        }
    }
    literal
}

/// Returns `None` if the text is not valid in its encoding.
fn decode(stored: &[u8], encoding: Encoding) -> Option<String> {
    match encoding {
        Encoding::Utf8 => String::from_utf8(stored.to_vec()).ok(),
        Encoding::Utf16Be => String::from_utf16be(stored).ok(),
        Encoding::Utf16Le => String::from_utf16le(stored).ok(),
    }
}
