//! Writes values as SQL expressions that give exactly the same values, on one line, in old and new
//! versions of SQLite.

/// The encoding of a database's text.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Encoding {
    Utf8,
    Utf16 { big_endian: bool },
}

/// Old versions of SQLite read numbers inexactly if their exponents are extreme. Numbers beyond
/// this magnitude, or below its inverse, are therefore written as a product with `SCALE`, which is
/// a power of two and so changes no digit.
const MAGNITUDE_MAX: f64 = 1e250;
const SCALE: f64 = f64::from_bits((1023 + 600) << 52);

pub(super) fn real(value: f64) -> String {
    match value.abs() {
        f64::INFINITY => if value < 0.0 { "-9e999" } else { "9e999" }.to_owned(),
        0.0 => format!("{value:?}"),
        size if size > MAGNITUDE_MAX => format!("{}*{}", real(value / SCALE), real(SCALE)),
        size if size < 1.0 / MAGNITUDE_MAX => format!("{}/{}", real(value * SCALE), real(SCALE)),
        size if has_margin(size) => format!("{value:?}"),
        _ => format!("{value:.17e}"),
    }
}

/// Whether the shortest decimal form of a positive number still stands for it after the small
/// errors with which SQLite reads decimals.
fn has_margin(size: f64) -> bool {
    let shortest = format!("{size:e}");
    let Some((digits, exponent)) = shortest.split_once('e') else {
        return false;
    };
    let digits = format!("{:0<19}", digits.replace('.', ""));
    let (Ok(digits), Ok(exponent)) = (digits.parse::<u64>(), exponent.parse::<i32>()) else {
        return false;
    };
    let error = digits / 200_000_000_000_000_000;
    [digits - error, digits + error]
        .into_iter()
        .all(|near| format!("{near}e{}", exponent - 18).parse() == Ok(size))
}

pub(super) fn blob(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    format!(
        "X'{}'",
        digits
            .map(|digit| char::from(b"0123456789ABCDEF"[usize::from(digit)]))
            .collect::<String>()
    )
}

/// `stored` is the text in the database's encoding, in which it need not be valid.
pub(super) fn text(stored: &[u8], encoding: Encoding) -> String {
    // SQLite replaces the last two of these characters when it converts a statement's text to
    // UTF-16.
    let is_plain = |letter: char| {
        (!letter.is_control() || "\t\n\r".contains(letter))
            && !matches!(letter, '\u{feff}' | '\u{fffe}' | '\u{ffff}')
    };
    // Line breaks are escaped, since programs that read lines drop carriage returns.
    let breaks = [('\n', "\\n"), ('\r', "\\r")];
    let is_ambiguous = |text: &str| {
        text.contains(['\n', '\r']) && breaks.iter().any(|(_, escape)| text.contains(escape))
    };
    let Some(text) =
        decode(stored, encoding).filter(|text| text.chars().all(is_plain) && !is_ambiguous(text))
    else {
        return format!("CAST({} AS TEXT)", blob(stored));
    };
    let mut literal = format!("'{}'", text.replace('\'', "''"));
    for (letter, escape) in breaks
        .into_iter()
        .filter(|(letter, _)| text.contains(*letter))
    {
        literal = format!(
            "replace({},'{escape}',char({}))",
            literal.replace(letter, escape),
            u32::from(letter)
        );
    }
    literal
}

fn decode(stored: &[u8], encoding: Encoding) -> Option<String> {
    let Encoding::Utf16 { big_endian } = encoding else {
        return String::from_utf8(stored.to_vec()).ok();
    };
    let (units, []) = stored.as_chunks() else {
        return None;
    };
    let unit = if big_endian {
        u16::from_be_bytes
    } else {
        u16::from_le_bytes
    };
    char::decode_utf16(units.iter().copied().map(unit))
        .collect::<Result<_, _>>()
        .ok()
}
