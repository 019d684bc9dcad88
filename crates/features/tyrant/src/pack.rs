//! `_pack` and `_unpack`: convert arrays of numbers to bytes and back.
//!
//! | format | bytes |
//! | --- | --- |
//! | `c` `C` | an 8-bit integer, signed or unsigned |
//! | `s` `S`, `i` `I`, `l` `L` | an integer of 16, 32 or 64 bits, little-endian |
//! | `f`, `d` | a single or a double, little-endian |
//! | `n`, `N`, `M` | an unsigned integer of 16, 32 or 64 bits, in network byte order |
//! | `w` | an unsigned integer of up to 64 bits in BER: seven bits per byte, the highest first, with the top bit set in all bytes but the last |
//!
//! A format may be followed by a count, or by `*` for all remaining values. As in Tokyo Tyrant, if
//! values or bytes run out, the result contains everything converted so far. For an unknown format,
//! `_pack` skips a number, and `_unpack` returns no number. Numbers are doubles, so integers beyond
//! 2^53 are rounded.

use bytes::{Buf as _, Bytes};
use cirrus_lua::extension::{
    Access, Answer, MANY, Operation, Raised, check_budget, expect_text, list, one, string,
};
use mlua::{Lua, Table, Value};

use super::arguments::flatten;
use super::element_number;
use super::output::Output;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation::global("_pack", 1..=MANY, pack),
    Operation::global("_unpack", 2..=2, unpack),
];

/// Number of values that are processed between two checks of the clock.
const CHECK_VALUES: usize = 4096;

/// The letters of all formats.
const LETTERS: &[u8] = b"cCsSiIlLfFdDnNMwW";

/// The bit that is set in all bytes of a BER number but the last. The other seven are its digits.
const BER_CONTINUES: u8 = 0x80;

/// A letter of a format, with the number of values that it applies to.
struct Field {
    letter: u8,
    count: usize,
}

/// `_pack(format, …)`: returns a string made from the given numbers, including those in arrays.
/// Anything else counts as 0.
fn pack(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let format = expect_text(lua, "format", &arguments[0])?;
    let numbers = flatten(access, &arguments[1..], |value| {
        element_number(access.budget, value).map(Some)
    })?;

    let mut output = Output::new(access);
    let mut remaining = numbers.into_iter();
    for Field { letter, count } in fields(&format) {
        check_budget(access.budget)?;
        for number in remaining.by_ref().take(count) {
            put_number(&mut output, letter, number)?;
        }
        if remaining.as_slice().is_empty() {
            break;
        }
    }
    one(string(lua, output.bytes())?)
}

/// Appends a number in the format `letter`, or nothing if that format is unknown.
fn put_number(output: &mut Output<'_>, letter: u8, number: f64) -> Result<(), Raised> {
    let bits = wrapped(number);
    match letter {
        b'c' | b'C' => output.push(bits as u8),
        b's' | b'S' => output.extend(&(bits as u16).to_le_bytes()),
        b'i' | b'I' => output.extend(&(bits as u32).to_le_bytes()),
        b'l' | b'L' => output.extend(&bits.to_le_bytes()),
        b'f' | b'F' => output.extend(&(number as f32).to_le_bytes()),
        b'd' | b'D' => output.extend(&number.to_le_bytes()),
        b'n' => output.extend(&(bits as u16).to_be_bytes()),
        b'N' => output.extend(&(bits as u32).to_be_bytes()),
        b'M' => output.extend(&bits.to_be_bytes()),
        b'w' | b'W' => put_ber(output, bits),
        _ => Ok(()),
    }
}

/// Appends a number in BER: in groups of seven bits, the highest first.
fn put_ber(output: &mut Output<'_>, number: u64) -> Result<(), Raised> {
    // Even 0 takes one byte.
    let highest_bit = number.checked_ilog2().unwrap_or(0);
    for group in (0..=highest_bit / 7).rev() {
        let digit = (number >> (7 * group)) as u8 & !BER_CONTINUES;
        let mark = if group > 0 { BER_CONTINUES } else { 0 };
        output.push(digit | mark)?;
    }
    Ok(())
}

/// Converts a number to 64 bits. Negative numbers are in two's complement; numbers that are too
/// large become the largest possible one.
fn wrapped(number: f64) -> u64 {
    if number < 0.0 {
        number as i64 as u64
    } else {
        number as u64
    }
}

/// `_unpack(format, bytes)`: returns an array of numbers. For nil, which `_get` returns if there is
/// no value, the array is empty.
fn unpack(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let format = expect_text(lua, "format", &arguments[0])?;
    let bytes = match &arguments[1] {
        Value::Nil => Bytes::new(),
        bytes => expect_text(lua, "bytes", bytes)?,
    };

    let numbers = list(lua)?;
    push_unpacked(access, &format, &bytes, &numbers)?;
    one(Value::Table(numbers))
}

/// Appends the numbers in `unread` to `numbers`, until the format or the bytes run out. Unknown
/// letters are skipped.
fn push_unpacked(
    access: &Access<'_, '_>,
    format: &[u8],
    mut unread: &[u8],
    numbers: &Table,
) -> Result<(), Raised> {
    for Field { letter, count } in fields(format) {
        check_budget(access.budget)?;
        if !LETTERS.contains(&letter) {
            continue;
        }

        for index in 0..count {
            if index % CHECK_VALUES == 0 {
                check_budget(access.budget)?;
            }
            let Some(number) = take_number(letter, &mut unread) else {
                return Ok(());
            };
            numbers.raw_push(number)?;
        }
    }
    Ok(())
}

/// Reads a number in the format `letter`. Returns `None` if there are too few bytes.
fn take_number(letter: u8, unread: &mut &[u8]) -> Option<f64> {
    Some(match letter {
        b'c' => f64::from(unread.try_get_i8().ok()?),
        b'C' => f64::from(unread.try_get_u8().ok()?),
        b's' => f64::from(unread.try_get_i16_le().ok()?),
        b'S' => f64::from(unread.try_get_u16_le().ok()?),
        b'i' => f64::from(unread.try_get_i32_le().ok()?),
        b'I' => f64::from(unread.try_get_u32_le().ok()?),
        b'l' => unread.try_get_i64_le().ok()? as f64,
        b'L' => unread.try_get_u64_le().ok()? as f64,
        b'f' | b'F' => f64::from(unread.try_get_f32_le().ok()?),
        b'd' | b'D' => unread.try_get_f64_le().ok()?,
        b'n' => f64::from(unread.try_get_u16().ok()?),
        b'N' => f64::from(unread.try_get_u32().ok()?),
        b'M' => unread.try_get_u64().ok()? as f64,
        b'w' | b'W' => take_ber(unread)? as f64,
        _ => return None,
    })
}

/// Reads a number in BER. If the bytes end within the number, returns the part that is there.
fn take_ber(unread: &mut &[u8]) -> Option<u64> {
    let mut number: u64 = 0;
    loop {
        let byte = unread.try_get_u8().ok()?;
        number = number << 7 | u64::from(byte & !BER_CONTINUES);

        let is_last = byte & BER_CONTINUES == 0;
        if is_last || unread.is_empty() {
            return Some(number);
        }
    }
}

/// Returns the letters of a format, each with its count.
fn fields(mut format: &[u8]) -> impl Iterator<Item = Field> {
    std::iter::from_fn(move || {
        let &letter = format.split_off_first()?;
        let count = take_count(&mut format);
        Some(Field { letter, count })
    })
}

/// Reads the count after a letter: digits, `*` for no limit, or nothing for 1.
fn take_count(format: &mut &[u8]) -> usize {
    if let Some(tail) = format.strip_prefix(b"*") {
        *format = tail;
        return usize::MAX;
    }

    let length = format
        .iter()
        .take_while(|byte| byte.is_ascii_digit())
        .count();
    if length == 0 {
        return 1;
    }
    let (digits, tail) = format.split_at(length);
    *format = tail;

    // Digits only fail to parse if their number is too large.
    String::from_utf8_lossy(digits)
        .parse()
        .unwrap_or(usize::MAX)
}
