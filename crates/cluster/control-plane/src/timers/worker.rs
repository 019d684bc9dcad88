//! Proposes the due timers and messages of one shard, until none is left.
//!
//! The worker only decides when to propose a command. Whether a handler runs is decided when the
//! command is evaluated, so it does no harm to propose one twice, too early, or on a deposed node.
//!
//! Commands are proposed in rounds, so that they share log entries. A round is as large as the
//! shard can evaluate in [`ROUND_TIME`], since clients' commands queue behind it. The next round
//! does not wait for commands that wait for a lock, or for another shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_kv::tables::timer_keys::record_key;
use cirrus_kv::timers::DueScan;
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_platform::tasks::log_failure;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Done, RunTimer, TimerOutcome, TimerTurn, reply};
use cirrus_proto::v1::TimerId;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Shard;
use cirrus_routing::{ClusterView, Router, unexpected};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use metrics::Unit;
use tokio::time::Instant;

use super::time_slices::{TimeSlices, averaged};

const ROUND_TIME: Duration = Duration::from_millis(20);
const ROUND_COMMANDS_MAX: u128 = 256;
/// What a handler is expected to take, until one has run.
const FIRST_ESTIMATE: Duration = Duration::from_millis(1);
/// How much longer than expected a round may take, before the next one begins.
const PATIENCE: Duration = Duration::from_millis(25);
/// Maximum number of commands without a reply. No user gets them all, since its commands may wait
/// for its own open transaction.
const RUNNING_MAX: usize = 1024;
/// Maximum number of one queue's messages in a round.
const QUEUE_COMMANDS_MAX: u64 = 32;
/// Maximum number of one user's running messages to other shards. They commit one after another,
/// and the user's clients queue with them.
const CROSSING_MAX: usize = 8;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// A user who is over a quota is tried again after this time at the latest, since the quota may
/// have been raised.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long the shard is left alone after a failure.
const BACKOFF: Duration = Duration::from_millis(200);

pub(super) fn describe_metrics() {
    metrics::describe_counter!(
        "cirrus_timer_attempts_total",
        "Attempts of timers and messages, by kind and outcome"
    );
    metrics::describe_histogram!(
        "cirrus_timer_lateness_seconds",
        Unit::Seconds,
        "From when a timer or a message was due to its attempt"
    );
}

/// The commands of one timer or queue, once all have ended.
struct Ended {
    key: Bytes,
    user: Bytes,
    /// Whether these were messages to another shard.
    crosses: bool,
    turns: Vec<Result<TimerTurn, Failure>>,
}

pub(super) struct Worker {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    shard: Arc<Shard>,
    running: FuturesUnordered<BoxFuture<'static, Ended>>,
    /// The timers and queues in `running`.
    started: BTreeSet<Bytes>,
    /// Counts their commands.
    commands: Limiter,
    /// How many of these go to other shards, by sender.
    crossing: BTreeMap<Bytes, usize>,
    /// How long recent handlers have taken.
    estimate: Option<Duration>,
    slices: TimeSlices,
    /// How long this pass has read the index.
    reading: Duration,
}

impl Worker {
    pub(super) fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        shard: Arc<Shard>,
    ) -> Worker {
        Worker {
            cluster: cluster.clone(),
            router: router.clone(),
            shard,
            running: FuturesUnordered::new(),
            started: BTreeSet::new(),
            commands: Limiter::new("timers and messages", RUNNING_MAX),
            crossing: BTreeMap::new(),
            estimate: None,
            slices: TimeSlices::default(),
            reading: Duration::ZERO,
        }
    }

    pub(super) async fn run(mut self) {
        if let Err(failure) = self.run_passes().await {
            log_failure(self.shard.id(), "running timers", &failure);
            // Commands that have begun may be in the middle of a transaction.
            while self.running.next().await.is_some() {}
            tokio::time::sleep(BACKOFF).await;
        }
    }

    async fn run_passes(&mut self) -> Result<(), Failure> {
        let mut has_worked = false;
        loop {
            let Some(mut scan) = self
                .read(|transaction| Ok(DueScan::begin(transaction.head())))
                .await?
            else {
                if self.running.is_empty() {
                    // Without this pause, a head that is never in memory would keep the runner
                    // busy.
                    if !has_worked {
                        tokio::time::sleep(PATIENCE).await;
                    }
                    return Ok(());
                }
                self.collect(Instant::now() + PATIENCE).await?;
                continue;
            };
            has_worked = true;
            let began = Instant::now();
            let mut has_started = false;
            self.slices
                .begin_pass(std::mem::take(&mut self.reading), began);
            while !scan.has_ended() {
                has_started |= self.run_round(&mut scan).await?;
            }
            // If only commands that wait are left, the time cannot advance, and trying would only
            // fill the log.
            if has_started || (self.running.is_empty() && self.slices.skipped().is_empty()) {
                self.shard
                    .execute(
                        Command::own(Kind::AdvanceTimers(Done {})),
                        Instant::now() + COMMAND_TIMEOUT,
                    )
                    .await?;
            } else {
                // Many entries may be waiting behind them, which must not keep a thread busy.
                let pause = began.elapsed().saturating_sub(PATIENCE);
                match self.running.is_empty() {
                    true => tokio::time::sleep(PATIENCE + 4 * pause).await,
                    false => self.collect(Instant::now() + pause).await?,
                }
            }
        }
    }

    /// Returns whether it has started a command.
    async fn run_round(&mut self, scan: &mut DueScan) -> Result<bool, Failure> {
        self.cluster.check_not_restoring(None)?;
        if !self.shard.leads() {
            return Err(self.shard.elsewhere());
        }
        while self.commands.in_use() >= RUNNING_MAX {
            self.collect(Instant::now() + PATIENCE).await?;
        }
        let estimate = self.estimate.unwrap_or(FIRST_ESTIMATE);
        let size = (ROUND_TIME.as_micros() / estimate.as_micros().max(1))
            .clamp(1, ROUND_COMMANDS_MAX) as usize;
        let mut moved = scan.clone();
        let skipped = self.slices.skipped();
        let began = Instant::now();
        let due;
        (due, *scan) = self
            .read(move |transaction| Ok((moved.next(transaction, size, &skipped)?, moved)))
            .await?;
        self.reading += began.elapsed();
        let mut count = 0;
        let share = ((size / due.len().max(1)) as u64).clamp(1, QUEUE_COMMANDS_MAX);
        for (id, calls) in due {
            count += self.start(id, calls.clamp(1, share) as usize)?;
        }
        // Entries that cannot start yet are skipped without a pause.
        let patience = if count > 0 || scan.has_ended() {
            PATIENCE + estimate * count as u32
        } else {
            Duration::ZERO
        };
        self.collect(Instant::now() + patience).await?;
        Ok(count > 0)
    }

    /// Starts up to `count` commands for a timer or a queue, unless some are running. Returns their
    /// number.
    fn start(&mut self, id: TimerId, mut count: usize) -> Result<usize, Failure> {
        let crosses =
            !id.receiver.is_empty() && self.router.shard_of(&id.receiver)? != self.shard.id();
        let key = record_key(&id);
        let user = id.user.clone();
        if crosses {
            count = count.min(CROSSING_MAX - self.crossing.get(&id.user).unwrap_or(&0));
        }
        count = if self.started.contains(&key) {
            0
        } else {
            self.slices.take(&user, count)
        };
        let permits = self.acquire(&user, count);
        let count = permits.len();
        if count == 0 {
            return Ok(0);
        }
        self.started.insert(key.clone());
        if crosses {
            *self.crossing.entry(id.user.clone()).or_default() += count;
        }
        let turns = futures::future::join_all(
            permits
                .into_iter()
                .map(|permit| turn(self.shard.clone(), id.clone(), permit)),
        );
        self.running.push(
            turns
                .map(move |turns| Ended {
                    key,
                    user,
                    crosses,
                    turns,
                })
                .boxed(),
        );
        Ok(count)
    }

    /// Takes up to `count` permits. A user who gets fewer is left out for a moment, so that its
    /// timers keep their order.
    fn acquire(&mut self, user: &Bytes, count: usize) -> Vec<Permit> {
        let tenant = Tenant::of_user(user);
        let permits: Vec<Permit> = (0..count)
            .map_while(|_| self.commands.try_acquire(tenant).ok())
            .collect();
        if permits.len() < count {
            self.slices.pause(user, Instant::now() + PATIENCE);
        }
        permits
    }

    /// Takes the replies until all have arrived, or until a time.
    async fn collect(&mut self, until: Instant) -> Result<(), Failure> {
        while let Ok(Some(ended)) = tokio::time::timeout_at(until, self.running.next()).await {
            let Ended {
                key,
                user,
                crosses,
                turns,
            } = ended;
            self.started.remove(&key);
            if let Some((sender, count)) =
                crosses.then(|| self.crossing.remove_entry(&user)).flatten()
            {
                self.crossing
                    .extend((count > turns.len()).then(|| (sender, count - turns.len())));
            }
            for turn in turns {
                let TimerTurn {
                    took_us, pause_ms, ..
                } = turn?;
                if pause_ms > 0 {
                    self.slices.pause(
                        &user,
                        Instant::now() + Duration::from_millis(pause_ms).min(PAUSE_MAX),
                    );
                } else {
                    self.estimate = Some(averaged(self.estimate, Duration::from_micros(took_us)));
                    self.slices.note_time(&user, Duration::from_micros(took_us));
                }
            }
        }
        Ok(())
    }

    /// Reads the applied state at the shard's time, on a thread that may wait for the disk.
    fn read<
        T: Send + 'static,
        F: FnOnce(&Transaction<'_>) -> Result<T, Failure> + Send + 'static,
    >(
        &self,
        read: F,
    ) -> impl Future<Output = Result<T, Failure>> + use<T, F> {
        let shard = self.shard.clone();
        let limits = self.cluster.limits();
        let reading = threads::spawn_blocking(move || {
            let view = shard.view();
            read(&Transaction::new(
                &view,
                shard.clock().head_now(&view)?,
                &limits,
            ))
        });
        async { reading.await.map_err(Failure::internal)? }
    }
}

/// Makes one attempt. Fails if the shard as a whole cannot run timers at the moment.
async fn turn(shard: Arc<Shard>, id: TimerId, _permit: Permit) -> Result<TimerTurn, Failure> {
    let kind = if id.receiver.is_empty() {
        "timer"
    } else {
        "message"
    };
    let turn = match propose(
        &shard,
        RunTimer {
            id: Some(id.clone()),
            failure: None,
        },
    )
    .await
    {
        Ok(turn) => turn,
        Err(failure) if failure.reason == Reason::ShuttingDown => return Err(failure),
        // It may be only this user's share that is used up.
        Err(failure) if failure.reason == Reason::MailboxFull => return Ok(paused()),
        // The cause may be in another shard, or in this timer alone. It must make way for the
        // others.
        Err(failure) => match propose(
            &shard,
            RunTimer {
                id: Some(id),
                failure: Some(failure.into()),
            },
        )
        .await
        {
            Err(failure)
                if matches!(
                    failure.reason,
                    Reason::MailboxFull | Reason::DeadlineExceeded
                ) =>
            {
                return Ok(paused());
            }
            recorded => recorded?,
        },
    };
    let outcome = match turn.outcome() {
        TimerOutcome::Unspecified => return Ok(turn),
        TimerOutcome::Done => "done",
        TimerOutcome::Postponed => "postponed",
        TimerOutcome::Failed => "failed",
        TimerOutcome::SetAside => {
            tracing::warn!(
                shard = shard.id(),
                "a {kind} keeps failing, and is set aside: see `cirrus proc timers --state failed`"
            );
            "set_aside"
        }
    };
    metrics::counter!("cirrus_timer_attempts_total", "kind" => kind, "outcome" => outcome)
        .increment(1);
    metrics::histogram!("cirrus_timer_lateness_seconds")
        .record(Duration::from_millis(turn.late_ms));
    Ok(turn)
}

/// Returns a turn that has not run, after which its user is left out for a while.
fn paused() -> TimerTurn {
    TimerTurn {
        pause_ms: BACKOFF.as_millis() as u64,
        ..TimerTurn::default()
    }
}

async fn propose(shard: &Shard, request: RunTimer) -> Result<TimerTurn, Failure> {
    let executed = shard
        .execute(
            Command::own(Kind::RunTimer(request)),
            Instant::now() + COMMAND_TIMEOUT,
        )
        .await?;
    match executed.reply.kind {
        Some(reply::Kind::TimerTurn(turn)) => Ok(turn),
        other => Err(unexpected(other)),
    }
}
