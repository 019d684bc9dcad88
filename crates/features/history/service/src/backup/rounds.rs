//! Decides when the log of each shard that this node leads is archived. Each shard's round is a
//! task of its own, so a shard that waits for the store holds up no other one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::BackupTarget;
use cirrus_replication::Shard;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::archiver::{Archiver, RETRY_PAUSE, is_problem};
use super::log::{Permits, Round, ShardProgress};

/// The rounds of one shard during one term. Dropping this stops them.
#[derive(Default)]
struct ShardRounds {
    term: u64,
    /// `None`: at once.
    due_at: Option<Instant>,
    /// The last backup that had begun before the last round.
    backup_number: u64,
    has_failed: bool,
    /// A running round has the progress, and hands it back.
    progress: ShardProgress,
    /// At most one round.
    running: JoinSet<EndedRound>,
}

struct EndedRound {
    progress: ShardProgress,
    outcome: Result<(), Failure>,
}

impl ShardRounds {
    /// Whether no round is running, and the interval is over or another backup has begun.
    fn is_due(&self, target: &BackupTarget) -> bool {
        let is_time = self.due_at.is_none_or(|due_at| due_at <= Instant::now());
        self.running.is_empty() && (is_time || self.backup_number != target.last_number)
    }

    fn begin(&mut self, round: Arc<Round>, shard: Arc<Shard>, interval: Duration) {
        self.due_at = Some(Instant::now() + interval);
        self.backup_number = round.target.last_number;

        let mut progress = std::mem::take(&mut self.progress);
        self.running.spawn(async move {
            let outcome = round.serve(&shard, &mut progress).await;
            EndedRound { progress, outcome }
        });
    }

    /// Returns the outcome of a round that has just ended. After a failure, the next round follows
    /// soon.
    fn take_outcome(&mut self) -> Option<Result<(), Failure>> {
        let outcome = match self.running.try_join_next()? {
            Ok(ended) => {
                self.progress = ended.progress;
                ended.outcome
            }
            Err(panic) => Err(Failure::internal(panic)),
        };

        self.has_failed = outcome.is_err();
        if self.has_failed {
            self.due_at = Some(Instant::now() + RETRY_PAUSE);
        }
        Some(outcome)
    }
}

/// The task that writes the log to one URL.
pub(super) struct LogArchiving {
    archiver: Arc<Archiver>,
    permits: Arc<Permits>,
    states: BTreeMap<u32, ShardRounds>,
}

impl LogArchiving {
    pub(super) fn new(archiver: &Arc<Archiver>) -> Self {
        LogArchiving {
            archiver: archiver.clone(),
            permits: Arc::default(),
            states: BTreeMap::new(),
        }
    }

    /// Updates `states` to the shards that this node leads. Drops the progress and the report of a
    /// shard that it no longer leads, or whose Raft term has changed.
    fn track_shards(&mut self, shards: &BTreeMap<u32, Arc<Shard>>) {
        self.states.retain(|shard_id, rounds| {
            shards
                .get(shard_id)
                .is_some_and(|shard| shard.term() == rounds.term)
        });
        self.archiver
            .shards
            .lock()
            .retain(|shard_id, _| self.states.contains_key(shard_id));

        for (shard_id, shard) in shards {
            self.states.entry(*shard_id).or_insert_with(|| ShardRounds {
                term: shard.term(),
                ..ShardRounds::default()
            });
        }
    }

    /// Records how the rounds have ended that were running until now.
    fn note_ended_rounds(&mut self) {
        let outcomes: Vec<Result<(), Failure>> = self
            .states
            .values_mut()
            .filter_map(ShardRounds::take_outcome)
            .collect();
        let has_news = !outcomes.is_empty() || self.states.is_empty();

        // A failure that operators should see goes before one that passes by itself.
        let failures = outcomes.into_iter().filter_map(Result::err);
        if let Some(failure) = failures.max_by_key(is_problem) {
            self.archiver.note_outcome(Self::NAME, Err(failure));
            return;
        }

        // While a shard has failed, the success of others proves nothing.
        let has_failed_shard = self.states.values().any(|rounds| rounds.has_failed);
        if has_news && !has_failed_shard {
            self.archiver.note_outcome(Self::NAME, Ok(()));
        }
    }
}

impl Task for LogArchiving {
    const NAME: &str = "archiving the log";
    const CADENCE: Cadence = Cadence::every_ms(100);

    async fn run(&mut self) -> Result<Next, Failure> {
        let backups = self.archiver.path.cluster.backups();
        let shards = self.archiver.path.replication.led_shards();
        let target = backups
            .targets
            .iter()
            .find(|target| target.archive_id == self.archiver.archive_id);
        let Some(target) = target else {
            return Ok(Next::Period);
        };
        self.track_shards(&shards);
        self.note_ended_rounds();

        let round = Arc::new(Round {
            path: self.archiver.path.clone(),
            archiver: self.archiver.clone(),
            permits: self.permits.clone(),
            target: target.clone(),
            backups_version: backups.version,
            archive: OnceCell::new(),
        });
        let awaited = std::mem::take(&mut *self.archiver.awaited.lock());
        let interval = self.archiver.interval();

        // Both maps have the same shards, in the same order.
        for (shard, rounds) in shards.values().zip(self.states.values_mut()) {
            if awaited.contains(&shard.id()) {
                rounds.due_at = None;
            }
            if rounds.is_due(target) {
                rounds.begin(round.clone(), shard.clone(), interval);
            }
        }
        Ok(Next::Period)
    }
}
