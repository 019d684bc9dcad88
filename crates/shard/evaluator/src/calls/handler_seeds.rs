//! Keeps the seeds of the timers, messages and ticks whose handlers have run, but not yet counted.
//!
//! A client's request keeps its seed in its command. But the command of a handler that waits for
//! long is given up, and replaced by a new one. If that drew again, the handler's branches that
//! must wait would be taken too seldom.

use std::hash::{BuildHasher as _, Hash};

use cirrus_kv::Transaction;
use cirrus_limiter::{FairCache, Tenant};
use cirrus_platform::chance::Seed;
use hashbrown::DefaultHashBuilder;

/// Far more than a shard has under way. The others belong to timers that were cancelled meanwhile.
const SEEDS_MAX: usize = 16_384;
const SEED_WEIGHT: usize = 1;

/// The seeds of one shard's unfinished handlers. A seed leaves it for each run, and only comes back
/// if the run is discarded. So no two runs that count can have the same one.
#[derive(Default)]
pub(super) struct HandlerSeeds {
    seeds: FairCache<Seed, SEEDS_MAX>,
    hasher: DefaultHashBuilder,
}

/// A seed that a run is using.
#[must_use]
pub(super) struct Loan {
    handler_hash: u64,
    seed: Seed,
}

impl HandlerSeeds {
    /// Gives a run the seed of its handler's discarded runs, or else a new one. `name` tells the
    /// timer, message or schedule from all others.
    pub(super) fn lend(&mut self, name: impl Hash, transaction: &mut Transaction<'_>) -> Loan {
        let handler_hash = self.hasher.hash_one(name);
        let kept = self.seeds.get(handler_hash).copied();
        self.seeds.remove(handler_hash);

        let seed = kept.unwrap_or_else(Seed::draw);
        transaction.set_seed(Some(seed));
        Loan { handler_hash, seed }
    }

    /// Keeps the seed of a run that has ended, if the handler will run again.
    pub(super) fn end_run(&mut self, loan: Loan, user: &[u8], transaction: &Transaction<'_>) {
        if !transaction.is_discarded() {
            return;
        }

        let Loan { handler_hash, seed } = loan;
        let tenant = Tenant::of_user(user);
        self.seeds.insert(
            tenant,
            handler_hash,
            seed,
            SEED_WEIGHT,
            transaction.now_ms(),
        );
    }
}

#[cfg(test)]
mod tests {
    use cirrus_kv::MemoryShard;

    use super::*;

    #[test]
    fn a_handler_keeps_its_seed_until_a_run_counts_and_never_longer() {
        let shard = MemoryShard::default();
        let mut seeds = HandlerSeeds::default();
        let mut run = |name: &str, end: fn(&mut Transaction<'_>)| {
            let mut transaction = shard.begin();
            let loan = seeds.lend(name, &mut transaction);
            end(&mut transaction);
            seeds.end_run(loan, b"ada", &transaction);
            transaction.seed()
        };

        let first = run("reminder", |transaction| transaction.discard());
        assert_ne!(run("invoice", |_| {}), first);
        assert_eq!(run("reminder", |transaction| transaction.discard()), first);
        assert_eq!(run("reminder", |_| {}), first);
        assert_ne!(run("reminder", |_| {}), first);
    }
}
