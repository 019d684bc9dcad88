//! Streams with their consumer groups, in one tree.
//!
//! | key in the tree | value |
//! | --- | --- |
//! | 0 · id | the fields and values, as an array in RESP |
//! | 1 | the last id · the highest deleted id · how many entries were added. It shares a page with the newest entries |
//! | 2 · group | the last delivered id · how many entries were read, or -1 |
//! | 3 · *group* · consumer | when it was last seen |
//! | 4 · *group* · id | a pending entry: when it was delivered · how often · to whom |
//! | 5 · *group* · *consumer* · id | nothing |
//!
//! Numbers are big-endian. A name in italics follows its length.

pub(crate) mod entries;
pub(crate) mod groups;
mod id;
pub(crate) mod info;
pub(crate) mod pending;
pub(crate) mod read;

use std::ops::Range;

use bytes::Buf as _;
use bytes::Bytes;
use cirrus_kv::tables::database_keys::past;
use cirrus_proto::v1::ValueType;

use self::id::Id;
use crate::arguments::shown;
use crate::ranks::{self, End};
use crate::tree::{Element, Lookup, Tree};
use crate::{Context, Error, Reply, Result};

const ENTRIES: u8 = 0;
const HEAD: u8 = 1;
const GROUPS: u8 = 2;
const CONSUMERS: u8 = 3;
const PENDING: u8 = 4;
const OWN_PENDING: u8 = 5;

fn key(region: u8, names: &[&[u8]], rest: &[u8]) -> Vec<u8> {
    let mut key = vec![region];
    for name in names {
        key.extend_from_slice(&(name.len() as u32).to_be_bytes());
        key.extend_from_slice(name);
    }
    key.extend_from_slice(rest);
    key
}

/// An open stream.
struct Stream {
    tree: Tree,
    length: u64,
    last_id: Id,
    max_deleted_id: Id,
    entries_added: i64,
}

/// How far a group has read.
#[derive(Clone, Copy)]
struct Group {
    last_id: Id,
    entries_read: Option<i64>,
}

impl Group {
    fn decode(mut stored: Bytes) -> Group {
        Group {
            last_id: stored.get_u128(),
            entries_read: Some(stored.get_i64()).filter(|read| *read >= 0),
        }
    }
}

/// An entry that was delivered, and not yet acknowledged.
struct Delivery {
    id: Id,
    at_ms: u64,
    count: u64,
    consumer: Bytes,
}

fn entry_reply(id: Id, fields: Option<Bytes>) -> Reply {
    Reply::pair(
        id::text(id),
        fields
            .as_ref()
            .and_then(Reply::decode)
            .map_or(Reply::NullArray, |(fields, _)| fields),
    )
}

impl Stream {
    fn open(context: &Context<'_, '_>, key: &[u8]) -> Result<Stream> {
        let tree = Tree::open(context, key, ValueType::Stream)?;
        let Lookup {
            rank: length,
            value: head,
        } = tree.seek(context, &[HEAD])?;
        let (last_id, max_deleted_id, entries_added) = head.map_or((0, 0, 0), |mut head| {
            (head.get_u128(), head.get_u128(), head.get_i64())
        });
        Ok(Stream {
            tree,
            length,
            last_id,
            max_deleted_id,
            entries_added,
        })
    }

    /// Opens a stream that must have a group. `suffix` ends the error.
    fn with_group(
        context: &Context<'_, '_>,
        key: &[u8],
        name: &[u8],
        suffix: &str,
    ) -> Result<(Stream, Group)> {
        let stream = Stream::open(context, key)?;
        let missing = || {
            Error::Reply(
                format!(
                    "NOGROUP No such key '{}' or consumer group '{}'{suffix}",
                    shown(key),
                    shown(name)
                )
                .into(),
            )
        };
        stream
            .group(context, name)?
            .map(|group| (stream, group))
            .ok_or_else(missing)
    }

    fn exists(&self) -> bool {
        !self.tree.is_empty()
    }

    fn put_head(&mut self, context: &mut Context<'_, '_>) -> Result<()> {
        self.tree.put(
            context,
            &[HEAD],
            &[
                &self.last_id.to_be_bytes()[..],
                &self.max_deleted_id.to_be_bytes(),
                &self.entries_added.to_be_bytes(),
            ]
            .concat(),
        )
    }

    /// Ends a command.
    fn save(self, context: &mut Context<'_, '_>, reply: impl Into<Reply>) -> Result<Reply> {
        self.tree.save(context).map(|()| reply.into())
    }

    /// Returns the ranks of a region's elements for these names.
    fn region(&self, context: &Context<'_, '_>, region: u8, names: &[&[u8]]) -> Result<Range<u64>> {
        let prefix = key(region, names, b"");
        self.tree.ranks_between(context, &prefix, &past(&prefix))
    }

    /// The same from one id to another, inclusive.
    fn span(
        &self,
        context: &Context<'_, '_>,
        region: u8,
        names: &[&[u8]],
        first: Id,
        last: Id,
    ) -> Result<Range<u64>> {
        self.tree.ranks_between(
            context,
            &key(region, names, &first.to_be_bytes()),
            &past(&key(region, names, &last.to_be_bytes())),
        )
    }

    fn ids(&self, context: &Context<'_, '_>, ranks: Range<u64>) -> Result<Vec<Id>> {
        Ok(self
            .tree
            .elements(context, ranks, End::Front)?
            .iter()
            .map(|element| id::of_key(&element.key))
            .collect())
    }

    /// Returns the id of the first or the last entry; 0 if there is none.
    fn edge_id(&self, context: &Context<'_, '_>, end: End) -> Result<Id> {
        Ok(self
            .ids(context, ranks::take(0..self.length, 1, end))?
            .pop()
            .unwrap_or(0))
    }

    fn entries(
        &self,
        context: &Context<'_, '_>,
        ranks: Range<u64>,
        from: End,
    ) -> Result<Vec<Reply>> {
        let found = self.tree.elements(context, ranks, from)?;
        context.spend(found.iter().map(|entry| 8 * entry.value.len()).sum())?;
        Ok(found
            .into_iter()
            .map(|entry| entry_reply(id::of_key(&entry.key), Some(entry.value)))
            .collect())
    }

    fn fields(&self, context: &Context<'_, '_>, id: Id) -> Result<Option<Bytes>> {
        let fields = self
            .tree
            .get(context, &key(ENTRIES, &[], &id.to_be_bytes()))?;
        context
            .spend(8 * fields.as_ref().map_or(0, Bytes::len))
            .map(|()| fields)
    }

    fn group(&self, context: &Context<'_, '_>, name: &[u8]) -> Result<Option<Group>> {
        Ok(self
            .tree
            .get(context, &key(GROUPS, &[], name))?
            .map(Group::decode))
    }

    fn put_group(
        &mut self,
        context: &mut Context<'_, '_>,
        name: &[u8],
        group: Group,
    ) -> Result<()> {
        self.tree.put(
            context,
            &key(GROUPS, &[], name),
            &[
                &group.last_id.to_be_bytes()[..],
                &group.entries_read.unwrap_or(-1).to_be_bytes(),
            ]
            .concat(),
        )
    }

    /// Returns a group's consumers, each with the time at which it was last seen.
    fn consumers(&self, context: &Context<'_, '_>, group: &[u8]) -> Result<Vec<(Bytes, u64)>> {
        let found = self.tree.elements(
            context,
            self.region(context, CONSUMERS, &[group])?,
            End::Front,
        )?;
        Ok(found
            .into_iter()
            .map(|Element { key, mut value }| (key.slice(5 + group.len()..), value.get_u64()))
            .collect())
    }

    /// Creates a consumer, or notes that it was seen unless that is more recent than
    /// `precision_ms`. Returns whether it is new.
    fn note_consumer(
        &mut self,
        context: &mut Context<'_, '_>,
        group: &[u8],
        consumer: &[u8],
        precision_ms: u64,
    ) -> Result<bool> {
        let key = key(CONSUMERS, &[group], consumer);
        let now_ms = context.now_ms();
        let seen_ms = self.tree.get(context, &key)?.map(|mut seen| seen.get_u64());
        if seen_ms.is_none_or(|seen_ms| now_ms.saturating_sub(seen_ms) > precision_ms) {
            self.tree.put(context, &key, &now_ms.to_be_bytes())?;
        }
        Ok(seen_ms.is_none())
    }

    fn delivery(
        &self,
        context: &Context<'_, '_>,
        group: &[u8],
        id: Id,
    ) -> Result<Option<Delivery>> {
        let stored = self
            .tree
            .get(context, &key(PENDING, &[group], &id.to_be_bytes()))?;
        Ok(stored.map(|mut stored| Delivery {
            id,
            at_ms: stored.get_u64(),
            count: stored.get_u64(),
            consumer: stored,
        }))
    }

    /// Returns the deliveries with these ranks, in either region of pending entries.
    fn deliveries(
        &self,
        context: &Context<'_, '_>,
        group: &[u8],
        ranks: Range<u64>,
    ) -> Result<Vec<Delivery>> {
        self.ids(context, ranks)?
            .into_iter()
            .filter_map(|id| self.delivery(context, group, id).transpose())
            .collect()
    }

    fn put_delivery(
        &mut self,
        context: &mut Context<'_, '_>,
        group: &[u8],
        delivery: &Delivery,
    ) -> Result<()> {
        let Delivery {
            id,
            at_ms,
            count,
            consumer,
        } = delivery;
        self.acknowledge(context, group, *id)?;
        self.tree.put(
            context,
            &key(PENDING, &[group], &id.to_be_bytes()),
            &[&at_ms.to_be_bytes()[..], &count.to_be_bytes(), consumer].concat(),
        )?;
        self.tree.put(
            context,
            &key(OWN_PENDING, &[group, consumer], &id.to_be_bytes()),
            b"",
        )
    }

    fn acknowledge(&mut self, context: &mut Context<'_, '_>, group: &[u8], id: Id) -> Result<bool> {
        let Some(stored) = self
            .tree
            .remove(context, &key(PENDING, &[group], &id.to_be_bytes()))?
        else {
            return Ok(false);
        };
        self.tree
            .remove(
                context,
                &key(OWN_PENDING, &[group, &stored[16..]], &id.to_be_bytes()),
            )
            .map(|_| true)
    }

    /// Returns how many entries were added up to an id, if deletions leave that known. `counted` is
    /// the group's own count of them. See "Consumer group lag" in Redis's documentation of XINFO
    /// GROUPS.
    fn entries_up_to(&self, id: Id, first_id: Id, counted: Option<i64>) -> Option<i64> {
        let has_gaps = self.length > 0 && self.max_deleted_id >= first_id;
        if self.entries_added == 0 {
            Some(0)
        } else if counted.is_some() && !(has_gaps && id <= self.max_deleted_id) {
            counted
        } else if id == self.last_id || self.length == 0 && id < self.last_id {
            Some(self.entries_added)
        } else {
            (!has_gaps && id <= first_id)
                .then(|| self.entries_added - self.length as i64 + i64::from(id == first_id))
        }
    }
}
