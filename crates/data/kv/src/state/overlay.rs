//! Keeps effects that are proposed but not yet applied, so that commands can read them.
//!
//! The executor evaluates a batch of commands before the previous batch is committed, so commands
//! must see effects that are still in flight. The overlay keeps only the newest change to each key,
//! with the proposal that made it: reads do not need older changes, and once that proposal is
//! applied, the state itself holds the value.
//!
//! ```text
//!   in flight:  #7 {a=1, b=2}   #8 {a=3}   #9 {c deleted}
//!   newest:     a → 3 (#8)      b → 2 (#7)      c → deleted (#9)
//!   settle(7):  b is dropped; a stays, since #8 changed it after #7
//! ```

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, Table};
use cirrus_proto::merge::scan_merged;

use crate::state::per_table::{PerTable, is_empty_range, range};
use crate::state::view::WithErased;
use crate::{View, ViewError, Visit, effect};

/// The newest in-flight change to each key. Commands read the state through [`Overlay::over`],
/// which includes these changes.
#[derive(Clone, Debug, Default)]
pub struct Overlay {
    newest: PerTable<BTreeMap<Bytes, Newest>>,
    /// The proposals in flight, oldest first, each with the keys that it changes.
    in_flight: VecDeque<InFlight>,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Newest {
    proposal: u64,
    /// The key's new value; `None` if the key is deleted.
    value: Option<Bytes>,
}

#[derive(Clone, Debug)]
struct InFlight {
    proposal: u64,
    keys: Vec<(Table, Bytes)>,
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
        let continues = self.in_flight.back().is_some_and(|last| {
            debug_assert!(
                last.proposal <= proposal,
                "proposals are pushed in growing order"
            );
            last.proposal == proposal
        });
        let mut keys = match self.in_flight.pop_back_if(|_| continues) {
            Some(last) => last.keys,
            None => Vec::with_capacity(effects.len()),
        };
        for pushed in effects {
            let table = pushed.table();
            let newest = Newest {
                proposal,
                value: effect::value_after(pushed).cloned(),
            };
            self.bytes += pushed.key.len() + newest.held_bytes();
            let older = self.newest[table].insert(pushed.key.clone(), newest);
            if let Some(older) = &older {
                self.bytes -= pushed.key.len() + older.held_bytes();
            }
            if older.is_none_or(|older| older.proposal != proposal) {
                keys.push((table, pushed.key.clone()));
            }
        }
        self.in_flight.push_back(InFlight { proposal, keys });
    }

    /// Drops the effects of this proposal and all earlier ones, except for keys that a later
    /// proposal changed again. Call this once the proposal has been applied to the underlying
    /// state.
    pub fn settle(&mut self, proposal: u64) {
        while let Some(settled) = self
            .in_flight
            .pop_front_if(|first| first.proposal <= proposal)
        {
            for (table, key) in settled.keys {
                let key_bytes = key.len();
                if let Entry::Occupied(newest) = self.newest[table].entry(key)
                    && newest.get().proposal == settled.proposal
                {
                    self.bytes -= key_bytes + newest.remove().held_bytes();
                }
            }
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

impl Newest {
    fn held_bytes(&self) -> usize {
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

    fn scan(
        &self,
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
            |visit| self.base.scan(table, start, end, visit),
            changes,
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
