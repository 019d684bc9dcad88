//! DUMP and RESTORE, in a format that Redis can read and write.
//!
//! A *payload* has three parts. That of the string "hi" is:
//!
//! | part | bytes |
//! | --- | --- |
//! | the value, as in an RDB file | `00` (a string) · `02` (its length) · "hi" |
//! | that format's version | `0a 00` |
//! | a checksum | the CRC-64 of the other two parts, in 8 bytes |

mod rdb;

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::expiry::{self, NEVER, TimeForm};
use super::members::{Members, encode_score};
use super::{list, string};
use crate::arguments::{Words, double, integer};
use crate::error::ensure;
use crate::ranks::End;
use crate::{Context, Error, Reply, Result, fail};

/// That of Redis 7.0. Later versions only add types, which are refused by their numbers.
const VERSION: u16 = 10;
const VERSION_BYTES: usize = size_of::<u16>();
const CHECKSUM_BYTES: usize = 8;

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Redis, bytes).to_le_bytes()
}

/// Makes a payload of an encoded value.
fn append_footer(mut payload: Vec<u8>) -> Bytes {
    payload.extend(VERSION.to_le_bytes());
    let checksum = checksum(&payload);
    payload.extend(checksum);
    payload.into()
}

/// Verifies a payload's checksum, and returns its encoded value, which is not empty.
fn strip_footer(payload: &Bytes) -> Result<Bytes> {
    if let Some((covered, expected)) = payload.split_last_chunk()
        && covered.len() > VERSION_BYTES
        && checksum(covered) == *expected
    {
        return Ok(payload.slice(..covered.len() - VERSION_BYTES));
    }
    fail("DUMP payload version or checksum are wrong")
}

/// `DUMP key`
pub(crate) fn dump(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let Some(value) = context.get(key)? else {
        return Ok(Reply::Null);
    };

    let encoded = match value.value_type() {
        ValueType::STRING => rdb::encode_string(&value.value),
        ValueType::List => rdb::encode_list(&list::all_elements(context, key)?),
        value_type @ (ValueType::Set | ValueType::Hash | ValueType::Zset) => {
            let members = Members::open(context, key, value_type)?.all(context)?;
            rdb::encode_members(value_type, &members)
        }
        ValueType::Stream => {
            return fail("DUMP does not support streams; read the entries with XRANGE instead");
        }
    };
    Ok(Reply::Bulk(append_footer(encoded)))
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
pub(crate) fn restore(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let options = RestoreOptions::parse(&arguments[4..])?;
    if !options.replaces && context.get(key)?.is_some() {
        let message = "BUSYKEY Target key name already exists.";
        return Err(Error::Reply(message.into()));
    }
    let expires_at_ms = parse_ttl(context, &arguments[0], options.ttl_form, &arguments[2])?;

    // The whole payload is decoded first, so that a bad one changes nothing.
    let mut object = rdb::decode(context, strip_footer(&arguments[3])?)?;
    if object.value_type == ValueType::Zset {
        encode_scores(&mut object.words)?;
    }

    context.delete(key)?;
    store(context, key, object)?;

    if let Some(value) = context.get(key)? {
        expiry::put_with_expiry(context, key, value, expires_at_ms)?;
    }
    Ok(Reply::OK)
}

/// What follows the payload in RESTORE.
struct RestoreOptions {
    replaces: bool,
    ttl_form: TimeForm,
}

impl RestoreOptions {
    fn parse(words: &[Bytes]) -> Result<RestoreOptions> {
        let mut options = RestoreOptions {
            replaces: false,
            ttl_form: TimeForm::Milliseconds,
        };

        let mut words = Words(words);
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "replace" => options.replaces = true,
                "absttl" => options.ttl_form = TimeForm::UnixMilliseconds,
                // They only matter for eviction. Redis also ignores the one that its policy lacks.
                "idletime" => {
                    let seconds = integer(words.value()?)?;
                    ensure(seconds >= 0, "Invalid IDLETIME value, must be >= 0")?;
                }
                "freq" => {
                    let is_valid = (0..=255).contains(&integer(words.value()?)?);
                    ensure(is_valid, "Invalid FREQ value, must be >= 0 and <= 255")?;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }
}

/// Reads RESTORE's TTL, and returns when the key expires. 0 means never, in either form.
fn parse_ttl(
    context: &Context<'_, '_>,
    command: &[u8],
    form: TimeForm,
    text: &[u8],
) -> Result<u64> {
    let ttl = integer(text)?;
    ensure(ttl >= 0, "Invalid TTL value, must be >= 0")?;

    if ttl == 0 {
        return Ok(NEVER);
    }
    expiry::to_unix_ms(context, command, form, ttl)
}

/// Among a sorted set's words, replaces each score's digits with the bytes that are stored.
fn encode_scores(words: &mut [Bytes]) -> Result<()> {
    let (pairs, _) = words.as_chunks_mut();
    for [_name, score] in pairs {
        let encoded_score = encode_score(double(score)?);
        *score = Bytes::copy_from_slice(&encoded_score);
    }
    Ok(())
}

/// Stores an object, without an expiry, under a key that is missing. Scores must be encoded.
fn store(context: &mut Context<'_, '_>, key: &[u8], object: rdb::Object) -> Result<()> {
    match object.value_type {
        ValueType::STRING => string::replace(context, key, &object.words[0], NEVER),
        ValueType::List => {
            list::push_all(context, key, &object.words, End::Back)?;
            Ok(())
        }
        ValueType::Set => {
            let mut set = Members::open(context, key, ValueType::Set)?;
            for name in &object.words {
                set.add(context, name)?;
            }
            set.save(context)
        }
        hash_or_sorted_set => {
            let mut members = Members::open(context, key, hash_or_sorted_set)?;
            let (pairs, unpaired) = object.words.as_chunks();
            debug_assert!(unpaired.is_empty(), "each member must have a value");
            for [name, value] in pairs {
                members.put(context, name, value)?;
            }
            members.save(context)
        }
    }
}
