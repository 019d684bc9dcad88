//! One value of an RDB file. The libraries for that format trust its lengths, which here come from
//! clients.
//!
//! A value is a byte with its RDB type, and then:
//!
//! | RDB type | what follows |
//! | --- | --- |
//! | [`STRING`] | a string |
//! | [`LIST`], [`SET`] | a length, and that many strings |
//! | [`HASH`] | a length, and that many pairs of strings |
//! | [`ZSET`] | a length, and that many strings, each followed by a double |
//! | [`SET_INTSET`] | a string that holds an *intset*: integers of one width |
//! | [`SET_LISTPACK`], [`HASH_LISTPACK`], [`ZSET_LISTPACK`] | a string that holds a *listpack*: integers and strings of any size |
//! | [`LIST_QUICKLIST`] | a length, and that many nodes, each with a listpack or with one element |
//!
//! The hash `{f: "v"}`, for example, is `04` · `01` · `01` "f" · `01` "v".
//!
//! Only the first five types are written, and their strings always as they are. A string that is
//! read may also be an integer, or compressed. Functions that read return `None` if the input is
//! malformed.

use bytes::{Buf as _, Bytes};
use cirrus_proto::v1::ValueType;

use crate::commands::members::{Member, decode_score};
use crate::context::ELEMENT_WORK;
use crate::error::ensure;
use crate::number::format_double;
use crate::{Context, Result, fail};

/// The RDB types.
const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const ZSET: u8 = 5;
const SET_INTSET: u8 = 11;
const HASH_LISTPACK: u8 = 16;
const ZSET_LISTPACK: u8 = 17;
const LIST_QUICKLIST: u8 = 18;
const SET_LISTPACK: u8 = 20;

/// The first byte of a length of 32 bits. Lower ones begin a length of 6 or 14 bits.
const LENGTH_32_BITS: u8 = 0x80;

/// The first bytes of the strings that do not begin with their length.
const STRING_INTEGER_8_BITS: u8 = 0xc0;
const STRING_INTEGER_16_BITS: u8 = 0xc1;
const STRING_INTEGER_32_BITS: u8 = 0xc2;
const STRING_COMPRESSED: u8 = 0xc3;

/// A quicklist's node begins with this number if it holds a listpack.
const NODE_PACKED: usize = 2;

/// An intset begins with the width of its integers and their number, in 4 bytes each.
const INTSET_HEADER_BYTES: usize = 8;

/// A listpack begins with its size, in 4 bytes, and the number of its entries, in 2.
const LISTPACK_HEADER_BYTES: usize = 6;
const LISTPACK_END: u8 = 0xff;
const LISTPACK_LENGTH_BYTES_MAX: usize = 5;

pub(super) fn encode_string(string: &[u8]) -> Vec<u8> {
    let mut out = vec![STRING];
    write_string(&mut out, string);
    out
}

pub(super) fn encode_list(elements: &[Bytes]) -> Vec<u8> {
    let mut out = begin_collection(LIST, elements.len());
    for element in elements {
        write_string(&mut out, element);
    }
    out
}

/// Encodes a hash, a sorted set or a set.
pub(super) fn encode_members(value_type: ValueType, members: &[Member]) -> Vec<u8> {
    let rdb_type = match value_type {
        ValueType::Hash => HASH,
        ValueType::Zset => ZSET,
        _ => SET,
    };

    let mut out = begin_collection(rdb_type, members.len());
    for member in members {
        write_string(&mut out, &member.name);
        match rdb_type {
            HASH => write_string(&mut out, &member.value),
            ZSET => out.extend(decode_score(&member.value).to_le_bytes()),
            _ => {}
        }
    }
    out
}

fn begin_collection(rdb_type: u8, length: usize) -> Vec<u8> {
    let mut out = vec![rdb_type];
    write_length(&mut out, length);
    out
}

fn write_string(out: &mut Vec<u8>, bytes: &[u8]) {
    write_length(out, bytes.len());
    out.extend_from_slice(bytes);
}

/// Writes a length in one of the forms of [`read_length`].
fn write_length(out: &mut Vec<u8>, length: usize) {
    match length {
        ..0x40 => out.push(length as u8),
        0x40..0x4000 => out.extend((0x4000 | length as u16).to_be_bytes()),
        _ => {
            out.push(LENGTH_32_BITS);
            out.extend((length as u32).to_be_bytes());
        }
    }
}

/// A value that has been decoded. It is never a stream.
pub(super) struct Object {
    pub(super) value_type: ValueType,
    /// The elements, at least one. In a hash and a sorted set, each member is followed by its value
    /// or by the digits of its score.
    pub(super) words: Vec<Bytes>,
}

/// Decodes a value, which must fill the input. The input must not be empty.
pub(super) fn decode(context: &Context<'_, '_>, mut input: Bytes) -> Result<Object> {
    let rdb_type = input.get_u8();
    let value_type = value_type_of(rdb_type)?;

    let mut decoder = Decoder {
        context,
        input,
        words: Vec::new(),
    };
    let is_well_formed = decoder.read_value(rdb_type).is_some() && decoder.input.is_empty();

    // The decoder also stops at a limit, which is then reported in place of a bad format.
    context.spend(0)?;

    let words = decoder.words;
    let has_pairs = matches!(value_type, ValueType::Hash | ValueType::Zset);
    let lacks_last_value = has_pairs && !words.len().is_multiple_of(2);
    ensure(
        is_well_formed && !words.is_empty() && !lacks_last_value,
        "Bad data format",
    )?;
    Ok(Object { value_type, words })
}

fn value_type_of(rdb_type: u8) -> Result<ValueType> {
    match rdb_type {
        STRING => Ok(ValueType::STRING),
        LIST | LIST_QUICKLIST => Ok(ValueType::List),
        SET | SET_INTSET | SET_LISTPACK => Ok(ValueType::Set),
        HASH | HASH_LISTPACK => Ok(ValueType::Hash),
        ZSET | ZSET_LISTPACK => Ok(ValueType::Zset),
        _ => fail(format!(
            "Bad data format: the RDB type {rdb_type} is not supported; copy the key with ordinary \
             commands instead of RESTORE"
        )),
    }
}

/// Collects a value's [words](Object::words), and counts the work. Its methods return `None` if the
/// input is malformed, or a limit is reached.
struct Decoder<'c, 'a, 'v> {
    context: &'c Context<'a, 'v>,
    /// What has not been read yet.
    input: Bytes,
    words: Vec<Bytes>,
}

impl Decoder<'_, '_, '_> {
    fn read_value(&mut self, rdb_type: u8) -> Option<()> {
        match rdb_type {
            STRING => self.read_word(),
            LIST | SET => self.read_sequence(Self::read_word),
            HASH => self.read_sequence(Self::read_field),
            ZSET => self.read_sequence(Self::read_scored_member),
            SET_INTSET => self.read_intset(),
            SET_LISTPACK | HASH_LISTPACK | ZSET_LISTPACK => self.read_listpack(),
            LIST_QUICKLIST => self.read_sequence(Self::read_quicklist_node),
            _ => None,
        }
    }

    /// Reads a length, and then that many items.
    fn read_sequence(&mut self, read_item: impl Fn(&mut Self) -> Option<()>) -> Option<()> {
        let length = read_length(&mut self.input)?;
        for _ in 0..length {
            read_item(self)?;
        }
        Some(())
    }

    fn read_word(&mut self) -> Option<()> {
        let word = self.next_string()?;
        self.words.push(word);
        Some(())
    }

    fn read_field(&mut self) -> Option<()> {
        self.read_word()?;
        self.read_word()
    }

    fn read_scored_member(&mut self) -> Option<()> {
        let name = self.next_string()?;
        let score = self.input.try_get_f64_le().ok()?;
        self.words.extend([name, format_double(score).into()]);
        Some(())
    }

    fn read_quicklist_node(&mut self) -> Option<()> {
        let container = read_length(&mut self.input)?;
        if container == NODE_PACKED {
            self.read_listpack()
        } else {
            self.read_word()
        }
    }

    fn read_intset(&mut self) -> Option<()> {
        let mut intset = self.next_string()?;
        let header = read_bytes(&mut intset, INTSET_HEADER_BYTES)?;

        // The header comes from the client, and a width of 0 would never reach the end.
        let width_bytes = usize::from(header[0].clamp(2, 8));
        while !intset.is_empty() {
            self.spend(ELEMENT_WORK)?;
            let digits = read_integer(&mut intset, width_bytes)?;
            self.words.push(digits);
        }
        Some(())
    }

    fn read_listpack(&mut self) -> Option<()> {
        let mut listpack = self.next_string()?;
        let _header = read_bytes(&mut listpack, LISTPACK_HEADER_BYTES)?;

        while listpack[..] != [LISTPACK_END] {
            self.spend(ELEMENT_WORK)?;
            let entry = read_listpack_entry(&mut listpack)?;
            self.words.push(entry);
        }
        Some(())
    }

    /// Reads a string in any of its forms, and returns it.
    fn next_string(&mut self) -> Option<Bytes> {
        self.spend(ELEMENT_WORK)?;

        match *self.input.first()? {
            STRING_INTEGER_8_BITS => self.next_integer_string(1),
            STRING_INTEGER_16_BITS => self.next_integer_string(2),
            STRING_INTEGER_32_BITS => self.next_integer_string(4),
            STRING_COMPRESSED => self.next_compressed_string(),
            _ => {
                let length = read_length(&mut self.input)?;
                read_bytes(&mut self.input, length)
            }
        }
    }

    fn next_integer_string(&mut self, width_bytes: usize) -> Option<Bytes> {
        let _form = read_byte(&mut self.input)?;
        read_integer(&mut self.input, width_bytes)
    }

    fn next_compressed_string(&mut self) -> Option<Bytes> {
        let _form = read_byte(&mut self.input)?;
        let compressed_length = read_length(&mut self.input)?;
        let length = read_length(&mut self.input)?;

        // The work is counted first, since a short input can expand to a long string.
        self.spend(4 * length)?;
        let compressed = read_bytes(&mut self.input, compressed_length)?;
        decompress(compressed, length)
    }

    fn spend(&self, work: usize) -> Option<()> {
        self.context.spend(work).ok()
    }
}

fn read_byte(input: &mut Bytes) -> Option<u8> {
    input.try_get_u8().ok()
}

fn read_bytes(input: &mut Bytes, length: usize) -> Option<Bytes> {
    if length > input.len() {
        return None;
    }
    Some(input.split_to(length))
}

/// Reads the low byte of a number whose high bits were part of the byte before.
fn read_low_byte(input: &mut Bytes, high_bits: u8) -> Option<u16> {
    let low_byte = read_byte(input)?;
    Some(u16::from_be_bytes([high_bits, low_byte]))
}

/// Reads a signed little-endian integer, and returns its digits.
fn read_integer(input: &mut Bytes, width_bytes: usize) -> Option<Bytes> {
    let number = read_bytes(input, width_bytes)?.get_int_le(width_bytes);
    Some(number.to_string().into())
}

/// Reads a length, which is big-endian. Its first byte says how many bits it has.
fn read_length(input: &mut Bytes) -> Option<usize> {
    let first = read_byte(input)?;
    match first {
        // 00xxxxxx: 6 bits.
        0x00..=0x3f => Some(first.into()),
        // 01xxxxxx: 14 bits.
        0x40..=0x7f => Some(read_low_byte(input, first & 0x3f)?.into()),
        LENGTH_32_BITS => Some(input.try_get_u32().ok()? as usize),
        _ => None,
    }
}

/// Reads an entry of a listpack, and checks the length that follows it.
fn read_listpack_entry(input: &mut Bytes) -> Option<Bytes> {
    let unread_bytes = input.len();
    let element = read_listpack_element(input)?;
    let element_bytes = unread_bytes - input.len();

    // The length has 7 bits in each byte, the highest first. The number of its bytes cannot be
    // calculated: some versions of Redis write a leading zero for 16,383 and for 2,097,151.
    let mut length = 0;
    for _ in 0..LISTPACK_LENGTH_BYTES_MAX {
        length = (length << 7) | usize::from(read_byte(input)? & 0x7f);
        if length == element_bytes {
            return Some(element);
        }
    }
    None
}

/// Reads a string, or the digits of an integer. The first byte says which, and how large it is.
fn read_listpack_element(input: &mut Bytes) -> Option<Bytes> {
    let first = read_byte(input)?;
    match first {
        // 0xxxxxxx: an unsigned integer of 7 bits.
        0x00..=0x7f => Some(first.to_string().into()),
        // 10xxxxxx: a string with a length of 6 bits.
        0x80..=0xbf => read_bytes(input, usize::from(first & 0x3f)),
        // 110xxxxx: a signed integer of 13 bits. The shifts extend its sign to 16.
        0xc0..=0xdf => {
            let bits = read_low_byte(input, first & 0x1f)?;
            let number = (bits << 3).cast_signed() >> 3;
            Some(number.to_string().into())
        }
        // 1110xxxx: a string with a length of 12 bits.
        0xe0..=0xef => {
            let length = read_low_byte(input, first & 0x0f)?;
            read_bytes(input, length.into())
        }
        // A string with a length of 32 bits.
        0xf0 => {
            let length = input.try_get_u32_le().ok()?;
            read_bytes(input, length as usize)
        }
        0xf1 => read_integer(input, 2),
        0xf2 => read_integer(input, 3),
        0xf3 => read_integer(input, 4),
        0xf4 => read_integer(input, 8),
        _ => None,
    }
}

/// Expands LZF to exactly `length` bytes. The input is a series of these:
///
/// | bytes | meaning |
/// | --- | --- |
/// | `000LLLLL` and L + 1 bytes | those bytes |
/// | `LLLddddd dddddddd` | a repetition of L + 2 bytes, from d + 1 bytes back |
/// | `111ddddd LLLLLLLL dddddddd` | the same, of L + 9 bytes |
fn decompress(mut input: Bytes, length: usize) -> Option<Bytes> {
    const LITERAL: u8 = 0b000;
    const LONG_REPETITION: u8 = 0b111;

    let mut out = Vec::new();
    while out.len() < length {
        let control = read_byte(&mut input)?;
        let high_bits = control >> 5;
        let low_bits = control & 0x1f;

        if high_bits == LITERAL {
            let literal = read_bytes(&mut input, usize::from(low_bits) + 1)?;
            out.extend_from_slice(&literal);
            continue;
        }

        let mut count = usize::from(high_bits) + 2;
        if high_bits == LONG_REPETITION {
            count += usize::from(read_byte(&mut input)?);
        }
        let distance = usize::from(read_low_byte(&mut input, low_bits)?) + 1;
        let start = out.len().checked_sub(distance)?;

        // A repetition may reach into the bytes that it appends, so they are copied one by one.
        for index in start..start + count {
            out.push(out[index]);
        }
    }

    if out.len() != length {
        return None;
    }
    Some(out.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads an entry of 16,383 bytes with this length behind it, and then the entry "b".
    fn read_after_long_entry(length: &[u8]) -> Option<Bytes> {
        let value = [b'v'; 16_378];
        let header = [&[0xf0], &16_378_u32.to_le_bytes()[..]].concat();
        let mut input = Bytes::from([&header[..], &value, length, b"\x81b\x02"].concat());

        assert_eq!(read_listpack_entry(&mut input)?, value[..]);
        read_listpack_entry(&mut input)
    }

    #[test]
    fn a_listpack_is_read_however_many_bytes_its_lengths_take() {
        assert_eq!(read_after_long_entry(b"\x7f\xff"), Some("b".into()));
        assert_eq!(read_after_long_entry(b"\x00\xff\xff"), Some("b".into()));
    }

    #[test]
    fn a_listpack_with_a_wrong_length_is_refused() {
        assert_eq!(read_after_long_entry(b"\x7f\xfe"), None);
    }
}
