//! Writes numbers as Redis does.

/// INCRBYFLOAT keeps this many digits after the point.
const FRACTION_DIGITS: usize = 17;

/// Formats a number like C's `%.17g`.
pub fn format_double(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() < 1e17 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:.16e}");
    match scientific
        .split_once('e')
        .and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?)))
    {
        None => scientific.to_lowercase(),
        Some((_, exponent @ -4..17)) => trimmed(&format!("{number:.*}", (16 - exponent) as usize)),
        Some((digits, exponent)) => format!("{}e{exponent:+03}", trimmed(digits)),
    }
}

/// Formats a number without an exponent.
pub(crate) fn format_fixed(number: f64) -> String {
    trimmed(&format!("{number:.FRACTION_DIGITS$}"))
}

fn trimmed(digits: &str) -> String {
    if digits.contains('.') {
        digits.trim_end_matches('0').trim_end_matches('.')
    } else {
        digits
    }
    .to_owned()
}

/// Adds two numbers, each given as text and as its value. Redis uses C's `long double`, so that
/// 0.1 + 0.2 gives 0.3. Rust has none, so this adds decimals wherever they fit.
pub(crate) fn decimal_sum(terms: [(&[u8], f64); 2]) -> crate::Result<String> {
    let approximate = terms[0].1 + terms[1].1;
    crate::error::ensure(
        approximate.is_finite(),
        "increment would produce NaN or Infinity",
    )?;
    let scaled = |text: &str| {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        format!("{whole}{fraction:0<FRACTION_DIGITS$.FRACTION_DIGITS$}")
            .parse::<i128>()
            .ok()
            .filter(|_| !text.contains(['e', 'E']))
    };
    let [one, other] = terms.map(|(text, value)| {
        str::from_utf8(text)
            .ok()
            .and_then(scaled)
            .or_else(|| scaled(&value.to_string()))
    });
    let Some(sum) = one
        .zip(other)
        .and_then(|(one, other)| one.checked_add(other))
    else {
        return Ok(approximate.to_string());
    };
    let sign = if sum < 0 { "-" } else { "" };
    let size = sum.unsigned_abs();
    let unit = 10u128.pow(FRACTION_DIGITS as u32);
    Ok(trimmed(&format!(
        "{sign}{}.{:0FRACTION_DIGITS$}",
        size / unit,
        size % unit
    )))
}
