//! Strings as arrays of bits. Bit 0 is the highest one of the first byte.
//!
//! ```text
//! string   "a"                "b"
//! offset   0 1 2 3 4 5 6 7    8 9 10 11 12 13 14 15
//! bit      0 1 1 0 0 0 0 1    0 1  1  0  0  0  1  0
//! ```
//!
//! A bit beyond the end reads as 0. Writing it first fills the string up with zeros.

use std::ops::Range;

use bytes::Bytes;
use cirrus_kv::Value;

use super::string::{Indexes, padded_copy, update};
use crate::arguments::{Words, integer, lower, one_of, parse_integer};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result, fail};

/// For each byte of its result and each source, BITOP counts as reading this many bytes.
const BITOP_BYTE_WORK: usize = 4;

/// Returns the mask for a bit within its byte.
fn bit_mask(offset: usize) -> u8 {
    0x80 >> (offset % 8)
}

fn read_bit(bytes: &[u8], offset: usize) -> bool {
    match bytes.get(offset / 8) {
        Some(byte) => byte & bit_mask(offset) != 0,
        None => false,
    }
}

/// Writes a bit, whose byte must exist.
fn write_bit(bytes: &mut [u8], offset: usize, bit: bool) {
    let byte = &mut bytes[offset / 8];
    if bit {
        *byte |= bit_mask(offset);
    } else {
        *byte &= !bit_mask(offset);
    }
}

/// Reads the offset of a bit.
fn parse_offset(text: &[u8]) -> Result<usize> {
    parse_scaled_offset(text, 1)
}

/// Reads an offset that counts in units of this many bits, and returns it in bits.
fn parse_scaled_offset(text: &[u8], unit_bits: usize) -> Result<usize> {
    if let Some(units) = parse_integer(text)
        && let Some(offset) = units.checked_mul(unit_bits as i64)
        && let Ok(offset) = u32::try_from(offset)
    {
        return Ok(offset as usize);
    }
    fail("bit offset is not an integer or out of range")
}

fn update_if_changed(
    context: &mut Context<'_, '_>,
    key: &[u8],
    old: Option<Value>,
    bytes: Vec<u8>,
) -> Result<()> {
    let is_unchanged = old.as_ref().is_some_and(|old| old.value == bytes);
    if is_unchanged {
        return Ok(());
    }
    update(context, key, old, bytes)
}

/// `GETBIT key offset`
pub(crate) fn getbit(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let offset = parse_offset(&arguments[2])?;
    let bytes = context.get_bytes(&arguments[1])?;
    Ok(read_bit(&bytes, offset).into())
}

/// `SETBIT key offset value`
pub(crate) fn setbit(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let offset = parse_offset(&arguments[2])?;
    let new_bit = match &arguments[3][..] {
        b"0" => false,
        b"1" => true,
        _ => return fail("bit is not an integer or out of range"),
    };

    let old = context.get_string(key)?;
    let mut bytes = padded_copy(context, old.as_ref(), offset / 8 + 1)?;
    let old_bit = read_bit(&bytes, offset);
    write_bit(&mut bytes, offset, new_bit);

    update_if_changed(context, key, old, bytes)?;
    Ok(old_bit.into())
}

/// What the indexes of BITCOUNT and BITPOS count.
#[derive(Clone, Copy)]
enum Unit {
    Byte,
    Bit,
}

impl Unit {
    /// Reads the option `[BYTE | BIT]`.
    fn parse(word: Option<&Bytes>) -> Result<Unit> {
        match word {
            Some(word) => one_of(word, &[("byte", Unit::Byte), ("bit", Unit::Bit)]),
            None => Ok(Unit::Byte),
        }
    }
}

/// Returns the offsets of the bits that two indexes select from a string.
fn select_bits(bytes: &[u8], indexes: Indexes, unit: Unit) -> Range<usize> {
    match unit {
        Unit::Byte => {
            let selected = indexes.within(bytes.len());
            selected.start * 8..selected.end * 8
        }
        Unit::Bit => indexes.within(bytes.len() * 8),
    }
}

/// Returns the indexes of the bytes in which these bits lie.
fn byte_indexes(bits: &Range<usize>) -> Range<usize> {
    bits.start / 8..bits.end.div_ceil(8)
}

/// Returns the mask for those of the bits that lie in one of their [bytes](byte_indexes).
fn range_mask(bits: &Range<usize>, byte_index: usize) -> u8 {
    let byte_start = byte_index * 8;
    let bits_before = bits.start.saturating_sub(byte_start);
    let bits_after = (byte_start + 8).saturating_sub(bits.end);
    (0xff >> bits_before) & (0xff << bits_after)
}

/// `BITCOUNT key [start end [BYTE | BIT]]`
pub(crate) fn bitcount(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let Some(string) = context.get_string(&arguments[1])? else {
        return Ok(Reply::Integer(0));
    };
    let bytes = &string.value[..];

    let indexes = match &arguments[2..] {
        [] => Indexes::ALL,
        [first, last] | [first, last, _] => Indexes::parse(first, last)?,
        _ => return Err(Error::SYNTAX),
    };
    let bits = if indexes.are_negative_and_reversed() {
        0..0
    } else {
        let unit = Unit::parse(arguments.get(4))?;
        select_bits(bytes, indexes, unit)
    };

    context.spend(bits.len())?;
    Ok(count_ones(bytes, &bits).into())
}

fn count_ones(bytes: &[u8], bits: &Range<usize>) -> u64 {
    let mut count = 0;
    for index in byte_indexes(bits) {
        let ones = bytes[index] & range_mask(bits, index);
        count += u64::from(ones.count_ones());
    }
    count
}

/// `BITPOS key bit [start [end [BYTE | BIT]]]`
pub(crate) fn bitpos(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let bit = match integer(&arguments[2])? {
        0 => false,
        1 => true,
        _ => return fail("The bit argument must be 1 or 0."),
    };

    // A missing key counts as endless zeros.
    let Some(string) = context.get_string(&arguments[1])? else {
        return Ok(Reply::Integer(if bit { -1 } else { 0 }));
    };

    let range = BitposRange::parse(&arguments[3..])?;
    let bits = select_bits(&string.value, range.indexes, range.unit);
    context.spend(bits.len())?;
    if let Some(offset) = find_bit(&string.value, &bits, bit) {
        return Ok(offset.into());
    }

    // Without an end, zeros follow the string.
    if !bit && !range.has_end && !bits.is_empty() {
        return Ok(bits.end.into());
    }
    Ok(Reply::Integer(-1))
}

/// What follows the bit in BITPOS.
struct BitposRange {
    indexes: Indexes,
    unit: Unit,
    has_end: bool,
}

impl BitposRange {
    fn parse(words: &[Bytes]) -> Result<BitposRange> {
        if words.len() > 3 {
            return Err(Error::SYNTAX);
        }
        let end = words.get(1);

        // An unknown unit is reported after a malformed start, but before a malformed end.
        let mut indexes = Indexes::ALL;
        if let Some(start) = words.first() {
            indexes.first = integer(start)?;
        }
        let unit = Unit::parse(words.get(2))?;
        if let Some(end) = end {
            indexes.last = integer(end)?;
        }

        Ok(BitposRange {
            indexes,
            unit,
            has_end: end.is_some(),
        })
    }
}

/// Returns the offset of the first of these bits that equals `bit`.
fn find_bit(bytes: &[u8], bits: &Range<usize>, bit: bool) -> Option<usize> {
    for index in byte_indexes(bits) {
        let equal_bits = if bit { bytes[index] } else { !bytes[index] };
        let found = equal_bits & range_mask(bits, index);
        if found != 0 {
            return Some(index * 8 + found.leading_zeros() as usize);
        }
    }
    None
}

/// How BITOP combines its sources.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    And,
    Or,
    Xor,
    Not,
}

impl Operator {
    const KEYWORDS: [(&str, Operator); 4] = [
        ("and", Operator::And),
        ("or", Operator::Or),
        ("xor", Operator::Xor),
        ("not", Operator::Not),
    ];

    /// Combines the sources, each of which counts as filled up with zeros to this length.
    fn apply(self, sources: &[Bytes], length: usize) -> Vec<u8> {
        let initial_byte = if self == Operator::And { 0xff } else { 0 };
        let mut result = vec![initial_byte; length];

        for source in sources {
            for (index, byte) in result.iter_mut().enumerate() {
                let operand = source.get(index).copied().unwrap_or(0);
                match self {
                    Operator::And => *byte &= operand,
                    Operator::Or => *byte |= operand,
                    Operator::Xor => *byte ^= operand,
                    Operator::Not => *byte = !operand,
                }
            }
        }
        result
    }
}

/// `BITOP <AND | OR | XOR | NOT> destination key [key ...]`
pub(crate) fn bitop(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let operator = one_of(&arguments[1], &Operator::KEYWORDS)?;
    let destination = &arguments[2];
    let source_keys = &arguments[3..];
    if operator == Operator::Not && source_keys.len() != 1 {
        return fail("BITOP NOT must be called with a single source key.");
    }

    let mut sources = Vec::new();
    for key in source_keys {
        sources.push(context.get_bytes(key)?);
    }
    let length = sources.iter().map(Bytes::len).max().unwrap_or(0);
    context.spend(BITOP_BYTE_WORK * length * sources.len())?;

    // An empty result removes the destination.
    let result = if length == 0 {
        None
    } else {
        Some(Value {
            value: operator.apply(&sources, length).into(),
            ..Value::default()
        })
    };
    context.write_stored(context.stored_key(destination), result)?;
    Ok(length.into())
}

/// The type of a field, such as `i16` or `u8`. Its numbers are handled as `i128`, in which no sum
/// of a field and an operand overflows.
#[derive(Clone, Copy)]
struct FieldType {
    is_signed: bool,
    width_bits: usize,
}

impl FieldType {
    fn parse(word: &[u8]) -> Result<FieldType> {
        let width_bits = word.get(1..).and_then(parse_integer);
        match (word.first(), width_bits) {
            (Some(b'i'), Some(width_bits @ 1..=64)) => Ok(FieldType {
                is_signed: true,
                width_bits: width_bits as usize,
            }),
            (Some(b'u'), Some(width_bits @ 1..=63)) => Ok(FieldType {
                is_signed: false,
                width_bits: width_bits as usize,
            }),
            _ => fail(
                "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported \
                 but i64 is.",
            ),
        }
    }

    /// Returns how many different numbers a field can hold.
    fn modulus(self) -> i128 {
        1 << self.width_bits
    }

    fn min(self) -> i128 {
        if self.is_signed {
            -self.modulus() / 2
        } else {
            0
        }
    }

    fn max(self) -> i128 {
        self.min() + self.modulus() - 1
    }

    /// Returns the number of this type that has the same lowest bits.
    fn wrap(self, number: i128) -> i128 {
        (number - self.min()).rem_euclid(self.modulus()) + self.min()
    }

    /// Returns what is stored for a number that may be out of range; `None` if nothing is.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        if (self.min()..=self.max()).contains(&number) {
            return Some(number);
        }
        match overflow {
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => Some(number.clamp(self.min(), self.max())),
            Overflow::Fail => None,
        }
    }
}

/// What BITFIELD does with a number that does not fit its field.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

impl Overflow {
    fn parse(word: &[u8]) -> Result<Overflow> {
        match lower(word).as_str() {
            "wrap" => Ok(Overflow::Wrap),
            "sat" => Ok(Overflow::Saturate),
            "fail" => Ok(Overflow::Fail),
            _ => fail("Invalid OVERFLOW type specified"),
        }
    }
}

/// An integer in a string, with its highest bit first.
struct Field {
    field_type: FieldType,
    offset: usize,
}

impl Field {
    /// Reads a type and an offset. After a `#`, the offset counts in fields of that type.
    fn parse(field_type: &[u8], offset: &[u8]) -> Result<Field> {
        let field_type = FieldType::parse(field_type)?;
        let offset = match offset.strip_prefix(b"#") {
            Some(index) => parse_scaled_offset(index, field_type.width_bits)?,
            None => parse_offset(offset)?,
        };
        Ok(Field { field_type, offset })
    }

    fn bits(&self) -> Range<usize> {
        self.offset..self.offset + self.field_type.width_bits
    }

    fn read(&self, bytes: &[u8]) -> i128 {
        let mut unsigned = 0;
        for offset in self.bits() {
            unsigned = (unsigned << 1) | i128::from(read_bit(bytes, offset));
        }
        self.field_type.wrap(unsigned)
    }

    /// Writes a number's lowest bits. The field's bytes must exist.
    fn write(&self, bytes: &mut [u8], number: i128) {
        for (power, offset) in self.bits().rev().enumerate() {
            let bit = (number >> power) & 1 == 1;
            write_bit(bytes, offset, bit);
        }
    }
}

/// One operation of BITFIELD.
struct Operation {
    field: Field,
    action: Action,
    overflow: Overflow,
}

/// What an operation does with its field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Get,
    Set(i64),
    Increment(i64),
}

impl Operation {
    /// Reads all that follows the key. OVERFLOW applies to the operations after it.
    fn parse_all(words: &[Bytes]) -> Result<Vec<Operation>> {
        let mut operations = Vec::new();
        let mut overflow = Overflow::Wrap;

        let mut words = Words(words);
        while let Some(keyword) = words.keyword() {
            if keyword == "overflow" {
                overflow = Overflow::parse(words.value()?)?;
            } else {
                operations.push(Operation::parse(&keyword, &mut words, overflow)?);
            }
        }
        Ok(operations)
    }

    fn parse(keyword: &str, words: &mut Words<'_>, overflow: Overflow) -> Result<Operation> {
        // All operands are taken first, so that a missing one is reported before a malformed one.
        let operands = match keyword {
            "get" => words.values(2)?,
            "set" | "incrby" => words.values(3)?,
            _ => return Err(Error::SYNTAX),
        };

        let field = Field::parse(&operands[0], &operands[1])?;
        let action = match keyword {
            "set" => Action::Set(integer(&operands[2])?),
            "incrby" => Action::Increment(integer(&operands[2])?),
            _ => Action::Get,
        };
        Ok(Operation {
            field,
            action,
            overflow,
        })
    }

    fn is_write(&self) -> bool {
        self.action != Action::Get
    }

    /// Returns the field's old number, or for INCRBY its new one; `None` if `OVERFLOW FAIL` has
    /// prevented the change.
    fn apply(&self, bytes: &mut [u8]) -> Option<i64> {
        let field_type = self.field.field_type;
        let old = self.field.read(bytes);

        let exact = match self.action {
            Action::Get => return Some(old as i64),
            Action::Set(number) if field_type.is_signed => i128::from(number),
            // A negative number is too large for an unsigned field, and not too small.
            Action::Set(number) => i128::from(number as u64),
            Action::Increment(delta) => old + i128::from(delta),
        };
        let new = field_type.fit(exact, self.overflow)?;
        self.field.write(bytes, new);

        match self.action {
            Action::Increment(_) => Some(new as i64),
            Action::Get | Action::Set(_) => Some(old as i64),
        }
    }
}

/// `BITFIELD key [GET type offset | SET type offset value | INCRBY type offset increment |
/// OVERFLOW <WRAP | SAT | FAIL> ...]`
pub(crate) fn bitfield(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let operations = Operation::parse_all(&arguments[2..])?;
    run_operations(context, &arguments[1], &operations)
}

/// `BITFIELD_RO key [GET type offset ...]`
pub(crate) fn bitfield_ro(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let operations = Operation::parse_all(&arguments[2..])?;
    ensure(
        !operations.iter().any(Operation::is_write),
        "BITFIELD_RO only supports the GET subcommand",
    )?;
    run_operations(context, &arguments[1], &operations)
}

fn run_operations(
    context: &mut Context<'_, '_>,
    key: &[u8],
    operations: &[Operation],
) -> Result<Reply> {
    // The string grows to hold the field of each write, even if `OVERFLOW FAIL` prevents it.
    let writes = operations.iter().filter(|operation| operation.is_write());
    let written_end = writes.map(|write| write.field.bits().end).max();
    let length_min = written_end.unwrap_or(0).div_ceil(8);

    let old = context.get_string(key)?;
    let mut bytes = padded_copy(context, old.as_ref(), length_min)?;

    let mut replies = Vec::with_capacity(operations.len());
    for operation in operations {
        let number = operation.apply(&mut bytes);
        replies.push(number.into());
    }

    if written_end.is_some() {
        update_if_changed(context, key, old, bytes)?;
    }
    Ok(Reply::Array(replies))
}
