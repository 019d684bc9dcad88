//! Notes what a running unit takes from the keys for which clients wait.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_kv::{Transaction, Value};
use cirrus_proto::v1::ValueType;

use super::queues::{GRACE_MS, WaitQueues};
use crate::commands::stream::id::Id;
use crate::{Result, Spec, names};

/// Where a blocked client reads a stream.
#[derive(Clone, Copy)]
pub(super) struct StreamPosition {
    /// It wants the entries after this one.
    after: Id,
    /// The hash of its group's name; `None` in XREAD.
    pub(super) group: Option<u64>,
}

/// What a waiter wants from one key.
pub(super) struct Claim {
    pub(super) value_type: ValueType,
    /// The shard's revision when the waiter last found nothing.
    pub(super) revision: u64,
    pub(super) position: Option<StreamPosition>,
}

/// What a unit has taken from one key.
#[derive(Default)]
pub(super) struct Loss {
    /// The key before the unit. As in Redis, nobody has a claim to what one unit adds and removes.
    before: Option<Value>,
    /// Whether it may have taken anything at all.
    is_unspecific: bool,
    highest_removed: Option<Id>,
    /// The hashes of the groups that have delivered entries.
    delivering_groups: BTreeSet<u64>,
}

impl Loss {
    /// Returns the loss of all that a key has.
    pub(super) fn total(before: Option<Value>) -> Loss {
        Loss {
            before,
            is_unspecific: true,
            ..Loss::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        let has_taken = self.is_unspecific
            || self.highest_removed.is_some()
            || !self.delivering_groups.is_empty();
        self.before.is_none() || !has_taken
    }

    /// Whether a waiter might have got some of what was taken.
    pub(super) fn violates(&self, claim: &Claim) -> bool {
        let was_ready = self.before.as_ref().is_some_and(|value| {
            value.value_type() == claim.value_type && value.version > claim.revision
        });
        if !was_ready {
            return false;
        }

        let Some(StreamPosition { after, group }) = claim.position else {
            return self.is_unspecific;
        };
        self.is_unspecific
            || self.highest_removed.is_some_and(|id| id > after)
            || group.is_some_and(|group| self.delivering_groups.contains(&group))
    }
}

/// The keys from which a command's writes may take something.
enum TakesFrom {
    Anywhere,
    StoredKey(Bytes),
    Nowhere,
}

/// What a unit has done, as far as it concerns blocked clients.
#[derive(Default)]
pub(crate) struct Notes {
    /// By the stored keys.
    pub(super) losses: BTreeMap<Bytes, Loss>,
    /// If it waits for streams, one for each of them.
    pub(super) positions: Vec<StreamPosition>,
}

/// Takes a unit's notes.
pub(crate) struct Tracker<'q> {
    queues: &'q WaitQueues,
    takes_from: TakesFrom,
    notes: Notes,
}

impl<'q> Tracker<'q> {
    pub(super) fn new(queues: &'q WaitQueues) -> Self {
        Tracker {
            queues,
            takes_from: TakesFrom::Anywhere,
            notes: Notes::default(),
        }
    }

    pub(crate) fn into_notes(self) -> Notes {
        self.notes
    }

    /// Must be called before each command. The commands that producers send are listed here, so
    /// that they never wait. Leaving one out only costs time.
    pub(crate) fn begin_command(&mut self, spec: &Spec, words: &[Bytes], prefix: &[u8]) {
        self.takes_from = match spec.name {
            "lpush" | "lpushx" | "rpush" | "rpushx" | "linsert" | "zadd" | "zincrby" | "xack"
            | "xclaim" | "xautoclaim" => TakesFrom::Nowhere,
            // `note_write` looks at the new expiry.
            "expire" | "pexpire" | "expireat" | "pexpireat" | "persist" => TakesFrom::Nowhere,
            // These note exactly what they take.
            "xadd" | "xtrim" | "xdel" | "xreadgroup" => TakesFrom::Nowhere,
            "lmove" | "blmove" | "rpoplpush" | "brpoplpush" => {
                TakesFrom::StoredKey(names::stored(prefix, &words[1]))
            }
            _ => TakesFrom::Anywhere,
        };
    }

    /// Must be called before a key is written. `None` removes it.
    pub(crate) fn note_write(
        &mut self,
        transaction: &Transaction<'_>,
        stored_key: &Bytes,
        value: Option<&Value>,
    ) -> Result<()> {
        let may_take = match &self.takes_from {
            TakesFrom::Anywhere => true,
            TakesFrom::StoredKey(source) => source == stored_key,
            TakesFrom::Nowhere => false,
        };
        let Some(loss) = self.loss_of(transaction, stored_key)? else {
            return Ok(());
        };

        let old_expiry = loss.before.as_ref().map(|before| before.expires_at_ms);
        let soon = 1..transaction.now_ms() + GRACE_MS;
        let ends_key = value.is_none_or(|value| {
            soon.contains(&value.expires_at_ms) && old_expiry != Some(value.expires_at_ms)
        });
        loss.is_unspecific |= may_take || ends_key;
        Ok(())
    }

    /// Notes that a stream loses an entry, and possibly older ones.
    pub(crate) fn note_removal(
        &mut self,
        transaction: &Transaction<'_>,
        stored_key: &Bytes,
        id: Id,
    ) -> Result<()> {
        if let Some(loss) = self.loss_of(transaction, stored_key)? {
            loss.highest_removed = loss.highest_removed.max(Some(id));
        }
        Ok(())
    }

    /// Notes that a group delivers new entries, which its other consumers then cannot get.
    pub(crate) fn note_delivery(
        &mut self,
        transaction: &Transaction<'_>,
        stored_key: &Bytes,
        group: &[u8],
    ) -> Result<()> {
        let group = self.queues.hash(group);
        if let Some(loss) = self.loss_of(transaction, stored_key)? {
            loss.delivering_groups.insert(group);
        }
        Ok(())
    }

    /// Notes where the unit waits in the next one of its streams.
    pub(crate) fn note_position(&mut self, after: Id, group: Option<&Bytes>) {
        let group = group.map(|name| self.queues.hash(name));
        self.notes.positions.push(StreamPosition { after, group });
    }

    /// Whether a client waits for a key.
    pub(crate) fn is_awaited(&self, stored_key: &[u8]) -> bool {
        self.queues.is_awaited(stored_key)
    }

    /// Returns what was taken from a key so far; `None` if nobody waits for it.
    fn loss_of(
        &mut self,
        transaction: &Transaction<'_>,
        stored_key: &Bytes,
    ) -> Result<Option<&mut Loss>> {
        if !self.is_awaited(stored_key) {
            return Ok(None);
        }

        let loss = match self.notes.losses.entry(stored_key.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Loss {
                before: transaction.get_any(stored_key)?,
                ..Loss::default()
            }),
        };
        Ok(Some(loss))
    }
}
