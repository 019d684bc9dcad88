//! `_hash` and `_bit`: checksums and bitwise operations.

use cirrus_lua::extension::{
    Access, Answer, Operation, Raised, expect_text, in_pieces, one, string,
};
use md5::{Digest as _, Md5};
use mlua::{Lua, Value};

use super::expect_number;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation::global("_hash", 2..=2, hash),
    Operation::global("_bit", 2..=3, bit),
];

/// `_hash(mode, text)`: returns a checksum. The mode `md5` returns 32 hexadecimal digits, `md5raw`
/// returns 16 bytes, and `crc32` returns zlib's CRC-32 as a number. The mode may be in upper case.
/// Any other mode returns nil.
fn hash(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let mode = expect_text(lua, "mode", &arguments[0])?.to_ascii_lowercase();
    let data = expect_text(lua, "text", &arguments[1])?;
    match &*mode {
        b"md5" | b"md5raw" => {
            let mut hasher = Md5::new();
            in_pieces(access.budget, &data, |piece| hasher.update(piece))?;
            let digest = hasher.finalize();

            if mode == b"md5raw" {
                one(string(lua, &digest)?)
            } else {
                one(string(lua, cirrus_proto::hex(&digest).as_bytes())?)
            }
        }
        b"crc32" => {
            let mut sum = crc32fast::Hasher::new();
            in_pieces(access.budget, &data, |piece| sum.update(piece))?;
            one(Value::Number(f64::from(sum.finalize())))
        }
        _ => one(None),
    }
}

/// `_bit(mode, number[, other])`: applies `and`, `or`, `xor`, `not`, `left` or `right` to unsigned
/// 32-bit numbers. The mode may be in upper case; any other mode is an error. A shift by 32 or more
/// returns 0.
fn bit(_access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let mode = expect_text(lua, "mode", &arguments[0])?.to_ascii_lowercase();
    let number = low_bits(expect_number(&arguments[1])?);
    let other = match arguments.get(2) {
        None | Some(Value::Nil) => 0,
        Some(other) => low_bits(expect_number(other)?),
    };
    let result = match &*mode {
        b"and" => number & other,
        b"or" => number | other,
        b"xor" => number ^ other,
        b"not" => !number,
        b"left" => number.checked_shl(other).unwrap_or(0),
        b"right" => number.checked_shr(other).unwrap_or(0),
        _ => {
            return Err(Raised::Misuse(
                "the mode must be \"and\", \"or\", \"xor\", \"not\", \"left\" or \"right\""
                    .to_owned(),
            ));
        }
    };
    one(Value::Number(f64::from(result)))
}

/// Returns the lowest 32 bits; for negative numbers, in two's complement.
fn low_bits(number: f64) -> u32 {
    number as i64 as u32
}
