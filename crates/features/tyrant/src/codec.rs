//! `_codec`: encodes and decodes text and compressed data.
//!
//! | mode | form |
//! | --- | --- |
//! | `url` | percent encoding; `~url` also decodes `+` to a space |
//! | `base` | Base64; `~base` skips characters outside its alphabet and stops at `=` |
//! | `quote` | quoted-printable, without breaking lines |
//! | `hex` | two lower-case digits for each byte; `~hex` skips spaces |
//! | `xml` | `&amp;`, `&lt;`, `&gt;`, `&quot;` |
//! | `pack` | Tokyo Cabinet's PackBits |
//! | `tcbs` | Tokyo Cabinet's block-sorting compression (`tcbs.rs`) |
//! | `deflate`, `gzip`, `bzip` | zlib's format (RFC 1950), gzip's, bzip2's |
//!
//! Source: Tokyo Cabinet's `tcutil.h`. Modes may also be written in upper case. For an unknown
//! mode, or data that cannot be decoded, the result is nil. If the result exceeds the call's
//! memory, the call fails.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bzip2::read::{BzDecoder, BzEncoder};
use cirrus_lua::extension::{
    Access, Answer, Operation, PIECE_BYTES, expect_text, hex_value, one, string,
};
use flate2::read::{GzDecoder, GzEncoder, ZlibDecoder, ZlibEncoder};
use mlua::{Lua, Value};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};

use super::output::{CodecError, Output};
use super::tcbs;

pub(super) const OPERATIONS: &[Operation] = &[Operation::global("_codec", 2..=2, codec)];

/// The bytes that `url` encodes: all except letters, digits and the bytes removed here.
const URL: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'_')
    .remove(b'-')
    .remove(b'.')
    .remove(b'!')
    .remove(b'~')
    .remove(b'*')
    .remove(b'\'')
    .remove(b'(')
    .remove(b')');

/// Decodes Base64 whose padding was already removed, even if the unused bits at the end are not
/// zero.
const BASE: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::RequireNone)
        .with_decode_allow_trailing_bits(true),
);

const ENTITIES: [(u8, &[u8]); 4] = [
    (b'&', b"&amp;"),
    (b'<', b"&lt;"),
    (b'>', b"&gt;"),
    (b'"', b"&quot;"),
];

/// Maximum length of a run in `pack`.
const PACK_RUN_MAX: usize = 127;

/// Tokyo Cabinet's compression levels: the first is for zlib and gzip, the second for bzip2.
const DEFLATE_LEVEL: u32 = 6;
const BZIP_LEVEL: u32 = 9;

/// The smallest block of bzip2, which longer texts use. The sorting of a block cannot be
/// interrupted, and takes up to a second at [`BZIP_LEVEL`].
const BZIP_BLOCK_BYTES: usize = 100_000;

/// `_codec(mode, text)`: returns the encoded text or, if the mode begins with `~`, the decoded one.
/// Returns nil if that is not possible.
fn codec(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let mode = expect_text(lua, "mode", &arguments[0])?.to_ascii_lowercase();
    let data = expect_text(lua, "text", &arguments[1])?;
    let deflate_level = flate2::Compression::new(DEFLATE_LEVEL);
    let bzip_level = if data.len() <= BZIP_BLOCK_BYTES {
        bzip2::Compression::new(BZIP_LEVEL)
    } else {
        bzip2::Compression::fast()
    };

    let mut output = Output::new(access);
    let outcome = match &*mode {
        b"url" => encode_url(&data, &mut output),
        b"~url" => decode_url(&data, &mut output),
        b"base" => encode_base(&data, &mut output),
        b"~base" => decode_base(&data, &mut output),
        b"quote" => encode_quoted(&data, &mut output),
        b"~quote" => decode_quoted(&data, &mut output),
        b"hex" => encode_hex(&data, &mut output),
        b"~hex" => decode_hex(&data, &mut output),
        b"xml" => encode_xml(&data, &mut output),
        b"~xml" => decode_xml(&data, &mut output),
        b"pack" => encode_pack(&data, &mut output),
        b"~pack" => decode_pack(&data, &mut output),
        b"tcbs" => tcbs::encode(&data, access.budget, &mut output),
        b"~tcbs" => tcbs::decode(&data, access.budget, &mut output),
        b"deflate" => output.read_from(ZlibEncoder::new(pieces(&data), deflate_level)),
        b"~deflate" => output.read_from(ZlibDecoder::new(&*data)),
        b"gzip" => output.read_from(GzEncoder::new(pieces(&data), deflate_level)),
        b"~gzip" => output.read_from(GzDecoder::new(&*data)),
        b"bzip" => output.read_from(BzEncoder::new(pieces(&data), bzip_level)),
        b"~bzip" => output.read_from(BzDecoder::new(&*data)),
        _ => return one(None),
    };

    match outcome {
        Ok(()) => one(string(lua, output.bytes())?),
        Err(CodecError::Damaged) => one(None),
        Err(CodecError::Raised(raised)) => Err(raised),
    }
}

fn encode_url(data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    for text in percent_encode(data, URL) {
        output.extend(text.as_bytes())?;
    }
    Ok(())
}

/// Decodes percent encoding, in which `+` stands for a space.
fn decode_url(data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    for (index, part) in data.split(|&byte| byte == b'+').enumerate() {
        if index > 0 {
            output.push(b' ')?;
        }
        for byte in percent_decode(part) {
            output.push(byte)?;
        }
    }
    Ok(())
}

fn encode_base(data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    // Encode whole groups of three bytes, so that only the last piece is padded.
    for piece in data.chunks(PIECE_BYTES / 3 * 3) {
        let text = base64::engine::general_purpose::STANDARD.encode(piece);
        output.extend(text.as_bytes())?;
    }
    Ok(())
}

/// Decodes Base64 up to the first `=`, and skips characters outside its alphabet.
fn decode_base(data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
    let mut digits: Vec<u8> = data
        .iter()
        .copied()
        .take_while(|&byte| byte != b'=')
        .filter(is_digit)
        .collect();

    // A single digit after the last group of four has too few bits for a byte.
    if digits.len() % 4 == 1 {
        digits.pop();
    }

    let decoded = BASE.decode(digits).map_err(|_| CodecError::Damaged)?;
    output.extend(&decoded)?;
    Ok(())
}

/// Encodes as quoted-printable: `=`, control characters other than line breaks and tabs, and bytes
/// outside ASCII become `=` and two hexadecimal digits.
fn encode_quoted(data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    for &byte in data {
        match byte {
            b'\r' | b'\n' | b'\t' => output.push(byte)?,
            b'=' | 0..0x20 | 0x7f.. => output.extend(format!("={byte:02X}").as_bytes())?,
            _ => output.push(byte)?,
        }
    }
    Ok(())
}

/// Decodes quoted-printable.
fn decode_quoted(mut data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    loop {
        let consumed = match data {
            [] | [b'='] => return Ok(()),
            // An `=` at the end of a line joins it to the next one.
            [b'=', b'\r', b'\n', ..] => 3,
            [b'=', b'\r' | b'\n', ..] => 2,
            [b'=', high, low, ..] => {
                output.push(hex_byte(*high, *low)?)?;
                3
            }
            [b'=', _] => return Err(CodecError::Damaged),
            [byte, ..] => {
                output.push(*byte)?;
                1
            }
        };
        data = &data[consumed..];
    }
}

/// Returns the byte that two hexadecimal digits stand for.
fn hex_byte(high: u8, low: u8) -> Result<u8, CodecError> {
    match (hex_value(high), hex_value(low)) {
        (Some(high), Some(low)) => Ok(high << 4 | low),
        _ => Err(CodecError::Damaged),
    }
}

fn encode_hex(data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    for &byte in data {
        let high = DIGITS[usize::from(byte >> 4)];
        let low = DIGITS[usize::from(byte & 0x0f)];
        output.extend(&[high, low])?;
    }
    Ok(())
}

/// Decodes pairs of hexadecimal digits, and skips spaces and control characters.
fn decode_hex(data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    let mut digits = data.iter().copied().filter(|&byte| byte > b' ');
    while let Some(high) = digits.next() {
        let low = digits.next().ok_or(CodecError::Damaged)?;
        output.push(hex_byte(high, low)?)?;
    }
    Ok(())
}

fn encode_xml(data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    for &byte in data {
        match ENTITIES.iter().find(|(plain, _)| *plain == byte) {
            Some((_, entity)) => output.extend(entity)?,
            None => output.push(byte)?,
        }
    }
    Ok(())
}

fn decode_xml(mut data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    while let Some(&byte) = data.first() {
        let (plain, length) = match ENTITIES.iter().find(|(_, entity)| data.starts_with(entity)) {
            Some((plain, entity)) => (*plain, entity.len()),
            None => (byte, 1),
        };
        output.push(plain)?;
        data = &data[length..];
    }
    Ok(())
}

/// Encodes a run of equal bytes as its length and the byte, and a sequence of different bytes as
/// its negated length and the bytes.
fn encode_pack(mut data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    while let Some(&first) = data.first() {
        let length_max = data.len().min(PACK_RUN_MAX);
        let window = &data[..length_max];

        let run_length = window.iter().take_while(|&&byte| byte == first).count();
        if run_length > 1 {
            output.extend(&[run_length as u8, first])?;
            data = &data[run_length..];
            continue;
        }

        // The sequence ends where the next run begins.
        let begins_run = |&index: &usize| data.get(index + 1) == Some(&data[index]);
        let length = (1..length_max).find(begins_run).unwrap_or(length_max);
        if length == 1 {
            // A single byte is written as a run of one.
            output.extend(&[1, first])?;
        } else {
            output.push((length as u8).wrapping_neg())?;
            output.extend(&data[..length])?;
        }
        data = &data[length..];
    }
    Ok(())
}

/// Decodes items that begin with a signed length. If it is negative, that many plain bytes follow.
/// Otherwise one byte follows, which is repeated that often.
fn decode_pack(mut data: &[u8], output: &mut Output<'_>) -> Result<(), CodecError> {
    while let Some((&header, body)) = data.split_first() {
        let signed_length = header as i8;
        let length = usize::from(signed_length.unsigned_abs());

        if signed_length < 0 {
            let plain = body.get(..length).ok_or(CodecError::Damaged)?;
            output.extend(plain)?;
            data = &body[length..];
        } else {
            let &byte = body.first().ok_or(CodecError::Damaged)?;
            let longest_run = [byte; PACK_RUN_MAX];
            output.extend(&longest_run[..length])?;
            data = &body[1..];
        }
    }
    Ok(())
}

/// Reads the data in small pieces, so that a compressor returns after each one and the CPU time can
/// be checked.
fn pieces(data: &[u8]) -> impl std::io::Read {
    std::io::BufReader::with_capacity(PIECE_BYTES, data)
}
