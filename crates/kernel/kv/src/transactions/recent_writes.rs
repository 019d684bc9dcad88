//! When a shard's users were last written. A transaction with a fixed time must know that about the
//! users whom it locks afterwards: see [`Settling`](super::Settling).

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hasher as _};

use cirrus_proto::internal::v1::{Effect, Lock, Locked};

use super::footprint::lock_name;

/// The number of users in one generation. At 100,000 writes a second, it covers 140 ms.
const GENERATION_USERS_MAX: usize = 14_000;
/// The writes are tracked for this long after a Lock has last asked for them. That is far longer
/// than a transaction takes from fixing its time to its last lock.
const UNUSED_MAX_MS: u64 = 10_000;

/// The times of writes in Unix milliseconds, by the hashes of their users. Two users with the same
/// hash only make each other's writes seem later.
type Generation = HashMap<u64, u64>;

/// The latest writes of a shard, in its leader's memory. An answer may be later than the truth, but
/// never earlier.
#[derive(Debug)]
pub struct RecentWrites {
    newer: Generation,
    older: Generation,
    /// When `newer` began. `older` has no later write.
    newer_since_ms: u64,
    /// No user who is in neither generation was written after this time.
    forgotten_until_ms: u64,
    /// When a Lock has last asked.
    asked_at_ms: u64,
}

impl RecentWrites {
    /// Begins to keep track at this time of the shard, in Unix milliseconds.
    pub fn since(now_ms: u64) -> RecentWrites {
        RecentWrites {
            newer: Generation::new(),
            older: Generation::new(),
            newer_since_ms: now_ms,
            forgotten_until_ms: now_ms,
            asked_at_ms: now_ms,
        }
    }

    /// Whether no Lock has asked for so long that tracking is no longer worth its cost. Dropping
    /// this is always safe, since a new one takes all users for just written.
    pub fn is_unused(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.asked_at_ms) > UNUSED_MAX_MS
    }

    /// Notes a command's effects. The time must never go backwards.
    pub fn note(&mut self, effects: &[Effect], now_ms: u64) {
        for effect in effects {
            let Some(user) = lock_name(effect.table(), &effect.key) else {
                continue;
            };
            if self.newer.len() >= GENERATION_USERS_MAX {
                self.forgotten_until_ms = self.newer_since_ms;
                self.newer_since_ms = now_ms;
                self.older = std::mem::take(&mut self.newer);
            }
            self.newer.insert(hash_of(&user), now_ms);
        }
    }

    /// Returns the time of the last write to the users of a Lock, and to those whose keys it has
    /// found in its ranges; 0 if there are none. Notes the time of the question.
    pub fn ask(&mut self, lock: &Lock, answer: &Locked) -> u64 {
        self.asked_at_ms = answer.clock_ms;

        let mut latest_ms = 0;
        for user in &lock.users {
            latest_ms = latest_ms.max(self.written_at_ms(user));
        }
        for entry in &answer.entries {
            if let Some(user) = lock_name(entry.table(), &entry.key) {
                latest_ms = latest_ms.max(self.written_at_ms(&user));
            }
        }
        latest_ms
    }

    fn written_at_ms(&self, user: &[u8]) -> u64 {
        let hash = hash_of(user);
        let known = self.newer.get(&hash).or_else(|| self.older.get(&hash));
        known.copied().unwrap_or(self.forgotten_until_ms)
    }
}

fn hash_of(user: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(user);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cirrus_proto::internal::v1::Table;

    use super::*;
    use crate::effect;

    #[test]
    fn no_write_seems_earlier_than_it_was_and_the_recent_ones_are_exact() {
        let user_count = 3 * GENERATION_USERS_MAX as u64;
        let mut recent = RecentWrites::since(1);
        for now_ms in 1..=user_count {
            let key = Bytes::from(format!("{{u{now_ms}}}key"));
            recent.note(&[effect::put(Table::Data, key, Bytes::new())], now_ms);
        }

        for true_ms in 1..=user_count {
            let answer_ms = recent.written_at_ms(format!("u{true_ms}").as_bytes());
            let is_recent = true_ms + GENERATION_USERS_MAX as u64 > user_count;
            assert!(answer_ms >= true_ms, "{answer_ms} for {true_ms}");
            assert!(!is_recent || answer_ms == true_ms, "{true_ms}");
        }
        assert!(recent.newer.len() + recent.older.len() <= 2 * GENERATION_USERS_MAX);
    }
}
