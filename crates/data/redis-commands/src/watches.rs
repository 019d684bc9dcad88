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

/// The missing keys that are watched, by their hashes.
#[derive(Default)]
pub(crate) struct MissingKeys {
    tokens: FairCache<i64, KEYS_MAX>,
    hasher: DefaultHashBuilder,
    /// The shard's revision after the last command that was seen.
    revision: u64,
    /// The shard's time when the current command began.
    now_ms: u64,
}

impl MissingKeys {
    pub(crate) fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    pub(crate) fn token(&mut self, key: &[u8]) -> i64 {
        let hash = self.hasher.hash_one(key);
        let token = self
            .tokens
            .get(hash)
            .copied()
            .unwrap_or_else(|| rand::random_range(i64::MIN..0));
        self.tokens.insert(
            Tenant::of_user(routing_key(key)),
            hash,
            token,
            1,
            self.now_ms,
        );
        token
    }

    /// Forgets everything if another leader has written since. A transaction across shards raises
    /// the revision by itself.
    pub(crate) fn begin_command(&mut self, tx: &Transaction<'_>) {
        self.now_ms = tx.now_ms();
        if tx.replay().is_some() {
            return;
        }

        if self.revision != tx.head().revision && !self.tokens.is_empty() {
            self.tokens = FairCache::default();
        }
        self.revision = tx.head().revision;
    }

    pub(crate) fn end_command(&mut self, tx: &Transaction<'_>, start: Savepoint) {
        self.revision = tx.head().revision;
        for (key, _) in tx.written_after(start, Table::Data) {
            self.tokens.remove(self.hasher.hash_one(&key[..]));
        }
    }
}
