//! A part of the data, rebuilt in memory from a copy of the state and the log after it.
//!
//! Each owner gets a prefix of its changes, so its data is a state that has existed. A change holds
//! only the pages that it has written, and these would not fit a database that lacks an earlier
//! one.
//!
//! A part of a transaction across shards counts at the time of the commit, or at its own time if
//! that is earlier.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use cirrus_archive::Archive;
use cirrus_encryption::Keys;
use cirrus_kv::tables::database_keys::database_of_entry;
use cirrus_kv::tables::owner_of;
use cirrus_kv::tables::timer_keys::{RECORDS, is_timer_entry};
use cirrus_kv::{MemoryView, Value, effect, restoring};
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{Chunk, Effect, LogCursor, Table};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{Cause, Moment, SlotRange};
use cirrus_proto::{Failure, Reason};

use crate::transactions::ledger::Ledger;
use crate::transactions::{is_visible, user_of};

/// An excerpt may hold this many of the largest databases, since a large change leaves a second set
/// of pages for a while.
const DATABASES_MAX: usize = 8;
const BYTES_MIN: usize = 256 << 20;
/// Each pair counts as this much more than its key and its value.
const PAIR_BYTES: usize = 128;

/// The data of some owners, each at its own moment. An owner is the routing key of keys, and the
/// user of databases.
pub(crate) struct Excerpt {
    /// If set, only these keys.
    pub(super) only: Option<Selection>,
    pub(crate) with_pages: bool,
    owners: HashMap<Bytes, Owner>,
    bytes: usize,
    /// The tokens of the restores that the log has shown to be published.
    pub(crate) published: HashSet<u64>,
}

/// The keys of one table that begin with one of some prefixes.
pub(crate) struct Selection {
    pub(crate) table: Table,
    pub(crate) prefixes: Vec<Vec<u8>>,
}

impl Selection {
    fn includes(&self, effect: &Effect) -> bool {
        let mut prefixes = self.prefixes.iter();
        effect.table() == self.table && prefixes.any(|prefix| effect.key.starts_with(prefix))
    }

    pub(super) fn may_be_in(&self, chunk: &Chunk) -> bool {
        let mut prefixes = self.prefixes.iter();
        chunk.table() == self.table
            && prefixes.any(|prefix| Archive::may_have_prefix(chunk, prefix))
    }
}

struct Owner {
    slot: SlotRange,
    moment: Moment,
    /// Whether a change of this owner was after its moment. All later ones then are, too, whatever
    /// their times say.
    has_ended: bool,
    data: MemoryView,
}

impl Owner {
    fn new(slot: SlotRange, moment: Moment) -> Owner {
        Owner {
            slot,
            moment,
            has_ended: false,
            data: MemoryView::new(),
        }
    }

    fn includes(&self, command: &LoggedCommand<'_>) -> bool {
        !self.has_ended && self.moment.includes(command)
    }
}

/// Decodes a stored value, unless it had expired at that time.
pub(crate) fn live_value(stored: Option<&Bytes>, now_ms: u64) -> Result<Option<Value>, Failure> {
    let Some(stored) = stored else {
        return Ok(None);
    };
    let value = restoring::value_of(&effect::put(Table::Data, Bytes::new(), stored.clone()))?;
    Ok(value.filter(|value| value.expires_at_ms == 0 || value.expires_at_ms > now_ms))
}

/// Applies a copy of an effect, which keeps no large buffer alive. `bytes` counts what the view
/// holds. Fails with RESULT_TOO_LARGE if that would exceed `limit`.
pub(crate) fn apply_copy(
    view: &mut MemoryView,
    effect: &Effect,
    bytes: &mut usize,
    limit: usize,
) -> Result<(), Failure> {
    let table = effect.table();
    let key = Bytes::copy_from_slice(&effect.key);
    let new_value = effect::value_after(effect);

    let pair_bytes = |value: &Bytes| key.len() + value.len() + PAIR_BYTES;
    let old_bytes = view.table(table).get(&key).map_or(0, pair_bytes);
    let new_bytes = new_value.map_or(0, pair_bytes);
    *bytes = bytes.saturating_sub(old_bytes) + new_bytes;
    if *bytes > limit {
        return Err(Failure::too_large(
            Reason::ResultTooLarge,
            "the past data that must be rebuilt in memory",
            *bytes,
            limit,
        ));
    }

    let copy = match new_value {
        Some(value) => effect::put(table, key, Bytes::copy_from_slice(value)),
        None => effect::delete(table, key),
    };
    view.apply(&[copy]);
    Ok(())
}

impl Excerpt {
    /// Creates an excerpt of some keys of one owner.
    pub(crate) fn of_one(name: &[u8], slot: SlotRange, moment: Moment, only: Selection) -> Excerpt {
        let owner = Owner::new(slot, moment);
        Excerpt {
            only: Some(only),
            with_pages: true,
            owners: HashMap::from([(Bytes::copy_from_slice(name), owner)]),
            bytes: 0,
            published: HashSet::new(),
        }
    }

    /// Creates an excerpt of whole users. Without `with_pages`, it lacks the pages of their
    /// databases and collections.
    pub(crate) fn of_users(
        users: impl IntoIterator<Item = (Bytes, Moment)>,
        with_pages: bool,
    ) -> Excerpt {
        let mut owners = HashMap::new();
        for (user, moment) in users {
            let owner = Owner::new(SlotRange::of_user(&user), moment);
            owners.insert(user, owner);
        }
        Excerpt {
            only: None,
            with_pages,
            owners,
            bytes: 0,
            published: HashSet::new(),
        }
    }

    pub(crate) fn data(&self, owner: &[u8]) -> Result<&MemoryView, Failure> {
        self.owners
            .get(owner)
            .map(|owner| &owner.data)
            .ok_or_else(|| Failure::bug("the past data of a requested user was not loaded"))
    }

    /// Returns the owners in these slots.
    pub(crate) fn owners_in(&self, slots: Option<SlotRange>) -> Vec<Bytes> {
        let owners = self
            .owners
            .iter()
            .filter(|(_, owner)| slots.is_some_and(|slots| slots.covers(owner.slot)));
        owners.map(|(name, _)| name.clone()).collect()
    }

    /// Whether an owner is in these slots.
    pub(crate) fn has_owner_in(&self, slots: SlotRange) -> bool {
        self.owners.values().any(|owner| slots.covers(owner.slot))
    }

    /// Whether a transaction that has committed by the excerpt's moments may still have to apply
    /// its writes to an owner.
    pub(crate) fn awaits_unlock(&self, ledger: &Ledger, cursor: &LogCursor) -> bool {
        let has_owner = |slot: SlotRange| cursor.follows(slot) && self.has_owner_in(slot);
        let mut locks = ledger.locks_on(has_owner, self.latest_ms());
        locks.next().is_some()
    }

    /// Returns each owner's slot and moment, in any order.
    pub(crate) fn moments(&self) -> Vec<(SlotRange, Moment)> {
        let owners = self.owners.values();
        owners.map(|owner| (owner.slot, owner.moment)).collect()
    }

    /// Whether a moment names a place that a cursor has not reached.
    pub(crate) fn has_place_after(&self, cursor: &LogCursor) -> bool {
        let next_place = (cursor.index + 1, 0);
        self.owners.values().any(|owner| {
            let place = owner.moment.place_in(cursor.shard_id);
            cursor.follows(owner.slot)
                && place.is_some_and(|place| (place.index, place.number) > next_place)
        })
    }

    pub(crate) fn latest_ms(&self) -> u64 {
        self.owners
            .values()
            .map(|owner| owner.moment.at_ms)
            .max()
            .unwrap_or(0)
    }

    /// Whether a command is after the moments of all owners.
    pub(crate) fn ends_before(&self, command: &LoggedCommand<'_>) -> bool {
        !self.owners.values().any(|owner| owner.includes(command))
    }

    /// Applies the pairs of a copy of the state, or the effects of a command, as far as they belong
    /// to the excerpt. `cursor` has the slots of the shard that they come from.
    pub(crate) fn apply(
        &mut self,
        effects: &[Effect],
        command: Option<&LoggedCommand<'_>>,
        cursor: &LogCursor,
        keys: &Keys,
        limits: &SqlLimits,
    ) -> Result<(), Failure> {
        if let Some(command) = command {
            self.note_published(command);
            self.end_prefixes(command);
        }

        for effect in effects {
            if !self.selects(effect) {
                continue;
            }
            let with_all_entries = self.with_pages || is_timer_entry(effect.table(), &effect.key);
            let Some(name) = owner_of(effect.table(), &effect.key, with_all_entries) else {
                continue;
            };
            let Some(owner) = self.owners.get_mut(&name[..]) else {
                continue;
            };

            let is_leftover_of_split = !cursor.follows(owner.slot);
            let is_after_moment = command.is_some_and(|command| !owner.includes(command));
            if is_leftover_of_split || is_after_moment {
                continue;
            }

            let opened = keys.open_effect(effect)?;
            let bytes_max = BYTES_MIN.max(DATABASES_MAX * limits.database_bytes);
            apply_copy(&mut owner.data, &opened, &mut self.bytes, bytes_max)?;
        }
        Ok(())
    }

    /// Whether the excerpt wants an effect's key, if its owner is one of the excerpt's.
    fn selects(&self, effect: &Effect) -> bool {
        let is_selected = self.only.as_ref().is_none_or(|only| only.includes(effect));
        // A restore builds the timers' indexes from their records.
        let is_index =
            is_timer_entry(effect.table(), &effect.key) && !effect.key.starts_with(&[RECORDS]);
        is_selected && !is_index
    }

    /// Ends the data of the owners whom a command changes after their moments. It need not change a
    /// selected key, so that all reads of one owner at one moment see the same state.
    fn end_prefixes(&mut self, command: &LoggedCommand<'_>) {
        // A sweep that merges a delta rewrites the database's entry, on which later writes build.
        let is_visible = is_visible(command.record);
        let counts = |effect: &&Effect| is_visible || rewrites_database_entry(effect);
        for name in command.effects.iter().filter(counts).filter_map(user_of) {
            if let Some(owner) = self.owners.get_mut(&name[..])
                && !owner.moment.includes(command)
            {
                owner.has_ended = true;
            }
        }
    }

    /// Remembers the token if a command publishes the restore of an owner. Its record has the token
    /// in place of a sequence number.
    fn note_published(&mut self, command: &LoggedCommand<'_>) {
        let record = command.record;
        if record.cause() == Cause::Restore && self.owners.contains_key(&record.routing_key) {
            self.published.insert(record.sequence);
        }
    }
}

fn rewrites_database_entry(effect: &Effect) -> bool {
    effect.table() == Table::Objects
        && effect::value_after(effect).is_some()
        && database_of_entry(&effect.key).is_some()
}

#[cfg(test)]
mod tests {
    use cirrus_kv::View as _;
    use cirrus_kv::tables::DatabaseId;
    use cirrus_kv::tables::database_keys::entry_key;
    use cirrus_proto::internal::v1::CommandRecord;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::transactions::examples::{BOB, Logs, cursor};

    const CHANGE_COUNT: u64 = 12;

    #[test]
    fn no_write_counts_that_builds_on_a_merge_after_the_moment() {
        let database = DatabaseId::new(0, BOB, "notes");
        let entry = |contents: &'static str| {
            effect::put(Table::Objects, entry_key(&database).into(), contents.into())
        };
        let unlock = CommandRecord {
            committed_at_ms: 5,
            ..CommandRecord::default()
        };
        let mut logs = Logs::default();
        logs.push(2, 20, CommandRecord::default(), vec![entry("merged")]);
        logs.push(2, 21, unlock, vec![entry("written")]);

        let sweep = CommandRecord {
            cause: Cause::Expiry.into(),
            ..CommandRecord::default()
        };
        let mut commands: Vec<_> = logs.commands(2).collect();
        commands[0].record = &sweep;

        let mut excerpt = Excerpt::of_users([(BOB.into(), Moment::at(10))], true);
        let keys = Keys::default();
        let limits = SqlLimits::DEFAULT;
        for command in commands {
            excerpt
                .apply(command.effects, Some(&command), &cursor(2), &keys, &limits)
                .unwrap();
        }
        let data = excerpt.data(BOB.as_bytes()).unwrap();
        assert_eq!(data.count(Table::Objects), 0);
    }

    /// Each change writes a key of its own. Some are unlocks, whose commits have any times.
    #[test]
    fn an_owner_gets_a_prefix_of_its_changes_whatever_the_clocks_say() {
        let key = |number: u64| Bytes::from(format!("{{{BOB}}}{number:02}"));
        for seed in 0..500 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut logs = Logs::default();
            let mut clock_ms = 1;
            for number in 0..CHANGE_COUNT {
                clock_ms += random.random_range(0..5);
                let is_unlock = random.random_bool(0.5);
                let committed_at_ms = if is_unlock {
                    random.random_range(1..50)
                } else {
                    0
                };
                let record = CommandRecord {
                    committed_at_ms,
                    ..CommandRecord::default()
                };
                let write = effect::put(Table::Data, key(number), Bytes::new());
                logs.push(2, clock_ms, record, vec![write]);
            }

            let at_ms = random.random_range(0..30);
            let mut excerpt = Excerpt::of_users([(BOB.into(), Moment::at(at_ms))], true);
            let keys = Keys::default();
            let limits = SqlLimits::DEFAULT;
            for command in logs.commands(2) {
                excerpt
                    .apply(command.effects, Some(&command), &cursor(2), &keys, &limits)
                    .unwrap();
            }

            let data = excerpt.data(BOB.as_bytes()).unwrap();
            let count = data.count(Table::Data);
            for number in 0..count as u64 {
                let stored = data.get(Table::Data, &key(number)).unwrap();
                assert!(stored.is_some(), "seed {seed}: change {number} is missing");
            }
            let applied_by_then = logs.commands(2).filter(|command| command.at_ms <= at_ms);
            assert!(count >= applied_by_then.count(), "seed {seed}");
        }
    }
}
