//! Keeps effects that are proposed but not yet applied, so that commands can read them.
//!
//! The executor evaluates a batch of commands before the previous batch is committed, so commands
//! must see effects that are still in flight. The overlay keeps only the newest change to each key,
//! with the proposal that made it: reads do not need older changes, and once that proposal is
//! applied, the state itself holds the value.
//!
//! In this example, the applied state is `{a=0, c=5}`, and three proposals are made:
//!
//! | call | in flight, with their keys | newest changes | a read of `a`, `b`, `c` |
//! | --- | --- | --- | --- |
//! | `push(7, [a=1, b=2])` | #7 {a, b} | a=1 (#7), b=2 (#7) | 1, 2, 5 |
//! | `push(8, [a=3])` | #7 {a, b}, #8 {a} | a=3 (#8), b=2 (#7) | 3, 2, 5 |
//! | `push(9, [delete c])` | #7 {a, b}, #8 {a}, #9 {c} | a=3 (#8), b=2 (#7), no c (#9) | 3, 2, none |
//! | `settle(7)` | #8 {a}, #9 {c} | a=3 (#8), no c (#9) | 3, 2, none |
//! | `settle(9)` | | | 3, 2, none |
//!
//! Settling never changes what a read returns. After `settle(7)`, `b` comes from the state, to
//! which #7 has been applied. The change to `a` stays, since #8 changed that key after #7.
//!
//! Invariants:
//! - The proposals in flight are in ascending order, and each lists the keys that it changes once.
//! - Each listed key has a newest change, made by that proposal or by a later one.
//! - Each newest change belongs to a proposal in flight, and [`Overlay::bytes`] is their total
//!   size. An overlay without proposals therefore holds no bytes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, Table};
use cirrus_proto::merge::{Direction, scan_merged};

use crate::state::per_table::{PerTable, is_empty_range, range};
use crate::state::view::WithErased;
use crate::{View, ViewError, Visit, effect};

/// The newest in-flight change to each key. Commands read the state through [`Overlay::over`],
/// which includes these changes.
#[derive(Clone, Debug, Default)]
pub struct Overlay {
    newest: PerTable<BTreeMap<Bytes, Change>>,
    /// The proposals in flight, oldest first, each with the keys that it changes.
    in_flight: VecDeque<InFlight>,
    /// The total size of the keys and values in `newest`.
    bytes: usize,
}

/// What a proposal does to one key.
#[derive(Clone, Debug)]
struct Change {
    proposal: u64,
    /// The key's new value; `None` if the key is deleted.
    value: Option<Bytes>,
}

/// A proposal that is not applied yet.
#[derive(Clone, Debug)]
struct InFlight {
    proposal: u64,
    keys: Vec<ChangedKey>,
}

#[derive(Clone, Debug)]
struct ChangedKey {
    table: Table,
    key: Bytes,
}

impl Overlay {
    /// Creates an overlay without effects.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds effects on top of all earlier ones. A proposal may be pushed in parts, for example one
    /// command at a time. Proposals must be pushed in ascending order.
    pub fn push(&mut self, proposal: u64, effects: &[Effect]) {
        if effects.is_empty() {
            return;
        }
        debug_assert!(
            self.in_flight
                .back()
                .is_none_or(|last| last.proposal <= proposal),
            "proposals are pushed in growing order"
        );

        let earlier_parts = self.in_flight.pop_back_if(|last| last.proposal == proposal);
        let mut keys = match earlier_parts {
            Some(earlier_parts) => earlier_parts.keys,
            None => Vec::with_capacity(effects.len()),
        };

        for effect in effects {
            let table = effect.table();
            let change = Change {
                proposal,
                value: effect::value_after(effect).cloned(),
            };
            let replaced = self.insert(table, &effect.key, change);

            let is_listed = replaced.is_some_and(|replaced| replaced.proposal == proposal);
            if !is_listed {
                let key = effect.key.clone();
                keys.push(ChangedKey { table, key });
            }
        }

        self.in_flight.push_back(InFlight { proposal, keys });
    }

    /// Makes a change the newest one of its key. Returns the change that it replaces.
    #[inline]
    fn insert(&mut self, table: Table, key: &Bytes, change: Change) -> Option<Change> {
        self.bytes += key.len() + change.value_bytes();
        let replaced = self.newest[table].insert(key.clone(), change)?;
        self.bytes -= key.len() + replaced.value_bytes();
        Some(replaced)
    }

    /// Drops the effects of this proposal and all earlier ones, except for keys that a later
    /// proposal changed again. Call this once the proposal has been applied to the underlying
    /// state.
    pub fn settle(&mut self, proposal: u64) {
        let is_applied = |oldest: &mut InFlight| oldest.proposal <= proposal;
        while let Some(applied) = self.in_flight.pop_front_if(is_applied) {
            for changed in applied.keys {
                self.settle_key(changed, applied.proposal);
            }
        }

        debug_assert!(
            !self.in_flight.is_empty() || self.bytes == 0,
            "each change belongs to a proposal in flight"
        );
    }

    /// Drops a key's change if this proposal has made it.
    #[inline]
    fn settle_key(&mut self, changed: ChangedKey, proposal: u64) {
        let key_bytes = changed.key.len();
        let entry = self.newest[changed.table].entry(changed.key);
        debug_assert!(
            matches!(&entry, Entry::Occupied(newest) if newest.get().proposal >= proposal),
            "a listed key has a change by its proposal or by a later one"
        );

        if let Entry::Occupied(newest) = entry
            && newest.get().proposal == proposal
        {
            let removed = newest.remove();
            self.bytes -= key_bytes + removed.value_bytes();
        }
    }

    /// Drops all effects. Call this when the node loses the shard's leadership, since the effects
    /// in flight may never be applied.
    pub fn clear(&mut self) {
        *self = Overlay::default();
    }

    /// Whether nothing is in flight.
    pub fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Returns the total size of the keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns a view of the state as it will be once everything in flight is applied.
    pub fn over<'a>(&'a self, base: &'a dyn View) -> Overlaid<'a> {
        Overlaid {
            overlay: self,
            base,
        }
    }
}

impl Change {
    fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// A [`View`] with an [`Overlay`] over it.
#[derive(Clone, Copy)]
pub struct Overlaid<'a> {
    overlay: &'a Overlay,
    base: &'a dyn View,
}

impl View for Overlaid<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        match self.overlay.newest[table].get(key) {
            Some(newest) => Ok(newest.value.clone()),
            None => self.base.get(table, key),
        }
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        if is_empty_range(start, end) {
            return Ok(());
        }

        let changes = range(&self.overlay.newest[table], start, end)
            .map(|(key, newest)| (&key[..], newest.value.as_deref()));
        scan_merged(
            direction,
            |visit| self.base.scan_in(direction, table, start, end, visit),
            direction.arrange(changes),
            visit,
        )
    }

    fn scan_with_erased(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.overlay
            .over(&WithErased(self.base))
            .scan(table, start, end, visit)
    }
}
