//! One value of an RDB file. The libraries for that format trust its lengths, which here come from
//! clients.

use bytes::Buf as _;
use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use crate::context::ELEMENT_WORK;
use crate::error::ensure;
use crate::number::format_double;
use crate::{Context, Result, fail};

pub(super) const STRING: u8 = 0;
pub(super) const LIST: u8 = 1;
pub(super) const SET: u8 = 2;
pub(super) const HASH: u8 = 4;
pub(super) const ZSET: u8 = 5;
const INTEGER_SET: u8 = 11;
const PACKED_HASH: u8 = 16;
const PACKED_ZSET: u8 = 17;
const PACKED_LIST: u8 = 18;
const PACKED_SET: u8 = 20;

pub(super) fn write_length(out: &mut Vec<u8>, length: usize) {
    match length {
        ..0x40 => out.push(length as u8),
        0x40..0x4000 => out.extend((0x4000 | length as u16).to_be_bytes()),
        _ => out.extend([0x80].into_iter().chain((length as u32).to_be_bytes())),
    }
}

pub(super) fn write_string(out: &mut Vec<u8>, bytes: &[u8]) {
    write_length(out, bytes.len());
    out.extend_from_slice(bytes);
}

/// Returns the elements, at least one. In a hash and a sorted set, each member is followed by its
/// value or its score.
pub(super) fn read(context: &Context<'_, '_>, mut input: Bytes) -> Result<(ValueType, Vec<Bytes>)> {
    let tag = input.get_u8();
    let mut words = Vec::new();
    let (value_type, width) = match tag {
        STRING => (ValueType::STRING, 1),
        LIST | PACKED_LIST => (ValueType::List, 1),
        SET | INTEGER_SET | PACKED_SET => (ValueType::Set, 1),
        HASH | PACKED_HASH => (ValueType::Hash, 2),
        ZSET | PACKED_ZSET => (ValueType::Zset, 2),
        _ => {
            return fail(format!(
                "Bad data format: the RDB type {tag} is not supported"
            ));
        }
    };
    let is_whole = elements(context, tag, &mut input, &mut words).is_some() && input.is_empty();
    context.spend(0)?;
    ensure(
        is_whole && !words.is_empty() && words.len().is_multiple_of(width),
        "Bad data format",
    )
    .map(|()| (value_type, words))
}

fn elements(
    context: &Context<'_, '_>,
    tag: u8,
    input: &mut Bytes,
    words: &mut Vec<Bytes>,
) -> Option<()> {
    for _ in 0..if matches!(tag, LIST | SET | HASH | ZSET | PACKED_LIST) {
        length(input)?
    } else {
        1
    } {
        let is_packed = if tag == PACKED_LIST {
            length(input)? == 2
        } else {
            tag >= INTEGER_SET
        };
        let mut first = string(context, input)?;
        match tag {
            HASH => words.extend([first, string(context, input)?]),
            ZSET => words.extend([first, format_double(input.try_get_f64_le().ok()?).into()]),
            _ if !is_packed => words.push(first),
            _ => {
                let header = split(&mut first, if tag == INTEGER_SET { 8 } else { 6 })?;
                while !matches!(
                    (tag, &first[..]),
                    (INTEGER_SET, []) | (PACKED_HASH.., [0xff])
                ) {
                    context.spend(ELEMENT_WORK).ok()?;
                    words.push(if tag == INTEGER_SET {
                        digits(&mut first, header[0].clamp(2, 8).into())?
                    } else {
                        packed(&mut first)?
                    });
                }
            }
        }
    }
    Some(())
}

fn split(input: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= input.len()).then(|| input.split_to(length))
}

fn byte(input: &mut Bytes) -> Option<usize> {
    input.try_get_u8().ok().map(usize::from)
}

fn digits(input: &mut Bytes, width: usize) -> Option<Bytes> {
    Some(split(input, width)?.get_int_le(width).to_string().into())
}

fn length(input: &mut Bytes) -> Option<usize> {
    match byte(input)? {
        short @ ..0x40 => Some(short),
        high @ 0x40..0x80 => Some((high & 0x3f) << 8 | byte(input)?),
        0x80 => Some(input.try_get_u32().ok()? as usize),
        _ => None,
    }
}

fn string(context: &Context<'_, '_>, input: &mut Bytes) -> Option<Bytes> {
    context.spend(ELEMENT_WORK).ok()?;
    match *input.first()? {
        0xc0..=0xc2 => byte(input).and_then(|tag| digits(input, 1 << (tag & 3))),
        0xc3 => {
            let _ = byte(input);
            let compressed = length(input)?;
            let size = length(input)?;
            context.spend(4 * size).ok()?;
            decompress(split(input, compressed)?, size)
        }
        _ => length(input).and_then(|length| split(input, length)),
    }
}

/// LZF.
fn decompress(mut input: Bytes, size: usize) -> Option<Bytes> {
    let mut out = Vec::new();
    while let Some(control) = byte(&mut input).filter(|_| out.len() < size) {
        if control < 32 {
            out.extend_from_slice(&split(&mut input, control + 1)?);
        } else {
            let count = 2
                + (control >> 5)
                + if control >> 5 == 7 {
                    byte(&mut input)?
                } else {
                    0
                };
            let from = out
                .len()
                .checked_sub(1 + ((control & 31) << 8 | byte(&mut input)?))?;
            (from..from + count).for_each(|at| out.push(out[at]));
        }
    }
    (out.len() == size).then(|| out.into())
}

/// Reads an element of a listpack, and skips the length that follows it.
fn packed(input: &mut Bytes) -> Option<Bytes> {
    let before = input.len();
    let element = match byte(input)? {
        small @ ..0x80 => small.to_string().into(),
        short @ 0x80..0xc0 => split(input, short & 0x3f)?,
        high @ 0xc0..0xe0 => ((((high << 8 | byte(input)?) << 3) as i16) >> 3)
            .to_string()
            .into(),
        high @ 0xe0..0xf0 => byte(input).and_then(|low| split(input, (high & 15) << 8 | low))?,
        0xf0 => input
            .try_get_u32_le()
            .ok()
            .and_then(|length| split(input, length as usize))?,
        tag => digits(input, *[2, 3, 4, 8].get(tag - 0xf1)?)?,
    };
    split(
        input,
        1 + [128, 16_383, 2_097_151].partition_point(|least| *least <= before - input.len()),
    )
    .map(|_| element)
}
