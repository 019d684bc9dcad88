//! Strings as arrays of bits. Bit 0 is the highest one of the first byte.

use std::ops::Range;

use bytes::Bytes;
use cirrus_kv::Value;

use super::string::{clamped, padded, update};
use crate::arguments::{Words, integer, lower, one_of, parse_integer};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result, fail};

fn bit(bytes: &[u8], at: usize) -> bool {
    bytes
        .get(at / 8)
        .is_some_and(|byte| byte & (0x80 >> (at % 8)) != 0)
}

fn set_bit(bytes: &mut [u8], at: usize, is_set: bool) {
    bytes[at / 8] = bytes[at / 8] & !(0x80 >> (at % 8)) | u8::from(is_set) << (7 - at % 8);
}

fn offset(text: &[u8], factor: usize) -> Result<usize> {
    let offset = parse_integer(text)
        .and_then(|number| u32::try_from(number.checked_mul(factor as i64)?).ok());
    Ok(offset.ok_or_else(|| Error::new("bit offset is not an integer or out of range"))? as usize)
}

pub(crate) fn getbit(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let at = offset(&arguments[2], 1)?;
    Ok(bit(&context.get_bytes(&arguments[1])?, at).into())
}

pub(crate) fn setbit(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let at = offset(&arguments[2], 1)?;
    let is_set = one_of(&arguments[3], &[("0", false), ("1", true)])
        .or_else(|_| fail("bit is not an integer or out of range"))?;
    let old = context.get_string(&arguments[1])?;
    let mut bytes = padded(context, old.as_ref(), at / 8 + 1)?;
    let was_set = bit(&bytes, at);
    set_bit(&mut bytes, at, is_set);
    store_if_changed(context, &arguments[1], old, bytes).map(|()| was_set.into())
}

fn store_if_changed(
    context: &mut Context<'_, '_>,
    key: &[u8],
    old: Option<Value>,
    bytes: Vec<u8>,
) -> Result<()> {
    if old.as_ref().is_some_and(|old| old.value == bytes) {
        Ok(())
    } else {
        update(context, key, old, bytes)
    }
}

fn unit_bits(unit: Option<&Bytes>) -> Result<usize> {
    unit.map_or(Ok(8), |unit| one_of(unit, &[("byte", 8), ("bit", 1)]))
}

fn bit_range(bytes: &[u8], first: i64, last: i64, unit_bits: usize) -> Range<usize> {
    let units = clamped(first, last, bytes.len() * 8 / unit_bits);
    units.start * unit_bits..units.end * unit_bits
}

/// Returns the index of each byte that has some of these bits, with a mask for them.
fn masks(bits: Range<usize>) -> impl Iterator<Item = (usize, u8)> {
    (bits.start / 8..bits.end.div_ceil(8)).map(move |at| {
        (
            at,
            0xff >> bits.start.saturating_sub(at * 8)
                & 0xff << (at * 8 + 8).saturating_sub(bits.end),
        )
    })
}

pub(crate) fn bitcount(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let Some(Value { value: bytes, .. }) = context.get_string(&arguments[1])? else {
        return Ok(Reply::Integer(0));
    };
    let (first, last) = match arguments.len() {
        2 => (0, -1),
        4 | 5 => (integer(&arguments[2])?, integer(&arguments[3])?),
        _ => return Err(Error::SYNTAX),
    };
    let bits = if last < first && first < 0 {
        0..0
    } else {
        bit_range(&bytes, first, last, unit_bits(arguments.get(4))?)
    };
    context.spend(bits.len())?;
    Ok(masks(bits)
        .map(|(at, mask)| u64::from((bytes[at] & mask).count_ones()))
        .sum::<u64>()
        .into())
}

pub(crate) fn bitpos(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let wanted = integer(&arguments[2])?;
    ensure(matches!(wanted, 0 | 1), "The bit argument must be 1 or 0.")?;
    let Some(Value { value: bytes, .. }) = context.get_string(&arguments[1])? else {
        return Ok((-wanted).into());
    };
    ensure(arguments.len() <= 6, "syntax error")?;
    let index = |at: usize, default| arguments.get(at).map_or(Ok(default), |text| integer(text));
    let first = index(3, 0)?;
    let unit = unit_bits(arguments.get(5))?;
    let last = index(4, -1)?;
    let bits = bit_range(&bytes, first, last, unit);
    context.spend(bits.len())?;
    let mut hits = masks(bits.clone())
        .map(|(at, mask)| (at, mask & if wanted == 1 { bytes[at] } else { !bytes[at] }));
    Ok(match hits.find(|(_, hit)| *hit != 0) {
        Some((at, hit)) => (at * 8 + hit.leading_zeros() as usize).into(),
        // Without an end, zeros follow the string.
        None if wanted == 0 && arguments.len() < 5 && !bits.is_empty() => bits.end.into(),
        None => Reply::Integer(-1),
    })
}

pub(crate) fn bitop(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let (start, combine): (u8, fn(u8, u8) -> u8) = match &*lower(&arguments[1]) {
        "and" => (0xff, |one, other| one & other),
        "or" => (0, |one, other| one | other),
        "xor" => (0, |one, other| one ^ other),
        "not" if arguments.len() == 4 => (0, |_, byte| !byte),
        "not" => return fail("BITOP NOT must be called with a single source key."),
        _ => return Err(Error::SYNTAX),
    };
    let sources = arguments[3..]
        .iter()
        .map(|key| context.get_bytes(key))
        .collect::<Result<Vec<_>>>()?;
    let length = sources.iter().map(Bytes::len).max().unwrap_or(0);
    context.spend(4 * length * sources.len())?;
    let value = (0..length)
        .map(|at| {
            sources
                .iter()
                .map(|source| source.get(at).copied().unwrap_or(0))
                .fold(start, combine)
        })
        .collect();
    context
        .write_stored(
            context.stored_key(&arguments[2]),
            (length > 0).then_some(Value {
                value,
                ..Value::default()
            }),
        )
        .map(|()| length.into())
}

/// One operation of BITFIELD.
struct Field {
    bits: Range<usize>,
    is_signed: bool,
    /// The operand, and whether it is added. `None` for GET.
    change: Option<(i64, bool)>,
    overflow: String,
}

impl Field {
    fn parse(operation: &str, words: &[Bytes], overflow: &str) -> Result<Field> {
        let (is_signed, width) = match words[0]
            .split_first()
            .map(|(sign, width)| (sign, parse_integer(width)))
        {
            Some((b'i', Some(width @ 1..=64))) => (true, width as usize),
            Some((b'u', Some(width @ 1..=63))) => (false, width as usize),
            _ => {
                return fail(
                    "Invalid bitfield type. Use something like i16 u8. Note that u64 is not \
                     supported but i64 is.",
                );
            }
        };
        let start = words[1]
            .strip_prefix(b"#")
            .map_or_else(|| offset(&words[1], 1), |index| offset(index, width))?;
        let change = words
            .get(2)
            .map(|operand| integer(operand))
            .transpose()?
            .map(|operand| (operand, operation == "incrby"));
        Ok(Field {
            bits: start..start + width,
            is_signed,
            change,
            overflow: overflow.to_owned(),
        })
    }

    fn apply(&self, bytes: &mut [u8]) -> Option<i64> {
        let size = 1i128 << self.bits.len();
        let least = if self.is_signed { -size / 2 } else { 0 };
        let wrapped = |number: i128| (number - least).rem_euclid(size) + least;
        let old = wrapped(
            self.bits
                .clone()
                .fold(0, |number, at| number << 1 | i128::from(bit(bytes, at))),
        );
        let Some((operand, is_added)) = self.change else {
            return Some(old as i64);
        };
        let exact = match (is_added, self.is_signed) {
            (true, _) => old + i128::from(operand),
            (false, true) => operand.into(),
            (false, false) => (operand as u64).into(),
        };
        let new = match &*self.overflow {
            "sat" => exact.clamp(least, least + size - 1),
            "fail" if wrapped(exact) != exact => return None,
            _ => wrapped(exact),
        };
        self.bits
            .clone()
            .rev()
            .enumerate()
            .for_each(|(power, at)| set_bit(bytes, at, new >> power & 1 == 1));
        Some(if is_added { new } else { old } as i64)
    }
}

pub(crate) fn bitfield(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    run_bitfield(context, arguments, true)
}

pub(crate) fn bitfield_ro(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    run_bitfield(context, arguments, false)
}

fn run_bitfield(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    may_write: bool,
) -> Result<Reply> {
    let mut words = Words(&arguments[2..]);
    let mut fields = Vec::new();
    let mut overflow = "wrap".to_owned();
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "get" => fields.push(Field::parse(&keyword, words.values(2)?, &overflow)?),
            "set" | "incrby" => fields.push(Field::parse(&keyword, words.values(3)?, &overflow)?),
            "overflow" => overflow = lower(words.value()?),
            _ => return Err(Error::SYNTAX),
        }
        ensure(
            matches!(&*overflow, "wrap" | "sat" | "fail"),
            "Invalid OVERFLOW type specified",
        )?;
    }
    let written_bytes = fields
        .iter()
        .filter(|field| field.change.is_some())
        .map(|field| field.bits.end.div_ceil(8))
        .max();
    ensure(
        may_write || written_bytes.is_none(),
        "BITFIELD_RO only supports the GET subcommand",
    )?;
    let old = context.get_string(&arguments[1])?;
    let mut bytes = padded(context, old.as_ref(), written_bytes.unwrap_or(0))?;
    let reply = Reply::array(fields.iter().map(|field| field.apply(&mut bytes)));
    written_bytes
        .map_or(Ok(()), |_| {
            store_if_changed(context, &arguments[1], old, bytes)
        })
        .map(|()| reply)
}
