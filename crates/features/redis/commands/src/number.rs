//! Writes and adds numbers as Redis does.

use crate::error::ensure;
use crate::{Error, Result};

/// INCRBYFLOAT keeps this many digits after the point.
const FRACTION_DIGITS: usize = 17;
/// A fixed-point number is an integer that counts in units of one over this.
const FIXED_POINT_SCALE: u128 = 10u128.pow(FRACTION_DIGITS as u32);

/// Formats a number like C's `%.17g`.
pub fn format_double(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() < 1e17 {
        return (number as i64).to_string();
    }

    // As in C, the exponent after rounding to 17 digits decides about the notation.
    let scientific = format!("{number:.16e}");
    let Some((mantissa, exponent)) = split_exponent(&scientific) else {
        // Only infinity and NaN have no exponent.
        return scientific.to_lowercase();
    };

    if (-4..17).contains(&exponent) {
        let fraction_digits = (16 - exponent) as usize;
        trim_fraction(&format!("{number:.fraction_digits$}")).to_owned()
    } else {
        format!("{}e{exponent:+03}", trim_fraction(mantissa))
    }
}

fn split_exponent(scientific: &str) -> Option<(&str, i32)> {
    let (mantissa, exponent) = scientific.split_once('e')?;
    Some((mantissa, exponent.parse().ok()?))
}

/// Formats a number without an exponent.
pub(crate) fn format_fixed(number: f64) -> String {
    trim_fraction(&format!("{number:.FRACTION_DIGITS$}")).to_owned()
}

/// Removes the zeros at the end of a fraction, and the point if nothing else follows it.
fn trim_fraction(digits: &str) -> &str {
    if !digits.contains('.') {
        return digits;
    }
    digits.trim_end_matches('0').trim_end_matches('.')
}

/// Adds two integers, with Redis's error if they overflow.
pub(crate) fn checked_sum(number: i64, delta: i64) -> Result<i64> {
    number
        .checked_add(delta)
        .ok_or_else(|| Error::new("increment or decrement would overflow"))
}

/// A number as it was written, and the double that is closest to it.
#[derive(Clone, Copy)]
pub(crate) struct Decimal<'a> {
    pub(crate) text: &'a [u8],
    pub(crate) value: f64,
}

impl Decimal<'_> {
    /// Returns `None` if the number is too large.
    fn to_fixed_point(self) -> Option<i128> {
        if let Ok(text) = str::from_utf8(self.text)
            && let Some(number) = parse_fixed_point(text)
        {
            return Some(number);
        }

        // The text may have an exponent, but Rust prints a double without one.
        parse_fixed_point(&self.value.to_string())
    }
}

/// Adds two numbers. Redis uses C's `long double`, so that 0.1 + 0.2 gives 0.3. Rust has none, so
/// this adds decimals wherever they fit.
pub(crate) fn decimal_sum(one: Decimal<'_>, other: Decimal<'_>) -> Result<String> {
    let approximate_sum = one.value + other.value;
    ensure(
        approximate_sum.is_finite(),
        "increment would produce NaN or Infinity",
    )?;

    match fixed_point_sum(one, other) {
        Some(sum) => Ok(format_fixed_point(sum)),
        None => Ok(approximate_sum.to_string()),
    }
}

fn fixed_point_sum(one: Decimal<'_>, other: Decimal<'_>) -> Option<i128> {
    one.to_fixed_point()?.checked_add(other.to_fixed_point()?)
}

/// Parses a number without an exponent. Its fraction is padded or cut to [`FRACTION_DIGITS`].
fn parse_fixed_point(text: &str) -> Option<i128> {
    if text.contains(['e', 'E']) {
        return None;
    }

    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = format!("{whole}{fraction:0<FRACTION_DIGITS$.FRACTION_DIGITS$}");
    digits.parse().ok()
}

fn format_fixed_point(number: i128) -> String {
    let sign = if number < 0 { "-" } else { "" };
    let whole = number.unsigned_abs() / FIXED_POINT_SCALE;
    let fraction = number.unsigned_abs() % FIXED_POINT_SCALE;
    trim_fraction(&format!("{sign}{whole}.{fraction:0FRACTION_DIGITS$}")).to_owned()
}
