//! DUMP and RESTORE, in a format that Redis can read and write: a value as in an RDB file, that
//! format's version, and a checksum.

mod rdb;

use bytes::Bytes;
use cirrus_kv::Value;
use cirrus_proto::v1::ValueType;

use super::expiry::moment;
use super::list;
use super::members::{Member, Members, decode_score, encode_score};
use crate::arguments::{Words, double, integer};
use crate::error::ensure;
use crate::ranks::End;
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result, fail};

/// That of Redis 7.0. Later versions only add types, which are refused by their numbers.
const VERSION: u16 = 10;

fn checksum(bytes: &[u8]) -> [u8; 8] {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Redis, bytes).to_le_bytes()
}

pub(crate) fn dump(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let Some(value) = context.get(&arguments[1])? else {
        return Ok(Reply::Null);
    };
    let value_type = value.value_type();
    let bare = |name| Member {
        name,
        value: Bytes::new(),
    };
    let (tag, elements) = match value_type {
        ValueType::STRING => (rdb::STRING, vec![bare(value.value)]),
        ValueType::List => (
            rdb::LIST,
            list::values(
                context,
                &Tree::open(context, &arguments[1], value_type)?,
                0..u64::MAX,
                End::Front,
            )?
            .into_iter()
            .map(bare)
            .collect(),
        ),
        ValueType::Set => (
            rdb::SET,
            Members::open(context, &arguments[1], value_type)?.all(context)?,
        ),
        ValueType::Hash => (
            rdb::HASH,
            Members::open(context, &arguments[1], value_type)?.all(context)?,
        ),
        ValueType::Zset => (
            rdb::ZSET,
            Members::open(context, &arguments[1], value_type)?.all(context)?,
        ),
        ValueType::Stream => return fail("DUMP does not support streams"),
    };
    let mut out = vec![tag];
    if tag != rdb::STRING {
        rdb::write_length(&mut out, elements.len());
    }
    for Member { name, value } in elements {
        rdb::write_string(&mut out, &name);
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

pub(crate) fn restore(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let mut words = Words(&arguments[4..]);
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
    if !replaces && context.get(key)?.is_some() {
        return Err(Error::Reply(
            "BUSYKEY Target key name already exists.".into(),
        ));
    }
    ensure(
        integer(&arguments[2])? >= 0,
        "Invalid TTL value, must be >= 0",
    )?;
    let expires_at_ms = if arguments[2] == "0" {
        0
    } else {
        moment(context, &arguments[0], form, &arguments[2], 0)?
    };
    let is_intact = arguments[3]
        .split_last_chunk()
        .is_some_and(|(rest, sum)| rest.len() > 2 && checksum(rest) == *sum);
    ensure(is_intact, "DUMP payload version or checksum are wrong")?;
    let (value_type, mut words) =
        rdb::read(context, arguments[3].slice(..arguments[3].len() - 10))?;
    for score in words
        .iter_mut()
        .skip(1)
        .step_by(2)
        .filter(|_| value_type == ValueType::Zset)
    {
        *score = Bytes::copy_from_slice(&encode_score(double(score)?));
    }
    context.delete(key)?;
    match value_type {
        ValueType::STRING => context.put(
            key,
            Value {
                value: words.remove(0),
                ..Value::default()
            },
        )?,
        ValueType::List => _ = list::push_all(context, key, &words, End::Back)?,
        _ => {
            let mut members = Members::open(context, key, value_type)?;
            for element in words.chunks(if value_type == ValueType::Set { 1 } else { 2 }) {
                members.put(
                    context,
                    &element[0],
                    element.get(1).map_or(&[], |value| value),
                )?;
            }
            members.save(context)?;
        }
    }
    context
        .get(key)?
        .map_or(Ok(()), |value| {
            context.put(
                key,
                Value {
                    expires_at_ms,
                    ..value
                },
            )
        })
        .map(|()| Reply::OK)
}
