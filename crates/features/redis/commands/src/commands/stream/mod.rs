//! Streams with their consumer groups, in one tree.
//!
//! [`Stream`] reads and changes that tree, and [`layout`] encodes its elements. The commands are in
//! the other modules.
//!
//! # In the tree
//! | element | key | value |
//! | --- | --- | --- |
//! | an entry | 0 · id | the fields and values, as an array in RESP |
//! | the head | 1 | the last id · the highest deleted id · how many entries were added |
//! | a group | 2 · group | the last delivered id · how many entries were read, or -1 |
//! | a consumer | 3 · *group* · consumer | when it was last seen |
//! | a pending entry, by id | 4 · *group* · id | when it was delivered · how often · to whom |
//! | the same, by consumer | 5 · *group* · *consumer* · id | nothing |
//!
//! Numbers are big-endian. A name in italics follows its length. The head comes right after the
//! entries, so that it shares a page with the newest ones.
//!
//! # An example
//! These commands run at the time 900:
//!
//! ```text
//! XADD jobs 1-0 task wash
//! XADD jobs 2-0 task dry
//! XADD jobs 3-0 task fold
//! XGROUP CREATE jobs crew 0
//! XREADGROUP GROUP crew bob COUNT 1 STREAMS jobs >
//! XREADGROUP GROUP crew ann COUNT 1 STREAMS jobs >
//! ```
//!
//! | rank | key | value | meaning |
//! | --- | --- | --- | --- |
//! | 0 | 0 · 1-0 | task wash | |
//! | 1 | 0 · 2-0 | task dry | |
//! | 2 | 0 · 3-0 | task fold | |
//! | 3 | 1 | 3-0 · 0-0 · 3 | Three entries were added, and none deleted. |
//! | 4 | 2 · "crew" | 2-0 · 2 | The group has read two of them. |
//! | 5 | 3 · *"crew"* · "ann" | 900 | |
//! | 6 | 3 · *"crew"* · "bob" | 900 | |
//! | 7 | 4 · *"crew"* · 1-0 | 900 · 1 · "bob" | 1-0 was delivered once, to bob. |
//! | 8 | 4 · *"crew"* · 2-0 | 900 · 1 · "ann" | |
//! | 9 | 5 · *"crew"* · *"ann"* · 2-0 | | |
//! | 10 | 5 · *"crew"* · *"bob"* · 1-0 | | |
//!
//! - **Counting** takes only ranks. The stream's length is the rank of the head, 3. The keys that
//!   begin with 4 · *"crew"* have the ranks 7..9, so the group has two pending entries.
//! - **Acknowledging** 1-0 removes rank 7, whose value names bob, and so leads to rank 10. The
//!   entry itself stays.
//! - **Deleting** 1-0 removes rank 0, and notes its id in the head. It is still pending.
//!
//! # Invariants
//! 1. A stream exists if and only if it has a head. Unlike other collections, it therefore outlives
//!    its last entry.
//! 2. The entries come first, so they have the ranks from 0 up to that of the head.
//! 3. An entry's id is above 0-0, and not above the head's last id.
//! 4. A pending entry is in both of its indexes, and its group and its consumer exist. The entry
//!    itself may have been deleted or trimmed.

pub(crate) mod entries;
pub(crate) mod groups;
pub(crate) mod id;
pub(crate) mod info;
mod layout;
pub(crate) mod pending;
pub(crate) mod read;
mod trim;

use std::ops::Range;

use bytes::{Buf as _, Bytes};
use cirrus_kv::tables::database_keys::past;
use cirrus_proto::v1::ValueType;

use self::id::Id;
use self::layout::{Group, HEAD_KEY, Head, PendingEntry, Region};
use super::members::Member;
use crate::arguments::{integer, shown};
use crate::context::ELEMENT_WORK;
use crate::error::ensure;
use crate::ranks::{self, End};
use crate::tree::{CollectionReader, Element, Tree};
use crate::{Context, Error, Reply, Result, request};

/// An open stream. After a change it must be [saved](Stream::save).
struct Stream {
    tree: Tree,
    /// The number of entries.
    length: u64,
    /// A change reaches the tree with [`Stream::put_head`].
    head: Head,
}

/// A group with its name.
struct NamedGroup {
    name: Bytes,
    group: Group,
}

/// A member of a group.
struct Consumer {
    name: Bytes,
    seen_at_ms: u64,
}

/// Returns the number of a stream's entries; `None` if a page is not available.
pub(super) fn length_of(stream: &CollectionReader<'_>) -> Option<u64> {
    stream.rank_of(HEAD_KEY)
}

/// Returns an entry for people: its id as the name, and its fields and values with spaces between.
pub(super) fn entry_as_member(mut entry: Element) -> Option<Member> {
    let words = request::take(&mut entry.value).ok()?;
    let words: Vec<&[u8]> = words.iter().map(|word| &word[..]).collect();
    Some(Member {
        name: Id::of_key(&entry.key).text(),
        value: Bytes::from(words.join(&b' ')),
    })
}

/// Opening and saving.
impl Stream {
    /// Opens a key. If it is missing, the stream is empty, and does not [exist](Self::exists).
    fn open(context: &Context<'_, '_>, key: &[u8]) -> Result<Stream> {
        let tree = Tree::open(context, key, ValueType::Stream)?;
        let head = tree.seek(context, HEAD_KEY)?;
        Ok(Stream {
            tree,
            length: head.rank,
            head: head.value.map(Head::decode).unwrap_or_default(),
        })
    }

    /// Like [`Self::open`], but fails with this message if the key is missing.
    fn open_existing(context: &Context<'_, '_>, key: &[u8], message: &str) -> Result<Stream> {
        let stream = Stream::open(context, key)?;
        ensure(stream.exists(), message)?;
        Ok(stream)
    }

    fn exists(&self) -> bool {
        !self.tree.is_empty()
    }

    /// Writes the head, which creates the stream if it does not exist.
    fn put_head(&mut self, context: &mut Context<'_, '_>) -> Result<()> {
        self.tree.put(context, HEAD_KEY, &self.head.encode())
    }

    /// Stores the changes, if there are any.
    fn save(self, context: &mut Context<'_, '_>) -> Result<()> {
        self.tree.save(context)
    }
}

/// Ranks in the tree.
impl Stream {
    /// Returns the ranks of a region's elements.
    fn ranks(&self, context: &Context<'_, '_>, region: Region<'_>) -> Result<Range<u64>> {
        let prefix = region.prefix();
        self.tree.ranks_between(context, &prefix, &past(&prefix))
    }

    /// Returns the number of a region's elements.
    fn count(&self, context: &Context<'_, '_>, region: Region<'_>) -> Result<u64> {
        let ranks = self.ranks(context, region)?;
        Ok(ranks.end - ranks.start)
    }

    /// Returns the ranks of a region's elements from one id to another, inclusive.
    fn ranks_between(
        &self,
        context: &Context<'_, '_>,
        region: Region<'_>,
        first: Id,
        last: Id,
    ) -> Result<Range<u64>> {
        let start = region.id_key(first);
        let end = past(&region.id_key(last));
        self.tree.ranks_between(context, &start, &end)
    }

    /// Returns the ranks of a region's first `count` elements after an id.
    fn ranks_after(
        &self,
        context: &Context<'_, '_>,
        region: Region<'_>,
        after: Id,
        count: u64,
    ) -> Result<Range<u64>> {
        let Some(first) = after.successor() else {
            return Ok(0..0);
        };
        let following = self.ranks_between(context, region, first, Id::MAX)?;
        Ok(ranks::take(following, count, End::Front))
    }

    /// Returns the ids of the entries or pending entries with these ranks.
    fn ids(&self, context: &Context<'_, '_>, ranks: Range<u64>) -> Result<Vec<Id>> {
        let elements = self.tree.elements(context, ranks, End::Front)?;
        let ids = elements.iter().map(|element| Id::of_key(&element.key));
        Ok(ids.collect())
    }

    /// Returns the id at one end of these ranks; `None` if they are empty.
    fn id_at_end(
        &self,
        context: &Context<'_, '_>,
        ranks: Range<u64>,
        end: End,
    ) -> Result<Option<Id>> {
        let mut ids = self.ids(context, ranks::take(ranks, 1, end))?;
        Ok(ids.pop())
    }
}

/// The entries.
impl Stream {
    /// Returns the id of the oldest or the newest entry; 0-0 if there is none.
    fn edge_id(&self, context: &Context<'_, '_>, end: End) -> Result<Id> {
        let id = self.id_at_end(context, 0..self.length, end)?;
        Ok(id.unwrap_or(Id::ZERO))
    }

    /// Returns a reply for each of the entries with these ranks, beginning at one end, until they
    /// have about `bytes_target`.
    fn entry_replies(
        &self,
        context: &Context<'_, '_>,
        ranks: Range<u64>,
        from: End,
        bytes_target: usize,
    ) -> Result<Vec<Reply>> {
        let entries = self
            .tree
            .elements_within(context, ranks, from, bytes_target)?;

        let work = entries.iter().map(|entry| decoding_work(&entry.value));
        context.spend(work.sum())?;
        Ok(entries.into_iter().map(decode_entry).collect())
    }

    /// Returns an entry's fields and values, in RESP; `None` if there is no such entry.
    fn fields(&self, context: &Context<'_, '_>, id: Id) -> Result<Option<Bytes>> {
        let fields = self.tree.get(context, &Region::ENTRIES.id_key(id))?;
        context.spend(fields.as_deref().map_or(0, decoding_work))?;
        Ok(fields)
    }

    /// Adds an entry after all others, and writes the head.
    fn append(&mut self, context: &mut Context<'_, '_>, id: Id, fields: &[u8]) -> Result<()> {
        debug_assert!(id > self.head.last_id, "the ids of new entries must ascend");

        let key = Region::ENTRIES.id_key(id);
        self.tree.put(context, &key, fields)?;
        self.length += 1;

        self.head.last_id = id;
        self.head.entries_added = self.head.entries_added.saturating_add(1);
        self.put_head(context)
    }

    /// Removes an entry, and returns whether it existed. If so, the caller must write the head.
    fn delete(&mut self, context: &mut Context<'_, '_>, id: Id) -> Result<bool> {
        let fields = self.tree.remove(context, &Region::ENTRIES.id_key(id))?;
        if fields.is_none() {
            return Ok(false);
        }

        self.note_removal(context, id)?;
        self.length = self.length.saturating_sub(1);
        self.head.max_deleted_id = self.head.max_deleted_id.max(id);
        Ok(true)
    }

    /// Notes that an entry goes, since a blocked reader may have to get it first.
    fn note_removal(&self, context: &mut Context<'_, '_>, id: Id) -> Result<()> {
        match &mut context.tracker {
            Some(tracker) => tracker.note_removal(context.transaction, self.tree.stored_key(), id),
            None => Ok(()),
        }
    }

    /// Removes the oldest entries, which must exist.
    fn remove_oldest(&mut self, context: &mut Context<'_, '_>, count: u64) -> Result<()> {
        if let Some(tracker) = &context.tracker
            && count > 0
            && tracker.is_awaited(self.tree.stored_key())
            && let Some(newest) = self.id_at_end(context, 0..count, End::Back)?
        {
            self.note_removal(context, newest)?;
        }

        self.tree.remove_ranks(context, 0..count)?;
        self.length = self.length.saturating_sub(count);
        Ok(())
    }

    /// Returns how many entries were added up to an id, if deletions leave that known. `first_id`
    /// is that of the oldest entry, and `counted` is a group's own count. See "Consumer group lag"
    /// in Redis's documentation of XINFO GROUPS.
    fn entries_added_up_to(&self, id: Id, first_id: Id, counted: Option<i64>) -> Option<i64> {
        let head = &self.head;
        if head.entries_added == 0 {
            return Some(0);
        }

        // A group counts only what it reads, so it misses entries that are deleted ahead of it.
        let has_gaps = self.length > 0 && head.max_deleted_id >= first_id;
        let is_past_all_gaps = !has_gaps || id > head.max_deleted_id;
        if counted.is_some() && is_past_all_gaps {
            return counted;
        }

        let is_at_end = id == head.last_id || (self.length == 0 && id < head.last_id);
        if is_at_end {
            return Some(head.entries_added);
        }

        if has_gaps || id > first_id {
            return None;
        }

        // Without gaps, all entries that are gone came before the oldest one.
        let entries_gone = head.entries_added - self.length as i64;
        Some(entries_gone + i64::from(id == first_id))
    }
}

/// The groups and their consumers.
impl Stream {
    fn group(&self, context: &Context<'_, '_>, name: &[u8]) -> Result<Option<Group>> {
        let stored = self.tree.get(context, &Region::GROUPS.key(name))?;
        Ok(stored.map(Group::decode))
    }

    /// Returns all groups, in the order of their names.
    fn groups(&self, context: &Context<'_, '_>) -> Result<Vec<NamedGroup>> {
        let ranks = self.ranks(context, Region::GROUPS)?;
        let elements = self.tree.elements(context, ranks, End::Front)?;

        let decode = |element: Element| NamedGroup {
            name: Region::GROUPS.suffix_of(&element.key),
            group: Group::decode(element.value),
        };
        Ok(elements.into_iter().map(decode).collect())
    }

    fn put_group(
        &mut self,
        context: &mut Context<'_, '_>,
        name: &[u8],
        group: Group,
    ) -> Result<()> {
        let key = Region::GROUPS.key(name);
        self.tree.put(context, &key, &group.encode())
    }

    /// Removes a group with its consumers and pending entries, and returns whether it existed.
    fn remove_group(&mut self, context: &mut Context<'_, '_>, name: &[u8]) -> Result<bool> {
        let regions = [
            Region::consumers(name),
            Region::pending(name),
            Region::pending_by_consumer(name),
        ];
        for region in regions {
            let ranks = self.ranks(context, region)?;
            self.tree.remove_ranks(context, ranks)?;
        }

        let stored = self.tree.remove(context, &Region::GROUPS.key(name))?;
        Ok(stored.is_some())
    }

    /// Returns a group's consumers, in the order of their names.
    fn consumers(&self, context: &Context<'_, '_>, group: &[u8]) -> Result<Vec<Consumer>> {
        let region = Region::consumers(group);
        let ranks = self.ranks(context, region)?;
        let elements = self.tree.elements(context, ranks, End::Front)?;

        let decode = |mut element: Element| Consumer {
            name: region.suffix_of(&element.key),
            seen_at_ms: element.value.get_u64(),
        };
        Ok(elements.into_iter().map(decode).collect())
    }

    /// Creates a consumer unless it exists, and returns whether it is new.
    fn add_consumer(
        &mut self,
        context: &mut Context<'_, '_>,
        group: &[u8],
        consumer: &[u8],
    ) -> Result<bool> {
        let key = Region::consumers(group).key(consumer);
        if self.tree.get(context, &key)?.is_some() {
            return Ok(false);
        }

        let now_ms = context.request_time_ms();
        self.tree.put(context, &key, &now_ms.to_be_bytes())?;
        Ok(true)
    }

    /// Notes that a consumer is seen now, and creates it if it is missing.
    fn touch_consumer(
        &mut self,
        context: &mut Context<'_, '_>,
        group: &[u8],
        consumer: &[u8],
    ) -> Result<()> {
        self.touch_consumer_coarsely(context, group, consumer, 0)
    }

    /// Like [`Self::touch_consumer`], but writes nothing if it was seen within `precision_ms`.
    fn touch_consumer_coarsely(
        &mut self,
        context: &mut Context<'_, '_>,
        group: &[u8],
        consumer: &[u8],
        precision_ms: u64,
    ) -> Result<()> {
        let key = Region::consumers(group).key(consumer);
        let now_ms = context.request_time_ms();

        if let Some(mut stored) = self.tree.get(context, &key)? {
            let seen_at_ms = stored.get_u64();
            if now_ms.saturating_sub(seen_at_ms) <= precision_ms {
                return Ok(());
            }
        }
        self.tree.put(context, &key, &now_ms.to_be_bytes())
    }

    /// Removes a consumer with its pending entries, and returns how many of those it had.
    fn remove_consumer(
        &mut self,
        context: &mut Context<'_, '_>,
        group: &[u8],
        consumer: &[u8],
    ) -> Result<usize> {
        let ranks = self.ranks(context, Region::pending_of(group, consumer))?;
        let pending_ids = self.ids(context, ranks)?;
        for &id in &pending_ids {
            self.remove_pending(context, group, id)?;
        }

        let key = Region::consumers(group).key(consumer);
        self.tree.remove(context, &key)?;
        Ok(pending_ids.len())
    }
}

/// The pending entries.
impl Stream {
    fn pending_entry(
        &self,
        context: &Context<'_, '_>,
        group: &[u8],
        id: Id,
    ) -> Result<Option<PendingEntry>> {
        let stored = self.tree.get(context, &Region::pending(group).id_key(id))?;
        Ok(stored.map(|stored| PendingEntry::decode(id, stored)))
    }

    /// Returns the pending entries with these ranks, in either of their indexes.
    fn pending_entries(
        &self,
        context: &Context<'_, '_>,
        group: &[u8],
        ranks: Range<u64>,
    ) -> Result<Vec<PendingEntry>> {
        let mut entries = Vec::new();
        for id in self.ids(context, ranks)? {
            if let Some(pending) = self.pending_entry(context, group, id)? {
                entries.push(pending);
            }
        }
        Ok(entries)
    }

    /// Adds a pending entry to both indexes, or replaces it.
    fn put_pending(
        &mut self,
        context: &mut Context<'_, '_>,
        group: &[u8],
        pending: &PendingEntry,
    ) -> Result<()> {
        // The entry may be listed under another consumer.
        self.remove_pending(context, group, pending.id)?;

        let key_by_id = Region::pending(group).id_key(pending.id);
        self.tree.put(context, &key_by_id, &pending.encode())?;

        let key_by_consumer = Region::pending_of(group, &pending.consumer).id_key(pending.id);
        self.tree.put(context, &key_by_consumer, b"")
    }

    /// Removes a pending entry from both indexes, and returns whether it existed.
    fn remove_pending(
        &mut self,
        context: &mut Context<'_, '_>,
        group: &[u8],
        id: Id,
    ) -> Result<bool> {
        let key_by_id = Region::pending(group).id_key(id);
        let Some(stored) = self.tree.remove(context, &key_by_id)? else {
            return Ok(false);
        };

        let pending = PendingEntry::decode(id, stored);
        let key_by_consumer = Region::pending_of(group, &pending.consumer).id_key(id);
        self.tree.remove(context, &key_by_consumer)?;
        Ok(true)
    }
}

/// Returns an entry's id with its fields and values. An entry that is gone has a null for those.
fn entry_reply(id: Id, fields: Option<&Bytes>) -> Reply {
    let fields = match fields.and_then(Reply::decode) {
        Some((array, _length)) => array,
        None => Reply::NullArray,
    };
    Reply::pair(id.text(), fields)
}

fn decode_entry(entry: Element) -> Reply {
    entry_reply(Id::of_key(&entry.key), Some(&entry.value))
}

/// Returns the work of making a reply from an entry's fields, whose strings are not copied.
fn decoding_work(fields: &[u8]) -> usize {
    (1 + request::announced_words(fields)) * ELEMENT_WORK
}

/// Returns the error of a command that does not tell a missing key from a missing group. `suffix`
/// ends its text.
fn no_such_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> Error {
    let key = shown(key);
    let group = shown(group);
    Error::Reply(format!("NOGROUP No such key '{key}' or consumer group '{group}'{suffix}").into())
}

/// Reads an integer, and fails with this message if it is negative. A malformed one gets the usual
/// error.
fn non_negative_integer(word: &[u8], message: &str) -> Result<i64> {
    let number = integer(word)?;
    ensure(number >= 0, message)?;
    Ok(number)
}
