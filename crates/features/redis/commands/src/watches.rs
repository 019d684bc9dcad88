//! WATCH. A key's version shows whether it has changed. A missing key has none, and may have been
//! created and deleted again, so the leader gives it a negative token, which it forgets when the
//! key is written. Forgetting too much only makes an EXEC fail, and its client retry.

use std::hash::BuildHasher as _;

use cirrus_kv::{Savepoint, Transaction};
use cirrus_limiter::{FairCache, Tenant};
use cirrus_proto::internal::v1::Table;
use cirrus_proto::routing::routing_key;
use hashbrown::DefaultHashBuilder;

const KEYS_MAX: usize = 16_384;
/// Only a hash of each key is kept, so all keys weigh the same.
const KEY_WEIGHT: usize = 1;

/// The missing keys that are watched, by their hashes.
#[derive(Default)]
pub(crate) struct MissingKeys {
    tokens: FairCache<i64, KEYS_MAX>,
    hasher: DefaultHashBuilder,
    /// The shard's revision after the last command that was seen.
    revision: u64,
}

impl MissingKeys {
    pub(crate) fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Returns the token of a missing key. It stays the same until it is forgotten.
    pub(crate) fn token(&mut self, key: &[u8], now_ms: u64) -> i64 {
        let hash = self.hasher.hash_one(key);
        let token = match self.tokens.get(hash) {
            Some(token) => *token,
            None => rand::random_range(i64::MIN..0),
        };

        // A known token is inserted again, which makes it the cache's newest entry.
        let tenant = Tenant::of_user(routing_key(key));
        self.tokens.insert(tenant, hash, token, KEY_WEIGHT, now_ms);
        token
    }

    /// Forgets everything if another leader has written since.
    pub(crate) fn begin_command(&mut self, transaction: &Transaction<'_>) {
        // A transaction across shards raises the revision by itself.
        if transaction.is_across_shards() {
            return;
        }

        let revision = transaction.head().revision;
        if revision != self.revision && !self.tokens.is_empty() {
            self.tokens = FairCache::default();
        }
        self.revision = revision;
    }

    /// Forgets the keys that a command has written since `start`.
    pub(crate) fn end_command(&mut self, transaction: &Transaction<'_>, start: Savepoint) {
        self.revision = transaction.head().revision;
        for (key, _) in transaction.written_after(start, Table::Data) {
            let hash = self.hasher.hash_one(&key[..]);
            self.tokens.remove(hash);
        }
    }
}
