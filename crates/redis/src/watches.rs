//! WATCH. A key's version shows whether it has changed. A missing key has none, and may have been created and deleted again, so the leader
//! gives it a negative token, which it forgets when the key is written. Forgetting too much only makes an EXEC fail, and its client retry.

use std::hash::BuildHasher as _;

use cirrus_engine::{Savepoint, Transaction};
use cirrus_proto::internal::v1::Table;
use hashbrown::DefaultHashBuilder;
use hashlink::LinkedHashMap;

const KEYS_MAX: usize = 16_384;

/// The missing keys that are watched, by their hashes.
#[derive(Default)]
pub(crate) struct MissingKeys {
    tokens: LinkedHashMap<u64, i64>,
    hasher: DefaultHashBuilder,
    /// The shard's revision after the last command that was seen.
    revision: u64,
}

impl MissingKeys {
    pub(crate) fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    pub(crate) fn token(&mut self, key: &[u8]) -> i64 {
        if self.tokens.len() > KEYS_MAX {
            self.tokens.pop_front();
        }
        *self.tokens.entry(self.hasher.hash_one(key)).or_insert_with(|| rand::random_range(i64::MIN..0))
    }

    /// Forgets everything if another leader has written since. A transaction across shards raises the revision by itself.
    pub(crate) fn begin_command(&mut self, tx: &Transaction<'_>) {
        if tx.replay().is_none() && std::mem::replace(&mut self.revision, tx.head().revision) != self.revision {
            self.tokens.clear();
        }
    }

    pub(crate) fn end_command(&mut self, tx: &Transaction<'_>, start: Savepoint) {
        self.revision = tx.head().revision;
        for (key, _) in tx.written_after(start, Table::Data) {
            self.tokens.remove(&self.hasher.hash_one(&key[..]));
        }
    }
}
