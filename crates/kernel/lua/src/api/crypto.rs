//! Functions for digests, checksums and encodings of bytes: `crypto.*` and `uuid`.
//!
//! | call | result |
//! | --- | --- |
//! | `crypto.sha256(s)`, `sha512`, `sha1`, `md5` | the digest, in lowercase hex |
//! | `crypto.hmac_sha256(key, s)` | the authentication code, in lowercase hex |
//! | `crypto.crc32(s)` | the CRC-32 that zip and PNG use, as a number |
//! | `crypto.base64_encode(s)`, `base64_decode(text)` | in the standard alphabet, with padding |
//! | `crypto.hex_encode(s)`, `hex_decode(text)` | encoded in lowercase; decoded from either case |
//! | `uuid()` | a random UUID, version 4, from the request's seed |
//!
//! All functions accept strings and numbers. Decoding accepts only text that encoding could have
//! produced, except that hex may also be uppercase. Use SHA-1 and MD5 only for compatibility, since
//! neither is secure.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hmac::{Hmac, KeyInit as _, Mac as _};
use md5::Md5;
use mlua::{Lua, Value};
use sha1::Sha1;
use sha2::{Digest, Sha256, Sha512};
use uuid::{Builder, Uuid};

use super::pure::{Context, PureFunction, Returned};
use super::{Raised, expect_text, hex_digits, hex_value, in_pieces, string};

/// The size of a block of SHA-256, in bytes.
const SHA256_BLOCK_BYTES: usize = 64;

pub(super) const FUNCTIONS: &[PureFunction] = &[
    PureFunction {
        table: Some("crypto"),
        name: "sha256",
        arguments: 1..=1,
        run: digest::<Sha256>,
    },
    PureFunction {
        table: Some("crypto"),
        name: "sha512",
        arguments: 1..=1,
        run: digest::<Sha512>,
    },
    PureFunction {
        table: Some("crypto"),
        name: "sha1",
        arguments: 1..=1,
        run: digest::<Sha1>,
    },
    PureFunction {
        table: Some("crypto"),
        name: "md5",
        arguments: 1..=1,
        run: digest::<Md5>,
    },
    PureFunction {
        table: Some("crypto"),
        name: "hmac_sha256",
        arguments: 2..=2,
        run: hmac_sha256,
    },
    PureFunction {
        table: Some("crypto"),
        name: "crc32",
        arguments: 1..=1,
        run: crc32,
    },
    PureFunction {
        table: Some("crypto"),
        name: "base64_encode",
        arguments: 1..=1,
        run: base64_encode,
    },
    PureFunction {
        table: Some("crypto"),
        name: "base64_decode",
        arguments: 1..=1,
        run: base64_decode,
    },
    PureFunction {
        table: Some("crypto"),
        name: "hex_encode",
        arguments: 1..=1,
        run: hex_encode,
    },
    PureFunction {
        table: Some("crypto"),
        name: "hex_decode",
        arguments: 1..=1,
        run: hex_decode,
    },
    PureFunction {
        table: None,
        name: "uuid",
        arguments: 0..=0,
        run: uuid,
    },
];

fn digest<D: Digest>(
    context: &Context,
    lua: &Lua,
    arguments: &[Value],
) -> Result<Returned, Raised> {
    let bytes = expect_text(lua, "the argument", &arguments[0])?;
    let mut digest = D::new();
    in_pieces(&context.budget, &bytes, |piece| digest.update(piece))?;
    string_result(lua, &hex(&digest.finalize()))
}

fn hmac_sha256(context: &Context, lua: &Lua, arguments: &[Value]) -> Result<Returned, Raised> {
    let key = expect_text(lua, "key", &arguments[0])?;
    let bytes = expect_text(lua, "the message", &arguments[1])?;

    // HMAC replaces a key that is longer than a block with its digest. Compute this digest here, in
    // pieces, to check the CPU time in between.
    let key = if key.len() > SHA256_BLOCK_BYTES {
        let mut digest = Sha256::new();
        in_pieces(&context.budget, &key, |piece| digest.update(piece))?;
        Bytes::copy_from_slice(&digest.finalize())
    } else {
        key
    };

    let mut mac = Hmac::<Sha256>::new_from_slice(&key).expect("HMAC takes keys of any length");
    in_pieces(&context.budget, &bytes, |piece| mac.update(piece))?;
    string_result(lua, &hex(&mac.finalize().into_bytes()))
}

fn crc32(context: &Context, lua: &Lua, arguments: &[Value]) -> Result<Returned, Raised> {
    let bytes = expect_text(lua, "the argument", &arguments[0])?;
    let mut hasher = crc32fast::Hasher::new();
    in_pieces(&context.budget, &bytes, |piece| hasher.update(piece))?;
    Ok(Returned::Value(Value::Integer(i64::from(
        hasher.finalize(),
    ))))
}

fn base64_encode(context: &Context, lua: &Lua, arguments: &[Value]) -> Result<Returned, Raised> {
    let bytes = expect_text(lua, "the argument", &arguments[0])?;
    // Base64 has four characters for every three bytes.
    let encoded_bytes = bytes.len().div_ceil(3).saturating_mul(4);
    context.check_memory(encoded_bytes)?;
    string_result(lua, BASE64.encode(&bytes).as_bytes())
}

fn base64_decode(_: &Context, lua: &Lua, arguments: &[Value]) -> Result<Returned, Raised> {
    let text = expect_text(lua, "the argument", &arguments[0])?;
    let bytes = BASE64
        .decode(&text)
        .map_err(|problem| Raised::Misuse(format!("not base64: {problem}")))?;
    string_result(lua, &bytes)
}

fn hex_encode(context: &Context, lua: &Lua, arguments: &[Value]) -> Result<Returned, Raised> {
    let bytes = expect_text(lua, "the argument", &arguments[0])?;
    context.check_memory(bytes.len().saturating_mul(2))?;
    let mut text = Vec::with_capacity(bytes.len() * 2);
    in_pieces(&context.budget, &bytes, |piece| {
        text.extend_from_slice(&hex(piece))
    })?;
    string_result(lua, &text)
}

fn hex_decode(context: &Context, lua: &Lua, arguments: &[Value]) -> Result<Returned, Raised> {
    let text = expect_text(lua, "the argument", &arguments[0])?;
    if !text.len().is_multiple_of(2) {
        return Err(Raised::Misuse(format!(
            "not hex: {} digits, an odd number",
            text.len()
        )));
    }

    let mut bytes = Vec::with_capacity(text.len() / 2);
    let mut decoded = Ok(());
    in_pieces(&context.budget, &text, |piece| {
        if decoded.is_ok() {
            decoded = append_decoded_hex(piece, &mut bytes);
        }
    })?;
    decoded?;
    string_result(lua, &bytes)
}

/// Decodes the next piece of a hexadecimal text. `bytes` holds the result of the earlier pieces.
fn append_decoded_hex(piece: &[u8], bytes: &mut Vec<u8>) -> Result<(), Raised> {
    let no_digit = |position: usize| {
        Raised::Misuse(format!(
            "not hex: byte {position} is not a hexadecimal digit"
        ))
    };

    for pair in piece.as_chunks::<2>().0 {
        // Errors count positions in the whole text, from 1.
        let position = bytes.len() * 2 + 1;
        let high = hex_value(pair[0]).ok_or_else(|| no_digit(position))?;
        let low = hex_value(pair[1]).ok_or_else(|| no_digit(position + 1))?;
        bytes.push(high << 4 | low);
    }
    Ok(())
}

/// `uuid()`: returns a random UUID, as text.
fn uuid(context: &Context, lua: &Lua, _: &[Value]) -> Result<Returned, Raised> {
    let uuid = Builder::from_random_bytes(context.inputs.next_uuid_bytes()).into_uuid();
    let mut buffer = Uuid::encode_buffer();
    let text = uuid.hyphenated().encode_lower(&mut buffer);
    string_result(lua, text.as_bytes())
}

fn string_result(lua: &Lua, bytes: &[u8]) -> Result<Returned, Raised> {
    Ok(Returned::Value(string(lua, bytes)?))
}

fn hex(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().copied().flat_map(hex_digits).collect()
}
