//! DUMP and RESTORE, in a format that Redis can read and write: a value as in an RDB file, that
//! format's version, and a checksum.

mod rdb;

use bytes::Bytes;
use cirrus_kv::Value;
use cirrus_proto::v1::ValueType;

use super::expiry::moment;
use super::members::{Members, decode_score, encode_score};
use super::{BACK, FRONT, list};
use crate::arguments::{Words, double, integer};
use crate::error::ensure;
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result, fail};

/// That of Redis 7.0. Later versions only add types, which are refused by their numbers.
const VERSION: u16 = 10;

fn checksum(bytes: &[u8]) -> [u8; 8] {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Redis, bytes).to_le_bytes()
}

pub(crate) fn dump(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let Some(value) = cx.get(&args[1])? else {
        return Ok(Reply::Null);
    };
    let value_type = value.value_type();
    let bare = |member| (member, Bytes::new());
    let (tag, elements) = match value_type {
        ValueType::STRING => (rdb::STRING, vec![bare(value.value)]),
        ValueType::List => (
            rdb::LIST,
            list::values(
                cx,
                &Tree::open(cx, &args[1], value_type)?,
                0..u64::MAX,
                FRONT,
            )?
            .into_iter()
            .map(bare)
            .collect(),
        ),
        ValueType::Set => (rdb::SET, Members::open(cx, &args[1], value_type)?.all(cx)?),
        ValueType::Hash => (rdb::HASH, Members::open(cx, &args[1], value_type)?.all(cx)?),
        ValueType::Zset => (rdb::ZSET, Members::open(cx, &args[1], value_type)?.all(cx)?),
        ValueType::Stream => return fail("DUMP does not support streams"),
    };
    let mut out = vec![tag];
    if tag != rdb::STRING {
        rdb::write_length(&mut out, elements.len());
    }
    for (member, value) in elements {
        rdb::write_string(&mut out, &member);
        match tag {
            rdb::HASH => rdb::write_string(&mut out, &value),
            rdb::ZSET => out.extend(decode_score(&value).to_le_bytes()),
            _ => {}
        }
    }
    out.extend(VERSION.to_le_bytes());
    out.extend(checksum(&out));
    Ok(Reply::Bulk(out.into()))
}

pub(crate) fn restore(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let key = &args[1];
    let mut words = Words(&args[4..]);
    let mut replaces = false;
    let mut form = "px";
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "replace" => replaces = true,
            "absttl" => form = "pxat",
            // They only matter for eviction.
            "idletime" | "freq" => _ = integer(words.value()?)?,
            _ => return Err(Error::SYNTAX),
        }
    }
    if !replaces && cx.get(key)?.is_some() {
        return Err(Error::Reply(
            "BUSYKEY Target key name already exists.".into(),
        ));
    }
    ensure(integer(&args[2])? >= 0, "Invalid TTL value, must be >= 0")?;
    let expires_at_ms = if args[2] == "0" {
        0
    } else {
        moment(cx, &args[0], form, &args[2], 0)?
    };
    let is_intact = args[3]
        .split_last_chunk()
        .is_some_and(|(rest, sum)| rest.len() > 2 && checksum(rest) == *sum);
    ensure(is_intact, "DUMP payload version or checksum are wrong")?;
    let (value_type, mut words) = rdb::read(cx, args[3].slice(..args[3].len() - 10))?;
    for score in words
        .iter_mut()
        .skip(1)
        .step_by(2)
        .filter(|_| value_type == ValueType::Zset)
    {
        *score = Bytes::copy_from_slice(&encode_score(double(score)?));
    }
    cx.delete(key)?;
    match value_type {
        ValueType::STRING => cx.put(
            key,
            Value {
                value: words.remove(0),
                ..Value::default()
            },
        )?,
        ValueType::List => _ = list::push(cx, key, &words, BACK)?,
        _ => {
            let mut members = Members::open(cx, key, value_type)?;
            for element in words.chunks(if value_type == ValueType::Set { 1 } else { 2 }) {
                members.set(cx, &element[0], element.get(1).map_or(&[], |value| value))?;
            }
            members.0.save(cx)?;
        }
    }
    cx.get(key)?
        .map_or(Ok(()), |value| {
            cx.put(
                key,
                Value {
                    expires_at_ms,
                    ..value
                },
            )
        })
        .map(|()| Reply::OK)
}
