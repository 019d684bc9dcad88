//! What hashes, sets and sorted sets have in common: members that are found by name.
//!
//! | key in the tree | value |
//! | --- | --- |
//! | 0 · the member's CRC-32C · the member | the number of its insertion, as a varint · a field's value, nothing, or the score |
//! | 1 · the score · the member | nothing; only in a sorted set |
//!
//! A score has 8 bytes that sort as the numbers do.

use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::string::check_size;
use crate::arguments::{Words, parse_integer, within};
use crate::error::ensure;
use crate::tree::Tree;
use crate::tree::varint;
use crate::{Context, Reply, Result};

const BY_NAME: u8 = 0;
const BY_SCORE: u8 = 1;
/// As in Redis, a set of integers up to this length is listed in their order.
const SORTED_INTEGERS_MAX: usize = 512;

/// An open hash, set or sorted set.
pub(super) struct Members(pub(super) Tree);

fn name_key(member: &[u8]) -> Vec<u8> {
    [
        &[BY_NAME][..],
        &crc32c::crc32c(member).to_be_bytes(),
        member,
    ]
    .concat()
}

fn score_key(score: &[u8], member: &[u8]) -> Vec<u8> {
    [&[BY_SCORE][..], score, member].concat()
}

pub(super) fn encode_score(score: f64) -> [u8; 8] {
    // Adding 0 turns -0 into 0.
    let bits = (score + 0.0).to_bits();
    if score < 0.0 { !bits } else { bits | 1 << 63 }.to_be_bytes()
}

/// A set's members have no score, and count as 1.
pub(super) fn decode_score(bytes: &[u8]) -> f64 {
    let bits = bytes.first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
    bits.map_or(1.0, |bits| {
        f64::from_bits(if bits >> 63 == 1 {
            bits ^ 1 << 63
        } else {
            !bits
        })
    })
}

fn insertion_and_value(stored: &Bytes) -> (u64, Bytes) {
    let mut at = 0;
    (varint(stored, &mut at), stored.slice(at..))
}

fn member_and_value((key, stored): (Bytes, Bytes)) -> (Bytes, Bytes) {
    (key.slice(5..), insertion_and_value(&stored).1)
}

pub(super) fn value_reply(value_type: ValueType, value: Bytes) -> Reply {
    match value_type {
        ValueType::Zset => decode_score(&value).into(),
        ValueType::Hash => value.into(),
        _ => Reply::Null,
    }
}

impl Members {
    pub(super) fn open(cx: &Context<'_, '_>, key: &[u8], value_type: ValueType) -> Result<Members> {
        Tree::open(cx, key, value_type).map(Members)
    }

    /// Stores a set or a sorted set in place of whatever the key holds, and returns its length.
    pub(super) fn store(
        cx: &mut Context<'_, '_>,
        key: &[u8],
        value_type: ValueType,
        scored: &[(Bytes, f64)],
    ) -> Result<Reply> {
        let mut new = Members(Tree::replacing(cx, key, value_type));
        for (member, score) in scored {
            new.set(
                cx,
                member,
                &encode_score(*score)[..if new.is_sorted() { 8 } else { 0 }],
            )?;
        }
        new.save(cx, scored.len())
    }

    /// Ends a command.
    pub(super) fn save(self, cx: &mut Context<'_, '_>, reply: impl Into<Reply>) -> Result<Reply> {
        self.0.save(cx).map(|()| reply.into())
    }

    fn is_sorted(&self) -> bool {
        self.0.value_type() == ValueType::Zset
    }

    pub(super) fn len(&self) -> u64 {
        self.0.len() >> u8::from(self.is_sorted())
    }

    pub(super) fn get(&self, cx: &Context<'_, '_>, member: &[u8]) -> Result<Option<Bytes>> {
        Ok(self
            .0
            .get(cx, &name_key(member))?
            .map(|stored| insertion_and_value(&stored).1))
    }

    pub(super) fn score(&self, cx: &Context<'_, '_>, member: &[u8]) -> Result<Option<f64>> {
        Ok(self.get(cx, member)?.map(|score| decode_score(&score)))
    }

    /// Looks up some members, and returns a reply for each.
    pub(super) fn each(
        &self,
        cx: &Context<'_, '_>,
        members: &[Bytes],
        reply: fn(Option<Bytes>) -> Reply,
    ) -> Result<Reply> {
        members
            .iter()
            .map(|member| self.get(cx, member).map(reply))
            .collect::<Result<_>>()
            .map(Reply::Array)
    }

    /// Returns the old value. As in Redis, an equal value counts as a change only in a hash.
    pub(super) fn set(
        &mut self,
        cx: &mut Context<'_, '_>,
        member: &[u8],
        value: &[u8],
    ) -> Result<Option<Bytes>> {
        check_size(cx, "element", member.len().max(value.len()))?;
        let key = name_key(member);
        let (insertion, old) = self
            .0
            .get(cx, &key)?
            .as_ref()
            .map(insertion_and_value)
            .unzip();
        if old.as_deref() == Some(value) && self.0.value_type() != ValueType::Hash {
            return Ok(old);
        }
        let mut stored = Vec::with_capacity(10 + value.len());
        prost::encoding::encode_varint(
            insertion.unwrap_or_else(|| self.0.next_insertion()),
            &mut stored,
        );
        stored.extend_from_slice(value);
        self.0.put(cx, &key, &stored)?;
        if self.is_sorted() {
            old.as_ref()
                .map(|old| self.0.remove(cx, &score_key(old, member)))
                .transpose()?;
            self.0.put(cx, &score_key(value, member), b"")?;
        }
        Ok(old)
    }

    pub(super) fn remove(&mut self, cx: &mut Context<'_, '_>, member: &[u8]) -> Result<bool> {
        let Some(stored) = self.0.remove(cx, &name_key(member))? else {
            return Ok(false);
        };
        if self.is_sorted() {
            self.0
                .remove(cx, &score_key(&insertion_and_value(&stored).1, member))?;
        }
        Ok(true)
    }

    /// Returns all members with their values.
    pub(super) fn all(&self, cx: &Context<'_, '_>) -> Result<Vec<(Bytes, Bytes)>> {
        Ok(self.step(cx, 0, usize::MAX, usize::MAX)?.0)
    }

    /// Returns members from a checksum on, and the next checksum or 0. They have the order that
    /// applications know from small collections in Redis.
    pub(super) fn step(
        &self,
        cx: &Context<'_, '_>,
        from: u32,
        count: usize,
        bytes_max: usize,
    ) -> Result<(Vec<(Bytes, Bytes)>, u32)> {
        let first = self
            .0
            .seek(cx, &[&[BY_NAME][..], &from.to_be_bytes()].concat())?
            .0;
        let mut found = Vec::<(Bytes, Bytes)>::new();
        let mut bytes = 0;
        let mut next = 0;
        self.0
            .visit(cx, first..self.len(), false, &mut |key, stored| {
                if (found.len() >= count || bytes >= bytes_max)
                    && found.last().is_some_and(|(last, _)| last[..5] != key[..5])
                {
                    next = crc32c::crc32c(&key[5..]);
                    return Ok(false);
                }
                bytes += key.len() + stored.len();
                found.push((key, stored));
                Ok(true)
            })?;
        cx.spend(found.len() * crate::context::KEY_WORK)?;
        found.sort_by_cached_key(|(_, stored)| varint(stored, &mut 0));
        let mut found = Vec::from_iter(found.into_iter().map(member_and_value));
        match self.0.value_type() {
            ValueType::Zset => cx.sort_by(&mut found, |one, other| {
                (&one.1, &one.0).cmp(&(&other.1, &other.0))
            })?,
            ValueType::Set
                if found.len() <= SORTED_INTEGERS_MAX
                    && found
                        .iter()
                        .all(|(member, _)| parse_integer(member).is_some()) =>
            {
                found.sort_by_cached_key(|(member, _)| parse_integer(member));
            }
            _ => {}
        }
        Ok((found, next))
    }

    /// Returns random members. If the count is negative, they may repeat.
    pub(super) fn sample(&self, cx: &Context<'_, '_>, count: i64) -> Result<Vec<(Bytes, Bytes)>> {
        let length = self.len() as usize;
        let wanted = count.unsigned_abs() as usize;
        if length == 0 || count >= length as i64 {
            return self.all(cx);
        }
        cx.spend(wanted.saturating_mul(crate::context::KEY_WORK))?;
        let chosen = match count < 0 {
            true => (0..wanted).map(|_| rand::random_range(0..length)).collect(),
            false => rand::seq::index::sample(&mut rand::rng(), length, wanted).into_vec(),
        };
        let one = |rank: usize| {
            Ok(member_and_value(
                self.0
                    .elements(cx, rank as u64..rank as u64 + 1, false)?
                    .remove(0),
            ))
        };
        chosen.into_iter().map(one).collect()
    }

    /// Returns how many members of a sorted set come before this score and name.
    pub(super) fn rank(&self, cx: &Context<'_, '_>, score: &[u8], member: &[u8]) -> Result<u64> {
        Ok(self.0.seek(cx, &score_key(score, member))?.0 - self.len())
    }

    /// Returns the members of a sorted set that have these ranks.
    pub(super) fn ranked(
        &self,
        cx: &Context<'_, '_>,
        ranks: Range<u64>,
        backwards: bool,
    ) -> Result<Vec<(Bytes, f64)>> {
        let found = self.0.elements(
            cx,
            self.len() + ranks.start..self.len() + ranks.end,
            backwards,
        )?;
        Ok(found
            .into_iter()
            .map(|(key, _)| (key.slice(9..), decode_score(&key[1..])))
            .collect())
    }

    /// Removes the members of a sorted set that have these ranks.
    pub(super) fn remove_ranked(
        &mut self,
        cx: &mut Context<'_, '_>,
        ranks: Range<u64>,
    ) -> Result<()> {
        if ranks == (0..self.len()) {
            return self.0.remove_ranks(cx, 0..self.0.len());
        }
        let removed = self.ranked(cx, ranks.clone(), false)?;
        let length = self.len();
        self.0
            .remove_ranks(cx, length + ranks.start..length + ranks.end)?;
        removed
            .iter()
            .try_for_each(|(member, _)| self.0.remove(cx, &name_key(member)).map(drop))
    }
}

pub(crate) fn length(
    cx: &mut Context<'_, '_>,
    args: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    Ok(Members::open(cx, &args[1], value_type)?.len().into())
}

pub(crate) fn contains(
    cx: &mut Context<'_, '_>,
    args: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    Ok(Members::open(cx, &args[1], value_type)?
        .get(cx, &args[2])?
        .is_some()
        .into())
}

pub(crate) fn remove_many(
    cx: &mut Context<'_, '_>,
    args: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    let mut members = Members::open(cx, &args[1], value_type)?;
    let removed = args[2..]
        .iter()
        .map(|member| members.remove(cx, member).map(u64::from))
        .sum::<Result<u64>>()?;
    members.save(cx, removed)
}

pub(crate) fn random(
    cx: &mut Context<'_, '_>,
    args: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    let Some(count) = args.get(2) else {
        return Ok(Members::open(cx, &args[1], value_type)?
            .sample(cx, 1)?
            .pop()
            .map(|(member, _)| member)
            .into());
    };
    ensure(
        value_type != ValueType::Set || args.len() == 3,
        "syntax error",
    )?;
    let count = within(count, -i64::MAX, i64::MAX)?;
    let mut words = Words(&args[3..]);
    let with_values = words.skip(if value_type == ValueType::Hash {
        "withvalues"
    } else {
        "withscores"
    });
    words.end()?;
    ensure(
        !with_values || count.abs() <= i64::MAX / 2,
        "value is out of range",
    )?;
    let chosen = Members::open(cx, &args[1], value_type)?
        .sample(cx, count)?
        .into_iter();
    Ok(match with_values {
        true => cx.pairs(
            chosen
                .map(|(member, value)| [member.into(), value_reply(value_type, value)])
                .collect(),
        ),
        false => Reply::array(chosen.map(|(member, _)| member)),
    })
}
