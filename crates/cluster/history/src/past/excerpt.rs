//! A part of the data, rebuilt in memory from a copy of the state and the log after it.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use cirrus_archive::Archive;
use cirrus_encryption::Keys;
use cirrus_kv::tables::{self, owner_of};
use cirrus_kv::{MemoryView, Value, effect, restoring};
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{Chunk, Effect, LogCursor, Table};
use cirrus_proto::v1::{Cause, Moment, SlotRange};
use cirrus_proto::{Failure, Reason};

use crate::transactions::ledger::Ledger;

/// An excerpt may hold this many of the largest databases, since a large change leaves a second set
/// of pages for a while.
const DATABASES_MAX: usize = 8;
const BYTES_MIN: usize = 256 << 20;
const PAIR_BYTES: usize = 128;

/// The data of some owners, each at its own moment. An owner is the routing key of keys, and the
/// user of databases.
pub(crate) struct Excerpt {
    /// If set, only the keys of this table that begin with one of these.
    only: Option<(Table, Vec<Vec<u8>>)>,
    pub(crate) with_pages: bool,
    owners: HashMap<Bytes, Owner>,
    bytes: usize,
    /// The tokens of the restores that the log has shown to be published.
    pub(crate) published: HashSet<u64>,
}

struct Owner {
    slot: SlotRange,
    moment: Moment,
    data: MemoryView,
}

/// Decodes a stored value, unless it had expired at that time.
pub(crate) fn live_value(stored: Option<&Bytes>, now_ms: u64) -> Result<Option<Value>, Failure> {
    let Some(stored) = stored else {
        return Ok(None);
    };
    let value = restoring::value_of(&effect::put(Table::Data, Bytes::new(), stored.clone()))?;
    Ok(value.filter(|value| value.expires_at_ms == 0 || value.expires_at_ms > now_ms))
}

/// Applies a copy of an effect, which keeps no large buffer alive. `bytes` counts what is held.
pub(crate) fn keep(
    view: &mut MemoryView,
    effect: &Effect,
    bytes: &mut usize,
    limit: usize,
) -> Result<(), Failure> {
    let table = effect.table();
    let key = Bytes::copy_from_slice(&effect.key);
    let value = effect::value_after(effect);
    let size =
        |value: Option<&Bytes>| value.map_or(0, |value| key.len() + value.len() + PAIR_BYTES);
    *bytes = bytes.saturating_sub(size(view.table(table).get(&key))) + size(value);
    if *bytes > limit {
        return Err(Failure::too_large(
            Reason::ResultTooLarge,
            "the data that is rebuilt at once",
            *bytes,
            limit,
        ));
    }
    view.apply(&[match value {
        Some(value) => effect::put(table, key, Bytes::copy_from_slice(value)),
        None => effect::delete(table, key),
    }]);
    Ok(())
}

impl Excerpt {
    /// Creates an excerpt of some keys of one owner.
    pub(crate) fn of_one(
        owner: &[u8],
        slot: SlotRange,
        moment: Moment,
        only: (Table, Vec<Vec<u8>>),
    ) -> Excerpt {
        let owners = [(
            Bytes::copy_from_slice(owner),
            Owner {
                slot,
                moment,
                data: MemoryView::new(),
            },
        )]
        .into();
        Excerpt {
            only: Some(only),
            with_pages: true,
            owners,
            bytes: 0,
            published: HashSet::new(),
        }
    }

    pub(crate) fn of_users(
        users: impl IntoIterator<Item = (Bytes, Moment)>,
        with_pages: bool,
    ) -> Excerpt {
        let owner = |(user, moment): (Bytes, Moment)| {
            let slot = SlotRange::of_user(&user);
            (
                user,
                Owner {
                    slot,
                    moment,
                    data: MemoryView::new(),
                },
            )
        };
        Excerpt {
            only: None,
            with_pages,
            owners: users.into_iter().map(owner).collect(),
            bytes: 0,
            published: HashSet::new(),
        }
    }

    pub(crate) fn data(&self, owner: &[u8]) -> Result<&MemoryView, Failure> {
        self.owners
            .get(owner)
            .map(|owner| &owner.data)
            .ok_or_else(|| Failure::internal("an excerpt lacks its owner"))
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
    pub(crate) fn awaits_release(&self, ledger: &Ledger, cursor: &LogCursor) -> bool {
        ledger
            .locks_on(
                |slot| cursor.follows(slot) && self.has_owner_in(slot),
                self.latest_ms(),
            )
            .next()
            .is_some()
    }

    pub(crate) fn earliest_ms(&self) -> u64 {
        self.owners
            .values()
            .map(|owner| owner.moment.at_ms)
            .min()
            .unwrap_or(0)
    }

    pub(crate) fn latest_ms(&self) -> u64 {
        self.owners
            .values()
            .map(|owner| owner.moment.at_ms)
            .max()
            .unwrap_or(0)
    }

    pub(crate) fn may_need(&self, chunk: &Chunk) -> bool {
        match &self.only {
            Some((table, prefixes)) => {
                chunk.table() == *table
                    && prefixes
                        .iter()
                        .any(|prefix| Archive::may_have_prefix(chunk, prefix))
            }
            None => tables::user_data(chunk.table()).is_some(),
        }
    }

    /// Whether a command is after the moments of all owners.
    pub(crate) fn ends_before(&self, command: &LoggedCommand<'_>) -> bool {
        !self
            .owners
            .values()
            .any(|owner| owner.moment.includes(command))
    }

    /// Applies the pairs of a copy of the state, or the effects of a command.
    pub(crate) fn apply(
        &mut self,
        effects: &[Effect],
        command: Option<&LoggedCommand<'_>>,
        cursor: &LogCursor,
        (keys, limits): (&Keys, &cirrus_proto::limits::SqlLimits),
    ) -> Result<(), Failure> {
        let record = command
            .map(|command| command.record)
            .filter(|record| record.cause() == Cause::Restore);
        self.published.extend(
            record
                .filter(|record| self.owners.contains_key(&record.routing_key))
                .map(|record| record.sequence),
        );
        for effect in effects {
            let is_named = |(table, prefixes): &(Table, Vec<Vec<u8>>)| {
                effect.table() == *table
                    && prefixes.iter().any(|prefix| effect.key.starts_with(prefix))
            };
            if self.only.as_ref().is_none_or(is_named)
                // Neither a read of the past nor the restore of a user concerns timers.
                && !tables::timer_keys::is_timer_entry(effect.table(), &effect.key)
                && let Some(name) = owner_of(effect.table(), &effect.key, self.with_pages)
                && let Some(owner) = self.owners.get_mut(&name[..])
                && cursor.follows(owner.slot)
                && command.is_none_or(|command| owner.moment.includes(command))
            {
                keep(
                    &mut owner.data,
                    &*keys.open_effect(effect)?,
                    &mut self.bytes,
                    BYTES_MIN.max(DATABASES_MAX * limits.database_bytes),
                )?;
            }
        }
        Ok(())
    }
}
