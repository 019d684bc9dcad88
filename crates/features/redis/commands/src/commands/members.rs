//! What hashes, sets and sorted sets have in common: members that are found by name.
//!
//! [`Members`] is any of the three. A sorted set also has the order of its scores. The commands
//! that all three share come last.
//!
//! # In the tree
//! | index | key | value |
//! | --- | --- | --- |
//! | by name | 0 · the name's CRC-32C · the name | the number of its insertion, as a varint · a field's value, nothing, or the score |
//! | by score, only in a sorted set | 1 · the score · the name | nothing |
//!
//! A score has 8 bytes that sort as the numbers do. The checksum orders the members so that a
//! number can be a scan's cursor.
//!
//! After `ZADD key 5 ann 3 bob`, and if the checksum of "ann" is the lower one, the tree is:
//!
//! | rank | key | value |
//! | --- | --- | --- |
//! | 0 | 0 · crc("ann") · "ann" | 1 · 5.0 |
//! | 1 | 0 · crc("bob") · "bob" | 2 · 3.0 |
//! | 2 | 1 · 3.0 · "bob" | |
//! | 3 | 1 · 5.0 · "ann" | |
//!
//! Both indexes have one element for each member, and that by name comes first. A sorted set of
//! `n` members therefore has its rank `r` at the tree's rank `n + r`.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use cirrus_proto::v1::ValueType;
use prost::encoding::encode_varint;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use crate::arguments::{Words, integer_between, parse_integer};
use crate::context::{ELEMENT_WORK, KEY_WORK};
use crate::error::ensure;
use crate::large::{Shape, stream_range};
use crate::ranks::End;
use crate::tree::{Element, Tree, VARINT_BYTES_MAX, read_varint};
use crate::{Context, Error, Reply, Result};

/// The first byte of a key in the tree, which says to which index it belongs.
const BY_NAME: u8 = 0;
const BY_SCORE: u8 = 1;

const CHECKSUM_BYTES: usize = 4;
const SCORE_BYTES: usize = 8;
/// Where the name begins in a key of each index.
const NAME_KEY_PREFIX_BYTES: usize = 1 + CHECKSUM_BYTES;
const SCORE_KEY_PREFIX_BYTES: usize = 1 + SCORE_BYTES;

const SIGN_BIT: u64 = 1 << 63;

/// As in Redis, a set of integers up to this length is listed in their order.
const SORTED_INTEGERS_MAX: usize = 512;

/// From this many members on, a removal passes the tree once, instead of once for each.
const BULK_REMOVAL_FROM: usize = 16;
/// The removal of a range has about this much of its members in memory at a time.
const REMOVAL_BATCH_BYTES: usize = 16 << 20;
/// If a sample has at least one of this many members, it meets most leaves anyway.
const DENSE_SAMPLE_SPACING: usize = 16;

/// A score as bytes that sort as the numbers do.
pub(super) type EncodedScore = [u8; SCORE_BYTES];

pub(super) fn encode_score(score: f64) -> EncodedScore {
    // Adding 0 turns -0 into 0.
    let bits = (score + 0.0).to_bits();

    // The bits of a double grow with its magnitude. Those of a negative one are inverted, which
    // reverses their order and clears the sign bit. All others get that bit, and so come later.
    let sortable = if score < 0.0 { !bits } else { bits | SIGN_BIT };
    sortable.to_be_bytes()
}

/// Reads the score with which some bytes begin. A set's members have none, and count as 1.
pub(super) fn decode_score(bytes: &[u8]) -> f64 {
    let Some(encoded) = bytes.first_chunk() else {
        return 1.0;
    };

    let sortable = u64::from_be_bytes(*encoded);
    let is_negative = sortable & SIGN_BIT == 0;
    let bits = if is_negative {
        !sortable
    } else {
        sortable ^ SIGN_BIT
    };
    f64::from_bits(bits)
}

/// Returns a member's key in the index by name.
fn name_key(name: &[u8]) -> Vec<u8> {
    checksum_key(crc32c::crc32c(name), name)
}

fn name_keys<'n>(
    context: &Context<'_, '_>,
    names: impl Iterator<Item = &'n Bytes>,
) -> Result<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    for name in names {
        context.spend(ELEMENT_WORK + name.len())?;
        keys.push(name_key(name));
    }
    Ok(keys)
}

fn checksum_key(checksum: u32, name: &[u8]) -> Vec<u8> {
    [&[BY_NAME][..], &checksum.to_be_bytes(), name].concat()
}

/// Returns a member's key in the index by score.
fn score_key(encoded_score: &[u8], name: &[u8]) -> Vec<u8> {
    [&[BY_SCORE][..], encoded_score, name].concat()
}

/// What the index by name holds for a member.
struct Record {
    /// Members that were added later have higher numbers.
    insertion: u64,
    value: Bytes,
}

impl Record {
    fn decode(stored: &Bytes) -> Record {
        let mut offset = 0;
        let insertion = read_varint(stored, &mut offset);
        Record {
            insertion,
            value: stored.slice(offset..),
        }
    }

    /// Decodes only the number of the insertion.
    fn insertion_of(stored: &[u8]) -> u64 {
        read_varint(stored, &mut 0)
    }

    fn encode(insertion: u64, value: &[u8]) -> Vec<u8> {
        let mut stored = Vec::with_capacity(VARINT_BYTES_MAX + value.len());
        encode_varint(insertion, &mut stored);
        stored.extend_from_slice(value);
        stored
    }
}

/// A field of a hash, or a member of a set or a sorted set.
pub(super) struct Member {
    pub(super) name: Bytes,
    /// A field's value, nothing in a set, or an [`EncodedScore`].
    pub(super) value: Bytes,
}

impl Member {
    /// Decodes an element of the index by name.
    pub(super) fn decode(element: Element) -> Member {
        Member {
            name: element.key.slice(NAME_KEY_PREFIX_BYTES..),
            value: Record::decode(&element.value).value,
        }
    }
}

/// A member with its score.
pub(super) struct ScoredMember {
    pub(super) name: Bytes,
    pub(super) score: f64,
}

impl ScoredMember {
    /// Decodes an element of the index by score.
    pub(super) fn decode(element: Element) -> ScoredMember {
        ScoredMember {
            name: element.key.slice(SCORE_KEY_PREFIX_BYTES..),
            score: decode_score(&element.key[1..]),
        }
    }
}

/// What one step of a scan has found.
pub(super) struct ScanStep {
    pub(super) members: Vec<Member>,
    /// The checksum at which the next step begins; 0 after the last one.
    pub(super) next_cursor: u32,
}

/// An open hash, set or sorted set. After a change it must be [saved](Members::save).
pub(super) struct Members {
    tree: Tree,
}

impl Members {
    /// Opens a key. If it is missing, there are no members.
    pub(super) fn open(
        context: &Context<'_, '_>,
        key: &[u8],
        value_type: ValueType,
    ) -> Result<Members> {
        let tree = Tree::open(context, key, value_type)?;
        Ok(Members::from_tree(tree))
    }

    /// Wraps a tree that was opened as one of the three types.
    pub(super) fn from_tree(tree: Tree) -> Members {
        debug_assert!(
            matches!(
                tree.value_type(),
                ValueType::Hash | ValueType::Set | ValueType::Zset
            ),
            "only hashes, sets and sorted sets have members"
        );
        Members { tree }
    }

    /// Stores a set in place of whatever the key holds.
    pub(super) fn store_set<'n>(
        context: &mut Context<'_, '_>,
        key: &[u8],
        names: impl IntoIterator<Item = &'n Bytes>,
    ) -> Result<()> {
        let mut set = Members::from_tree(Tree::replacing(context, key, ValueType::Set));
        for name in names {
            set.add(context, name)?;
        }
        set.save(context)
    }

    /// Stores the changes, or removes the key if no member is left.
    pub(super) fn save(self, context: &mut Context<'_, '_>) -> Result<()> {
        self.tree.save(context)
    }

    fn has_score_index(&self) -> bool {
        self.tree.value_type() == ValueType::Zset
    }

    pub(super) fn len(&self) -> u64 {
        if self.has_score_index() {
            self.tree.len() / 2
        } else {
            self.tree.len()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a member's [value](Member::value).
    pub(super) fn get(&self, context: &Context<'_, '_>, name: &[u8]) -> Result<Option<Bytes>> {
        let stored = self.tree.get(context, &name_key(name))?;
        Ok(stored.map(|stored| Record::decode(&stored).value))
    }

    pub(super) fn contains(&self, context: &Context<'_, '_>, name: &[u8]) -> Result<bool> {
        Ok(self.get(context, name)?.is_some())
    }

    /// Returns a member's score. Those of a set count as 1.
    pub(super) fn score(&self, context: &Context<'_, '_>, name: &[u8]) -> Result<Option<f64>> {
        let value = self.get(context, name)?;
        Ok(value.as_deref().map(decode_score))
    }

    /// Looks up some members, and returns an array with a reply for the value of each.
    pub(super) fn reply_for_each(
        &self,
        context: &Context<'_, '_>,
        names: &[Bytes],
        to_reply: impl Fn(Option<Bytes>) -> Reply,
    ) -> Result<Reply> {
        let mut replies = Vec::new();
        for name in names {
            let value = self.get(context, name)?;
            replies.push(to_reply(value));
        }
        Ok(Reply::Array(replies))
    }

    /// Adds a member to a set, and returns whether it is new.
    pub(super) fn add(&mut self, context: &mut Context<'_, '_>, name: &[u8]) -> Result<bool> {
        let old_value = self.put(context, name, b"")?;
        Ok(old_value.is_none())
    }

    /// Adds a member, or replaces its [value](Member::value). Returns the old value.
    pub(super) fn put(
        &mut self,
        context: &mut Context<'_, '_>,
        name: &[u8],
        value: &[u8],
    ) -> Result<Option<Bytes>> {
        debug_assert!(
            !self.has_score_index() || value.len() == SCORE_BYTES,
            "the value of a sorted set's member must be an encoded score"
        );
        context.check_size("element", name.len().max(value.len()))?;

        let key = name_key(name);
        let path = self.tree.find(context, &key)?;
        let old = path.lookup.value.as_ref().map(Record::decode);

        // As in Redis, an equal value counts as a change only in a hash.
        let is_equal = old.as_ref().is_some_and(|old| old.value == value);
        if is_equal && self.tree.value_type() != ValueType::Hash {
            return Ok(old.map(|old| old.value));
        }

        // A member keeps its place in the order of insertion when its value changes.
        let insertion = match &old {
            Some(old) => old.insertion,
            None => self.tree.next_insertion(),
        };
        self.tree
            .put_at(context, path, &key, &Record::encode(insertion, value))?;

        if self.has_score_index() {
            if let Some(old) = &old {
                self.tree.remove(context, &score_key(&old.value, name))?;
            }
            self.tree.put(context, &score_key(value, name), b"")?;
        }
        Ok(old.map(|old| old.value))
    }

    /// Removes a member, and returns whether it existed.
    pub(super) fn remove(&mut self, context: &mut Context<'_, '_>, name: &[u8]) -> Result<bool> {
        let Some(stored) = self.tree.remove(context, &name_key(name))? else {
            return Ok(false);
        };

        if self.has_score_index() {
            let encoded_score = Record::decode(&stored).value;
            self.tree
                .remove(context, &score_key(&encoded_score, name))?;
        }
        Ok(true)
    }

    /// Removes members, and returns how many of them existed.
    pub(super) fn remove_all<'n>(
        &mut self,
        context: &mut Context<'_, '_>,
        names: impl ExactSizeIterator<Item = &'n Bytes>,
    ) -> Result<u64> {
        let length_before = self.len();
        if names.len() < BULK_REMOVAL_FROM {
            for name in names {
                self.remove(context, name)?;
            }
            return Ok(length_before - self.len());
        }

        let has_score_index = self.has_score_index();
        let mut score_keys = Vec::new();
        let mut note_score = |key: &[u8], record: &[u8]| {
            if has_score_index {
                let encoded_score = &record[record.len() - SCORE_BYTES..];
                score_keys.push(score_key(encoded_score, &key[NAME_KEY_PREFIX_BYTES..]));
            }
        };
        let name_keys = name_keys(context, names)?;
        self.tree.remove_keys(context, name_keys, &mut note_score)?;
        self.tree.remove_keys(context, score_keys, &mut |_, _| {})?;
        Ok(length_before - self.len())
    }

    /// Returns all members, in the order of [`Self::scan`].
    pub(super) fn all(&self, context: &Context<'_, '_>) -> Result<Vec<Member>> {
        let step = self.scan(context, 0, usize::MAX, usize::MAX)?;
        Ok(step.members)
    }

    /// Like [`Tree::is_streamed`].
    pub(super) fn is_streamed(&self, context: &Context<'_, '_>) -> bool {
        self.tree.is_streamed(context, &(0..self.len()))
    }

    /// Streams the index by name as the command's reply.
    pub(super) fn stream(self, context: &mut Context<'_, '_>, shape: Shape) -> Reply {
        let ranks = 0..self.len();
        stream_range(context, self.tree, ranks, End::Front, shape)
    }

    /// Returns the members from a checksum on, until there are about `count` of them, or about
    /// `bytes_max`. They have the order that applications know from small collections in Redis.
    pub(super) fn scan(
        &self,
        context: &Context<'_, '_>,
        cursor: u32,
        count: usize,
        bytes_max: usize,
    ) -> Result<ScanStep> {
        let first_rank = self.tree.seek(context, &checksum_key(cursor, b""))?.rank;
        let ranks = first_rank..self.len();

        let mut found: Vec<Element> = Vec::new();
        let mut found_bytes = 0;
        let mut next_cursor = 0;
        self.tree
            .visit(context, ranks, End::Front, &mut |element| {
                // A cursor cannot point between two members with the same checksum.
                let is_enough = found.len() >= count || found_bytes >= bytes_max;
                if is_enough
                    && let Some(previous) = found.last()
                    && !have_same_checksum(previous, &element)
                {
                    next_cursor = crc32c::crc32c(&element.key[NAME_KEY_PREFIX_BYTES..]);
                    return Ok(ControlFlow::Break(()));
                }

                found_bytes += element.key.len() + element.value.len();
                found.push(element);
                Ok(ControlFlow::Continue(()))
            })?;

        Ok(ScanStep {
            members: self.in_redis_order(context, found)?,
            next_cursor,
        })
    }

    /// Decodes elements of the index by name, and orders them: a sorted set by score and name, a
    /// small set of integers by value, and anything else by insertion.
    fn in_redis_order(
        &self,
        context: &Context<'_, '_>,
        mut elements: Vec<Element>,
    ) -> Result<Vec<Member>> {
        context.spend(elements.len() * ELEMENT_WORK)?;
        context.spend_time(elements.len() * ELEMENT_WORK)?;
        elements.sort_by_cached_key(|element| Record::insertion_of(&element.value));
        let mut members: Vec<Member> = elements.into_iter().map(Member::decode).collect();

        match self.tree.value_type() {
            ValueType::Zset => context.sort_by(&mut members, |one, other| {
                (&one.value, &one.name).cmp(&(&other.value, &other.name))
            })?,
            ValueType::Set if are_few_integers(&members) => {
                members.sort_by_cached_key(|member| parse_integer(&member.name));
            }
            _ => {}
        }
        Ok(members)
    }

    /// Returns up to `count` distinct random members. For a negative count, returns that many,
    /// which may repeat.
    pub(super) fn sample(&self, context: &Context<'_, '_>, count: i64) -> Result<Vec<Member>> {
        let length = self.len() as usize;
        if length == 0 || count >= length as i64 {
            return self.all(context);
        }

        // The work is counted first, since a negative count may be too large to allocate.
        let sample_size = count.unsigned_abs() as usize;
        context.spend(sample_size.saturating_mul(KEY_WORK))?;
        let mut generator = context.next_generator();
        let ranks: Vec<usize> = if count < 0 {
            (0..sample_size)
                .map(|_| generator.random_range(0..length))
                .collect()
        } else {
            rand::seq::index::sample(&mut generator, length, sample_size).into_vec()
        };

        if count > 1 && sample_size >= length / DENSE_SAMPLE_SPACING {
            let mut members = self.pick_in_one_pass(context, &ranks)?;
            members.shuffle(&mut generator);
            return Ok(members);
        }

        let mut members = Vec::new();
        for rank in ranks {
            let rank = rank as u64;
            let mut elements = self.tree.elements(context, rank..rank + 1, End::Front)?;
            members.push(Member::decode(elements.remove(0)));
        }
        Ok(members)
    }

    /// Returns the members with these distinct ranks, in the tree's order.
    fn pick_in_one_pass(&self, context: &Context<'_, '_>, ranks: &[usize]) -> Result<Vec<Member>> {
        let mut is_picked = vec![false; self.len() as usize];
        for rank in ranks {
            is_picked[*rank] = true;
        }

        let mut decisions = is_picked.into_iter();
        let mut members = Vec::with_capacity(ranks.len());
        let mut work_kept = context.work_spent();
        let mut pick = |element: Element| {
            if decisions.next() == Some(true) {
                // Copies let go of the pages.
                members.push(Member::decode(Element {
                    key: Bytes::copy_from_slice(&element.key),
                    value: Bytes::copy_from_slice(&element.value),
                }));
                work_kept = context.work_spent();
            }
            context.release_work(work_kept);
            Ok(ControlFlow::Continue(()))
        };
        self.tree
            .visit(context, 0..self.len(), End::Front, &mut pick)?;
        Ok(members)
    }
}

/// Compares two elements of the index by name.
fn have_same_checksum(one: &Element, other: &Element) -> bool {
    one.key[..NAME_KEY_PREFIX_BYTES] == other.key[..NAME_KEY_PREFIX_BYTES]
}

fn are_few_integers(members: &[Member]) -> bool {
    let is_integer = |member: &Member| parse_integer(&member.name).is_some();
    members.len() <= SORTED_INTEGERS_MAX && members.iter().all(is_integer)
}

/// Only for sorted sets, whose members are ranked by score, and then by name.
impl Members {
    /// Stores a sorted set in place of whatever the key holds.
    pub(super) fn store_sorted_set(
        context: &mut Context<'_, '_>,
        key: &[u8],
        members: &[ScoredMember],
    ) -> Result<()> {
        let mut set = Members::from_tree(Tree::replacing(context, key, ValueType::Zset));
        for member in members {
            set.insert(context, &member.name, member.score)?;
        }
        set.save(context)
    }

    /// Looks up some members, and returns an array with a reply for the score of each.
    pub(super) fn reply_for_each_score(
        &self,
        context: &Context<'_, '_>,
        names: &[Bytes],
        to_reply: impl Fn(Option<f64>) -> Reply,
    ) -> Result<Reply> {
        self.reply_for_each(context, names, |value| {
            to_reply(value.as_deref().map(decode_score))
        })
    }

    /// Adds a member, or changes its score. Returns the old score.
    pub(super) fn insert(
        &mut self,
        context: &mut Context<'_, '_>,
        name: &[u8],
        score: f64,
    ) -> Result<Option<f64>> {
        let old_value = self.put(context, name, &encode_score(score))?;
        Ok(old_value.as_deref().map(decode_score))
    }

    /// Returns how many members come before this score and name.
    pub(super) fn rank(&self, context: &Context<'_, '_>, score: f64, name: &[u8]) -> Result<u64> {
        self.count_before(context, &score_key(&encode_score(score), name))
    }

    /// Returns how many members have a lower score. The bound need not be a valid number.
    pub(super) fn count_below(
        &self,
        context: &Context<'_, '_>,
        bound: EncodedScore,
    ) -> Result<u64> {
        self.count_before(context, &score_key(&bound, b""))
    }

    fn count_before(&self, context: &Context<'_, '_>, score_key: &[u8]) -> Result<u64> {
        debug_assert!(self.has_score_index(), "only a sorted set has ranks");
        let rank_in_tree = self.tree.seek(context, score_key)?.rank;
        Ok(rank_in_tree - self.len())
    }

    /// Returns the members that have these ranks, beginning at one end.
    pub(super) fn range(
        &self,
        context: &Context<'_, '_>,
        ranks: Range<u64>,
        from: End,
    ) -> Result<Vec<ScoredMember>> {
        let ranks_in_tree = self.ranks_in_tree(&ranks);
        let elements = self.tree.elements(context, ranks_in_tree, from)?;
        Ok(elements.into_iter().map(ScoredMember::decode).collect())
    }

    /// Like [`Tree::is_streamed`].
    pub(super) fn is_range_streamed(&self, context: &Context<'_, '_>, ranks: &Range<u64>) -> bool {
        self.tree.is_streamed(context, ranks)
    }

    /// Streams a range of the index by score as the command's reply.
    pub(super) fn stream_by_score(
        self,
        context: &mut Context<'_, '_>,
        ranks: Range<u64>,
        from: End,
        shape: Shape,
    ) -> Reply {
        let ranks_in_tree = self.ranks_in_tree(&ranks);
        stream_range(context, self.tree, ranks_in_tree, from, shape)
    }

    /// Removes the members that have these ranks.
    pub(super) fn remove_range(
        &mut self,
        context: &mut Context<'_, '_>,
        ranks: Range<u64>,
    ) -> Result<()> {
        // A whole tree goes in constant time.
        if ranks == (0..self.len()) {
            return self.tree.remove_ranks(context, 0..self.tree.len());
        }

        let work_before = context.work_spent();
        let mut remaining = ranks;
        while !remaining.is_empty() {
            remaining.end -= self.remove_batch(context, &remaining)?;
            context.release_work(work_before);
        }
        Ok(())
    }

    /// Removes the first members with these ranks, and returns their number.
    fn remove_batch(&mut self, context: &mut Context<'_, '_>, ranks: &Range<u64>) -> Result<u64> {
        let ranks_in_tree = self.ranks_in_tree(ranks);
        let first_rank = ranks_in_tree.start;
        let tree = &mut self.tree;
        let elements =
            tree.elements_within(context, ranks_in_tree, End::Front, REMOVAL_BATCH_BYTES)?;
        let removed: Vec<_> = elements.into_iter().map(ScoredMember::decode).collect();
        let count = removed.len() as u64;
        assert!(count > 0, "the ranks must exist");

        // The index by score comes first, since its ranks shift with each name that is removed.
        tree.remove_ranks(context, first_rank..first_rank + count)?;

        if removed.len() >= BULK_REMOVAL_FROM {
            let keys = name_keys(context, removed.iter().map(|member| &member.name))?;
            tree.remove_keys(context, keys, &mut |_, _| {})?;
        } else {
            for member in &removed {
                tree.remove(context, &name_key(&member.name))?;
            }
        }
        Ok(count)
    }

    /// Returns where some of the set's ranks are in the tree: after the index by name.
    fn ranks_in_tree(&self, ranks: &Range<u64>) -> Range<u64> {
        debug_assert!(self.has_score_index(), "only a sorted set has ranks");
        let name_count = self.len();
        name_count + ranks.start..name_count + ranks.end
    }
}

/// Returns the reply for a member's [value](Member::value).
pub(super) fn value_reply(value_type: ValueType, value: Bytes) -> Reply {
    match value_type {
        ValueType::Zset => decode_score(&value).into(),
        ValueType::Hash => value.into(),
        _ => Reply::Null,
    }
}

/// `HLEN key`, `SCARD key` and `ZCARD key`
pub(crate) fn length(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    let members = Members::open(context, &arguments[1], value_type)?;
    Ok(members.len().into())
}

/// `HEXISTS key field` and `SISMEMBER key member`
pub(crate) fn contains(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    let members = Members::open(context, &arguments[1], value_type)?;
    let is_member = members.contains(context, &arguments[2])?;
    Ok(is_member.into())
}

/// `HDEL`, `SREM` and `ZREM`, each with `key member [member ...]`
pub(crate) fn remove_many(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    let mut members = Members::open(context, &arguments[1], value_type)?;
    let removed_count = members.remove_all(context, arguments[2..].iter())?;

    members.save(context)?;
    Ok(removed_count.into())
}

/// `HRANDFIELD key [count [WITHVALUES]]`, `SRANDMEMBER key [count]` and
/// `ZRANDMEMBER key [count [WITHSCORES]]`
pub(crate) fn random(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    let options = RandomOptions::parse(&arguments[2..], value_type)?;
    let members = Members::open(context, &arguments[1], value_type)?;

    // Without a count, the reply is one member and not an array.
    let Some(options) = options else {
        let chosen = members.sample(context, 1)?.pop();
        return Ok(chosen.map(|member| member.name).into());
    };

    let chosen = members.sample(context, options.count)?.into_iter();
    if !options.with_values {
        return Ok(Reply::array(chosen.map(|member| member.name)));
    }
    let pairs = chosen.map(|member| [member.name.into(), value_reply(value_type, member.value)]);
    Ok(context.pairs_reply(pairs.collect()))
}

/// What follows the key in a command for random members.
struct RandomOptions {
    /// If it is negative, members may repeat.
    count: i64,
    with_values: bool,
}

impl RandomOptions {
    /// Returns `None` if nothing follows.
    fn parse(words: &[Bytes], value_type: ValueType) -> Result<Option<RandomOptions>> {
        let [count, options @ ..] = words else {
            return Ok(None);
        };
        if value_type == ValueType::Set && !options.is_empty() {
            return Err(Error::SYNTAX);
        }
        let count = integer_between(count, -i64::MAX, i64::MAX)?;

        let keyword = match value_type {
            ValueType::Hash => "withvalues",
            _ => "withscores",
        };
        let mut options = Words(options);
        let with_values = options.accept(keyword);
        options.expect_end()?;

        // With values, the reply has twice as many elements.
        if with_values {
            ensure(count.abs() <= i64::MAX / 2, "value is out of range")?;
        }
        Ok(Some(RandomOptions { count, with_values }))
    }
}
