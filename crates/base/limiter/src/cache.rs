//! A bounded cache in which a tenant who adds much evicts its own entries.

use std::collections::{BTreeMap, BTreeSet};

use hashbrown::HashMap;

use crate::tenant::Tenant;

/// An entry of this age is taken for abandoned.
const ABANDONED_AFTER_MS: u64 = 10 * 60 * 1000;
/// A tenant is heavy if it has more than one of this many parts of the capacity.
const PARTS: usize = 64;

/// Numbers the entries in the order in which they were added.
type Sequence = u64;

/// Keeps values up to a total weight. To make room, it evicts
///
/// 1. an abandoned entry, or else
/// 2. the oldest entry of the heaviest tenant, if that is heavy, or else
/// 3. the oldest entry. Otherwise, among many tenants with one entry each, nobody could keep two.
pub struct FairCache<V, const CAPACITY: usize> {
    entries: HashMap<u64, Entry<V>>,
    keys_by_age: BTreeMap<Sequence, u64>,
    owners: HashMap<Tenant, Owner>,
    /// One for each owner.
    ranks: BTreeSet<Rank>,
    weight: usize,
    next_sequence: Sequence,
}

struct Entry<V> {
    value: V,
    tenant: Tenant,
    weight: usize,
    sequence: Sequence,
    added_at_ms: u64,
}

#[derive(Default)]
struct Owner {
    weight: usize,
    sequences: BTreeSet<Sequence>,
}

/// Orders owners by weight. Their random ids must not break ties, since a simulation has to repeat
/// itself.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    weight: usize,
    oldest: Sequence,
}

impl Owner {
    /// Returns `None` if the owner has no entries.
    fn rank(&self) -> Option<Rank> {
        self.sequences.first().map(|oldest| Rank {
            weight: self.weight,
            oldest: *oldest,
        })
    }
}

impl<V, const CAPACITY: usize> Default for FairCache<V, CAPACITY> {
    fn default() -> Self {
        FairCache {
            entries: HashMap::new(),
            keys_by_age: BTreeMap::new(),
            owners: HashMap::new(),
            ranks: BTreeSet::new(),
            weight: 0,
            next_sequence: 0,
        }
    }
}

impl<V, const CAPACITY: usize> FairCache<V, CAPACITY> {
    /// Whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns a value. This does not make its entry younger.
    pub fn get(&self, key: u64) -> Option<&V> {
        self.entries.get(&key).map(|entry| &entry.value)
    }

    /// Adds or replaces an entry, after making room for it.
    pub fn insert(&mut self, tenant: Tenant, key: u64, value: V, weight: usize, now_ms: u64) {
        self.remove(key);
        while self.weight + weight > CAPACITY
            && let Some(victim) = self.victim(now_ms)
        {
            self.remove(victim);
        }

        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.weight += weight;
        self.entries.insert(
            key,
            Entry {
                value,
                tenant,
                weight,
                sequence,
                added_at_ms: now_ms,
            },
        );
        self.keys_by_age.insert(sequence, key);
        self.change_owner(tenant, |owner| {
            owner.weight += weight;
            owner.sequences.insert(sequence);
        });
    }

    /// Removes an entry, if it exists.
    pub fn remove(&mut self, key: u64) {
        let Some(entry) = self.entries.remove(&key) else {
            return;
        };
        self.weight -= entry.weight;
        self.keys_by_age.remove(&entry.sequence);
        self.change_owner(entry.tenant, |owner| {
            owner.weight -= entry.weight;
            owner.sequences.remove(&entry.sequence);
        });
    }

    /// Removes the entries whose values meet a condition.
    pub fn remove_if(&mut self, condition: impl Fn(&V) -> bool) {
        let keys: Vec<u64> = self
            .entries
            .iter()
            .filter(|(_, entry)| condition(&entry.value))
            .map(|(key, _)| *key)
            .collect();
        for key in keys {
            self.remove(key);
        }
    }

    /// Returns the key of the entry to evict, by the rules in the type's description.
    fn victim(&self, now_ms: u64) -> Option<u64> {
        let (_, oldest_key) = self.keys_by_age.first_key_value()?;
        let age_ms = now_ms.saturating_sub(self.entries[oldest_key].added_at_ms);
        if age_ms >= ABANDONED_AFTER_MS {
            return Some(*oldest_key);
        }

        let heaviest = self.ranks.last()?;
        let is_heavy = heaviest.weight > CAPACITY / PARTS;
        if is_heavy {
            return Some(self.keys_by_age[&heaviest.oldest]);
        }
        Some(*oldest_key)
    }

    /// Changes what a tenant owns, and updates its rank. Forgets a tenant who has no entry left.
    fn change_owner(&mut self, tenant: Tenant, change: impl FnOnce(&mut Owner)) {
        let owner = self.owners.entry(tenant).or_default();
        if let Some(rank) = owner.rank() {
            self.ranks.remove(&rank);
        }

        change(owner);
        if let Some(rank) = owner.rank() {
            self.ranks.insert(rank);
        } else {
            self.owners.remove(&tenant);
        }
        debug_assert_eq!(self.ranks.len(), self.owners.len());
    }
}
