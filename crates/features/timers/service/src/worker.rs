//! Proposes the due timers and messages of one shard, until none is left.
//!
//! The worker only decides when to propose a command. Whether a handler runs is decided when the
//! command is evaluated, so it does no harm to propose one twice, too early, or on a deposed node.
//!
//! Commands are proposed in rounds, so that they share log entries. A round is as large as the
//! shard can evaluate in [`ROUND_TIME`], since clients' commands queue behind it. The next round
//! does not wait for commands that wait for a lock, or for another shard.
//!
//! If a user has many messages for other shards, a pass gathers them, and `batches` sends them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::tables::timer_keys::record_key;
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_platform::tasks::log_failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Done, RunTimer, TimerOutcome, TimerTurn};
use cirrus_proto::v1::TimerId;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Shard;
use cirrus_routing::RequestPath;
use cirrus_timer_engine::{DueScan, TimerControls};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use metrics::Unit;
use tokio::time::Instant;

use crate::batches::{Batcher, Fill};
use crate::time_slices::{TimeSlices, averaged};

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
/// A user's messages to other shards go in batches once there are this many.
const BATCHED_FROM: u64 = CROSSING_MAX as u64;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// A user who is over a quota is tried again after this time at the latest, since the quota may
/// have been raised.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long the shard is left alone after a failure.
const BACKOFF: Duration = Duration::from_millis(200);

pub(crate) fn describe_metrics() {
    metrics::describe_counter!(
        "cirrus_timer_attempts_total",
        "Attempts to run a `timer` or a `message` on this node. The outcome is `done`, `failed`, \
         `postponed` or `set_aside`. After `set_aside`, check `cirrus proc timers --state failed`. \
         Labels: `kind`, `outcome`."
    );
    metrics::describe_histogram!(
        "cirrus_timer_lateness_seconds",
        Unit::Seconds,
        "Delay between the time at which a timer or message was due and the start of its attempt."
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

pub(crate) struct Worker {
    path: RequestPath,
    shard: Arc<Shard>,
    running: FuturesUnordered<BoxFuture<'static, Ended>>,
    /// The timers and queues in `running`.
    started: BTreeSet<Bytes>,
    /// Counts their commands.
    commands: Limiter,
    /// How many of these go to other shards, by sender.
    crossing: BTreeMap<Bytes, usize>,
    batcher: Batcher,
    /// How long recent handlers have taken.
    estimate: Option<Duration>,
    slices: TimeSlices,
    /// How long this pass has read the index.
    reading: Duration,
}

impl Worker {
    pub(crate) fn new(path: &RequestPath, shard: Arc<Shard>) -> Worker {
        Worker {
            path: path.clone(),
            batcher: Batcher::new(&path.router, shard.id()),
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

    pub(crate) async fn run(mut self) {
        if let Err(failure) = self.run_passes().await {
            log_failure(self.shard.id(), "running timers", &failure);
            // Let the running commands finish, since they may be in the middle of a transaction.
            while self.running.next().await.is_some() {}
            while !self.batcher.is_idle() {
                self.collect_batches(Instant::now() + PATIENCE).await;
            }
            tokio::time::sleep(BACKOFF).await;
        }
    }

    /// Passes through the due index again and again, until nothing is due or running.
    async fn run_passes(&mut self) -> Result<(), Failure> {
        let mut has_worked = false;
        loop {
            self.collect_batches(Instant::now()).await;
            let holds = TimerControls::current(self.path.evaluators.catalog())?
                .holds
                .clone();
            let scan = self
                .shard
                .dry_run(self.path.cluster.limits(), move |transaction| {
                    Ok(DueScan::begin(transaction.head(), &holds))
                })
                .await?;
            match scan {
                Some(scan) => {
                    has_worked = true;
                    self.run_pass(scan).await?;
                }
                None if !self.running.is_empty() => self.collect(Instant::now() + PATIENCE).await?,
                None if self.batcher.is_idle() => break,
                None => self.collect_batches(Instant::now() + PATIENCE).await,
            }
        }

        // Without this pause, a head that is never in memory would keep the runner busy.
        if !has_worked {
            tokio::time::sleep(PATIENCE).await;
        }
        Ok(())
    }

    /// Proposes the entries of one scan, and then advances the time at which the next scan begins.
    async fn run_pass(&mut self, mut scan: DueScan) -> Result<(), Failure> {
        let began = Instant::now();
        let last_reading = std::mem::take(&mut self.reading);
        self.slices.begin_pass(last_reading, began);

        let mut has_started = false;
        while !scan.has_ended() {
            has_started |= self.run_round(&mut scan).await?;
        }

        // A sender's other commands would only wait for the locks of its batches.
        for sender in self.batcher.send() {
            self.slices.pause(&sender, Instant::now() + PAUSE_MAX);
        }

        // If only commands that wait are left, the time cannot advance, and trying would only fill
        // the log.
        let is_nothing_waiting = self.running.is_empty() && self.slices.skipped().is_empty();
        if has_started || is_nothing_waiting {
            let advance = Command::own(Kind::AdvanceTimers(Done {}));
            let deadline = Instant::now() + COMMAND_TIMEOUT;
            self.shard.execute(advance, deadline).await?;
            return Ok(());
        }

        // Nothing could start, and scanning many blocked entries again and again must not keep a
        // thread busy. So the longer the pass has taken, the longer is the pause.
        let pause = began.elapsed().saturating_sub(PATIENCE);
        if !self.running.is_empty() {
            return self.collect(Instant::now() + pause).await;
        }

        if self.batcher.is_idle() {
            tokio::time::sleep(PATIENCE + 4 * pause).await;
        } else {
            self.collect_batches(Instant::now() + PATIENCE + 4 * self.reading)
                .await;
        }
        Ok(())
    }

    /// Starts the commands for the scan's next entries, and waits a while for their replies.
    /// Returns whether it has started any.
    async fn run_round(&mut self, scan: &mut DueScan) -> Result<bool, Failure> {
        self.path.cluster.check_not_restoring(None)?;
        if !self.shard.leads() {
            return Err(self.shard.elsewhere());
        }
        while self.commands.in_use() >= RUNNING_MAX {
            self.collect(Instant::now() + PATIENCE).await?;
        }

        let estimate = self.estimate.unwrap_or(FIRST_ESTIMATE);
        let size = round_size(estimate);
        let due = self.read_due(scan, size).await?;
        let due = self.gather_for_batches(due)?;

        // A queue may make several calls. The entries share the round equally.
        let share = ((size / due.len().max(1)) as u64).clamp(1, QUEUE_COMMANDS_MAX);
        let mut count = 0;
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

    /// Advances the scan by up to `count` timers and queues. Returns each with the most calls that
    /// it can make.
    async fn read_due(
        &mut self,
        scan: &mut DueScan,
        count: usize,
    ) -> Result<Vec<(TimerId, u64)>, Failure> {
        // The reading thread needs a scan that it owns, and hands it back.
        let mut copy = scan.clone();
        let skipped = self.slices.skipped();
        let began = Instant::now();
        let (due, advanced) = self
            .shard
            .dry_run(self.path.cluster.limits(), move |transaction| {
                let due = copy.next(transaction, count, &skipped)?;
                Ok((due, copy))
            })
            .await?;

        *scan = advanced;
        self.reading += began.elapsed();
        Ok(due)
    }

    /// Puts the queues of users with many messages for other shards into outboxes. Returns the
    /// other queues and the timers.
    fn gather_for_batches(
        &mut self,
        due: Vec<(TimerId, u64)>,
    ) -> Result<Vec<(TimerId, u64)>, Failure> {
        let mut counts: BTreeMap<&Bytes, u64> = BTreeMap::new();
        for (id, calls) in &due {
            if self.may_batch(id)? {
                *counts.entry(&id.user).or_default() += calls;
            }
        }
        for (sender, count) in counts {
            let running = self.crossing.get(sender).copied().unwrap_or(0);
            if count + running as u64 >= BATCHED_FROM {
                self.batcher.open_outbox(sender);
            }
        }

        let mut others = Vec::new();
        for (id, calls) in due {
            let fill = if self.may_batch(&id)? {
                self.batcher.add(&id)?
            } else {
                None
            };
            match fill {
                Some(Fill::HasRoom) => {}
                Some(Fill::Full) => self.slices.skip(&id.user),
                None => others.push((id, calls)),
            }
        }
        Ok(others)
    }

    fn may_batch(&self, id: &TimerId) -> Result<bool, Failure> {
        Ok(self.crosses(id)?
            && !self.batcher.is_unbatched(id)
            && !self.started.contains(&record_key(id)))
    }

    /// Whether this is a queue whose receiver is in another shard.
    fn crosses(&self, id: &TimerId) -> Result<bool, Failure> {
        let is_message = !id.receiver.is_empty();
        Ok(is_message && self.path.router.shard_of(&id.receiver)? != self.shard.id())
    }

    /// Lets the senders go on whose outboxes have been sent. If there is none, waits for one until
    /// `until`.
    async fn collect_batches(&mut self, mut until: Instant) {
        let now_ms = self.shard.clock().now().now_ms;
        while let Some(finished) = self.batcher.next_finished(until, now_ms).await {
            until = Instant::now();
            if finished.pause.is_zero() {
                self.slices.resume(&finished.sender);
            } else {
                let pause = finished.pause.min(PAUSE_MAX);
                self.slices.pause(&finished.sender, until + pause);
            }
        }
    }

    /// Starts up to `wanted` commands for a timer or a queue, unless some are running. Returns
    /// their number.
    fn start(&mut self, id: TimerId, mut wanted: usize) -> Result<usize, Failure> {
        let crosses = self.crosses(&id)?;
        let key = record_key(&id);
        let user = id.user.clone();
        if crosses {
            let crossing = self.crossing.get(&user).copied().unwrap_or(0);
            wanted = wanted.min(CROSSING_MAX - crossing);
        }

        let allowed = if self.started.contains(&key) {
            0
        } else {
            self.slices.take(&user, wanted)
        };
        let permits = self.acquire(&user, allowed);
        let count = permits.len();
        if count == 0 {
            return Ok(0);
        }

        self.started.insert(key.clone());
        if crosses {
            *self.crossing.entry(user.clone()).or_default() += count;
        }

        // The seed belongs to the first message of the queue, and so to the first command.
        let mut seed = if crosses {
            self.batcher.take_seed(&id)
        } else {
            Bytes::new()
        };
        let mut attempts = Vec::new();
        for permit in permits {
            let seed = std::mem::take(&mut seed);
            attempts.push(attempt(self.shard.clone(), id.clone(), seed, permit));
        }
        let ended = futures::future::join_all(attempts).map(move |turns| Ended {
            key,
            user,
            crosses,
            turns,
        });
        self.running.push(ended.boxed());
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

    /// Processes the replies of the running commands, until all have arrived or it is `until`.
    async fn collect(&mut self, until: Instant) -> Result<(), Failure> {
        while let Ok(Some(ended)) = tokio::time::timeout_at(until, self.running.next()).await {
            self.started.remove(&ended.key);
            if ended.crosses {
                self.end_crossing(&ended.user, ended.turns.len());
            }
            for turn in ended.turns {
                self.note_turn(&ended.user, &turn?);
            }
        }
        Ok(())
    }

    /// Notes that `count` of a user's messages to other shards are no longer running.
    fn end_crossing(&mut self, sender: &Bytes, count: usize) {
        let Some(running) = self.crossing.get_mut(sender) else {
            return;
        };
        if *running > count {
            *running -= count;
        } else {
            self.crossing.remove(sender);
        }
    }

    /// Pauses the user if the turn asks for that, and otherwise learns how long handlers take.
    fn note_turn(&mut self, user: &Bytes, turn: &TimerTurn) {
        if turn.pause_ms > 0 {
            let pause = Duration::from_millis(turn.pause_ms).min(PAUSE_MAX);
            self.slices.pause(user, Instant::now() + pause);
            return;
        }

        let took = Duration::from_micros(turn.took_us);
        self.estimate = Some(averaged(self.estimate, took));
        self.slices.note_time(user, took);
    }
}

/// Returns how many commands fit into [`ROUND_TIME`] if each takes `estimate`.
fn round_size(estimate: Duration) -> usize {
    let estimate_us = estimate.as_micros().max(1);
    (ROUND_TIME.as_micros() / estimate_us).clamp(1, ROUND_COMMANDS_MAX) as usize
}

/// Makes one attempt. Fails if the shard as a whole cannot run timers at the moment.
async fn attempt(
    shard: Arc<Shard>,
    id: TimerId,
    seed: Bytes,
    _permit: Permit,
) -> Result<TimerTurn, Failure> {
    let kind = if id.receiver.is_empty() {
        "timer"
    } else {
        "message"
    };

    let run = RunTimer {
        id: Some(id.clone()),
        failure: None,
        seed,
    };
    let turn = match propose(&shard, run).await {
        Ok(turn) => turn,
        Err(failure) if failure.reason == Reason::ShuttingDown => return Err(failure),
        // It may be only this user's share that is used up.
        Err(failure) if failure.reason == Reason::MailboxFull => return Ok(paused()),
        // The cause may be in another shard, or in this timer alone. It must make way for the
        // others, so the shard gets the failure, and decides whether it counts as an attempt.
        Err(failure) => {
            let record_failure = RunTimer {
                id: Some(id),
                failure: Some(failure.into()),
                seed: Bytes::new(),
            };
            match propose(&shard, record_failure).await {
                Ok(turn) => turn,
                Err(failure) if is_overload(&failure) => return Ok(paused()),
                Err(failure) => return Err(failure),
            }
        }
    };

    report_turn(shard.id(), kind, &turn);
    Ok(turn)
}

fn is_overload(failure: &Failure) -> bool {
    matches!(
        failure.reason,
        Reason::MailboxFull | Reason::DeadlineExceeded
    )
}

/// Counts a turn that has an outcome, and warns if its timer or message was set aside.
pub(crate) fn report_turn(shard_id: u32, kind: &'static str, turn: &TimerTurn) {
    let outcome = match turn.outcome() {
        TimerOutcome::Unspecified => return,
        TimerOutcome::Done => "done",
        TimerOutcome::Postponed => "postponed",
        TimerOutcome::Failed => "failed",
        TimerOutcome::SetAside => {
            tracing::warn!(
                shard = shard_id,
                "a {kind} keeps failing, and is no longer retried automatically: see `cirrus proc \
                 timers --state failed`"
            );
            "set_aside"
        }
    };
    metrics::counter!("cirrus_timer_attempts_total", "kind" => kind, "outcome" => outcome)
        .increment(1);

    // An attempt that was not admitted has not started. Its delay counts once it does.
    let has_started = turn.pause_ms == 0;
    if has_started {
        metrics::histogram!("cirrus_timer_lateness_seconds")
            .record(Duration::from_millis(turn.late_ms));
    }
}

/// Returns a turn that has not run, after which its user is left out for a while.
fn paused() -> TimerTurn {
    TimerTurn {
        pause_ms: BACKOFF.as_millis() as u64,
        ..TimerTurn::default()
    }
}

async fn propose(shard: &Shard, request: RunTimer) -> Result<TimerTurn, Failure> {
    let command = Command::own(request.into());
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    let executed = shard.execute(command, deadline).await?;
    executed.reply.kind.try_into()
}
