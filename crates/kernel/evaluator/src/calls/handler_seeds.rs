//! Keeps the seeds of the timers, messages and ticks whose handlers have run, but not yet counted.
//!
//! A client's request keeps its seed in its command. But the command of a handler that waits for
//! long, or is refused for a while, is replaced by a new one. If that drew again, the handler's
//! branches that meet the obstacle would be taken too seldom.

use std::hash::{BuildHasher as _, Hash};

use cirrus_kv::Transaction;
use cirrus_limiter::{FairCache, Tenant};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::{TimerOutcome, reply};
use cirrus_replication::Outcome;
use hashbrown::DefaultHashBuilder;

/// Far more than a shard has under way. The others belong to timers that were cancelled meanwhile.
const SEEDS_MAX: usize = 16_384;
const SEED_WEIGHT: usize = 1;

/// The seeds of one shard's unfinished handlers. A seed leaves it for each run, and only comes back
/// if the run does not count. So no two runs that count can have the same one.
#[derive(Default)]
pub(super) struct HandlerSeeds {
    seeds: FairCache<Seed, SEEDS_MAX>,
    hasher: DefaultHashBuilder,
    /// Set from the start of a handler to the end of its command.
    loan: Option<Loan>,
}

/// A seed that a run is using.
struct Loan {
    handler_hash: u64,
    tenant: Tenant,
    seed: Seed,
}

impl HandlerSeeds {
    /// Gives a run the seed of its handler's earlier runs that did not count, or else a new one.
    /// If those ran in another shard, the command has brought the seed into the transaction.
    /// `name` tells the timer, message or schedule from all others, and `user` is its owner.
    pub(super) fn lend(&mut self, name: impl Hash, user: &[u8], transaction: &mut Transaction<'_>) {
        let handler_hash = self.hasher.hash_one(name);
        let kept = self.seeds.get(handler_hash).copied();
        self.seeds.remove(handler_hash);

        let seed = transaction.seed().or(kept).unwrap_or_else(Seed::draw);
        transaction.set_seed(Some(seed));
        self.loan = Some(Loan {
            handler_hash,
            tenant: Tenant::of_user(user),
            seed,
        });
    }

    /// Drops a handler's seed, since another shard has got it for the run that will count. A later
    /// message may have the same name, and must not draw the same numbers.
    pub(super) fn forget(&mut self, name: impl Hash) {
        self.seeds.remove(self.hasher.hash_one(name));
    }

    /// Takes back the seed of a handler that the command has run, unless the run counts. It needs
    /// the command's outcome, since even a handler that has succeeded may still be refused.
    #[inline]
    pub(super) fn end_command(&mut self, outcome: &Outcome, transaction: &Transaction<'_>) {
        if let Some(loan) = self.loan.take() {
            self.end_loan(loan, outcome, transaction);
        }
    }

    fn end_loan(&mut self, loan: Loan, outcome: &Outcome, transaction: &Transaction<'_>) {
        if !transaction.is_discarded() && counts(outcome) {
            return;
        }

        let Loan {
            handler_hash,
            tenant,
            seed,
        } = loan;
        let now_ms = transaction.now_ms();
        self.seeds
            .insert(tenant, handler_hash, seed, SEED_WEIGHT, now_ms);
    }
}

/// Whether a command has ended its handler's attempt. A failure of the handler's own does that,
/// too: with the same seed, the next attempt would fail in the same way.
fn counts(outcome: &Outcome) -> bool {
    match outcome {
        Ok(evaluated) => match &evaluated.reply.kind {
            // A turn that a restore's cordon has paused has no outcome.
            Some(reply::Kind::TimerTurn(turn)) => !matches!(
                turn.outcome(),
                TimerOutcome::Unspecified | TimerOutcome::Postponed
            ),
            _ => true,
        },
        Err(failure) => failure.is_permanent(),
    }
}

#[cfg(test)]
mod tests {
    use cirrus_kv::{Deferral, MemoryShard};
    use cirrus_proto::internal::v1::{Reply, TimerTurn};
    use cirrus_proto::{Failure, Reason};
    use cirrus_replication::Evaluated;

    use super::*;

    fn turn(outcome: TimerOutcome) -> Evaluated {
        let turn = TimerTurn {
            outcome: outcome.into(),
            ..TimerTurn::default()
        };
        Evaluated {
            reply: Reply {
                kind: Some(reply::Kind::TimerTurn(turn)),
            },
            procedure: None,
        }
    }

    /// Returns the seed of a run whose command has this outcome.
    fn run(seeds: &mut HandlerSeeds, name: &str, outcome: &Outcome) -> Option<Seed> {
        let shard = MemoryShard::default();
        let mut transaction = shard.begin();
        seeds.lend(name, b"ada", &mut transaction);
        seeds.end_command(outcome, &transaction);
        transaction.seed()
    }

    #[test]
    fn a_handler_keeps_its_seed_while_it_is_discarded_cordoned_or_postponed() {
        let shard = MemoryShard::default();
        let mut seeds = HandlerSeeds::default();
        let done = Ok(turn(TimerOutcome::Done));

        let mut discarded = shard.begin();
        seeds.lend("reminder", b"ada", &mut discarded);
        discarded.defer(Deferral::OwnThread);
        seeds.end_command(&done, &discarded);
        let first = discarded.seed();

        assert_ne!(run(&mut seeds, "invoice", &done), first);
        let outcomes: [Outcome; 4] = [
            Ok(turn(TimerOutcome::Unspecified)),
            Err(Failure::awaits_restore(b"bob")),
            Ok(turn(TimerOutcome::Postponed)),
            done,
        ];
        for (index, outcome) in outcomes.iter().enumerate() {
            assert_eq!(run(&mut seeds, "reminder", outcome), first, "run {index}");
        }
    }

    #[test]
    fn no_seed_outlasts_an_attempt_that_counts() {
        let mut seeds = HandlerSeeds::default();
        let outcomes: [Outcome; 4] = [
            Ok(turn(TimerOutcome::Done)),
            Ok(turn(TimerOutcome::Failed)),
            Ok(turn(TimerOutcome::SetAside)),
            Err(Failure::new(Reason::Quarantined, "it has crashed")),
        ];
        for (index, outcome) in outcomes.iter().enumerate() {
            let first = run(&mut seeds, "reminder", outcome);
            assert_ne!(run(&mut seeds, "reminder", outcome), first, "run {index}");
        }
    }
}
