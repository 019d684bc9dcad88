//! Keeps users' keys ready for use, since deriving one takes 64 hashes.
//!
//! A full cache evicts a random key for each new one. Evicting the least recently used key would
//! make a repeated scan miss every time, as soon as it covers one user more than the cache holds.

use hashbrown::HashMap;
use parking_lot::Mutex;
use ring::hmac;

/// The keys are spread over this many partitions, so that shards seldom wait for each other.
const PARTITIONS: usize = 32;
/// The memory for one key: its entry, and its part of a hash table that is mostly empty.
const KEY_BYTES: usize = 256;
/// The size of the smallest cache.
pub(crate) const CACHE_BYTES_MIN: usize = 4 << 20;

/// The keys of one key ring, by their leaves. Memory is taken only as keys are added.
pub(crate) struct KeyCache {
    partitions: [Mutex<Partition>; PARTITIONS],
}

struct Partition {
    entries: Vec<Entry>,
    /// The index in `entries` for each leaf.
    positions: HashMap<u64, usize>,
    entries_max: usize,
}

struct Entry {
    leaf: u64,
    key: hmac::Key,
}

impl KeyCache {
    /// Creates a cache of [`CACHE_BYTES_MIN`].
    pub(crate) fn new() -> KeyCache {
        KeyCache {
            partitions: std::array::from_fn(|_| Mutex::new(Partition::new(CACHE_BYTES_MIN))),
        }
    }

    /// Drops all keys, and changes the size to `cache_bytes`, but at least [`CACHE_BYTES_MIN`].
    pub(crate) fn reset(&self, cache_bytes: usize) {
        for partition in &self.partitions {
            *partition.lock() = Partition::new(cache_bytes);
        }
    }

    pub(crate) fn get(&self, leaf: u64) -> Option<hmac::Key> {
        let partition = self.partition_of(leaf).lock();
        let position = *partition.positions.get(&leaf)?;
        Some(partition.entries[position].key.clone())
    }

    pub(crate) fn insert(&self, leaf: u64, key: hmac::Key) {
        self.partition_of(leaf).lock().insert(Entry { leaf, key });
    }

    pub(crate) fn allocated_bytes(&self) -> usize {
        let partitions = self.partitions.iter();
        partitions
            .map(|partition| partition.lock().allocated_bytes())
            .sum()
    }

    fn partition_of(&self, leaf: u64) -> &Mutex<Partition> {
        // A leaf is a salted hash, so its last bits are spread evenly.
        &self.partitions[leaf as usize % PARTITIONS]
    }
}

impl Partition {
    fn new(cache_bytes: usize) -> Partition {
        Partition {
            entries: Vec::new(),
            positions: HashMap::new(),
            entries_max: cache_bytes.max(CACHE_BYTES_MIN) / KEY_BYTES / PARTITIONS,
        }
    }

    fn insert(&mut self, entry: Entry) {
        // Another thread may have derived the same key meanwhile.
        if self.positions.contains_key(&entry.leaf) {
            return;
        }

        let count = self.entries.len();
        if count == self.entries_max {
            let victim = rand::random_range(0..count);
            self.positions.remove(&self.entries[victim].leaf);
            self.positions.insert(entry.leaf, victim);
            self.entries[victim] = entry;
            return;
        }

        // By itself, the vector would double beyond the limit.
        if count == self.entries.capacity() {
            let room = self.entries_max - count;
            self.entries.reserve_exact(count.clamp(1, room));
        }
        self.positions.insert(entry.leaf, count);
        self.entries.push(entry);
    }

    fn allocated_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<Entry>() + self.positions.allocation_size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the keys of so many users in order, checks each hit, and returns the number of misses.
    fn scan(cache: &KeyCache, users: usize) -> usize {
        let mut misses = 0;
        for leaf in 0..users as u64 {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &leaf.to_be_bytes());
            if let Some(cached) = cache.get(leaf) {
                hmac::verify(&cached, b"", hmac::sign(&key, b"").as_ref()).unwrap();
            } else {
                misses += 1;
                cache.insert(leaf, key);
            }
        }
        misses
    }

    #[test]
    fn a_cache_keeps_its_size_and_a_few_users_too_many_cause_few_misses() {
        let cache_bytes = 5 << 20;
        let capacity = cache_bytes / KEY_BYTES;
        let cache = KeyCache::new();
        cache.reset(cache_bytes);
        assert_eq!(scan(&cache, capacity), capacity);
        assert_eq!(scan(&cache, capacity), 0);

        let users = capacity + capacity / 10;
        for _ in 0..3 {
            assert!(scan(&cache, users) < users / 4);
        }
        assert!(cache.allocated_bytes() <= cache_bytes);
    }
}
