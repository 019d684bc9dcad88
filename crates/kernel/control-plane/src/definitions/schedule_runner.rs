//! Runs the schedules of the shards that this node leads. A schedule belongs to the shard that
//! holds its key.
//!
//! A tick is one planned run of a schedule. A turn is a command that runs a schedule's due tick, if
//! there is one. The runner only decides when to propose a turn. Whether a tick runs is decided
//! when the command is evaluated, based on the shard's own record (`evaluator/scheduled.rs` of
//! `cirrus-evaluator`). Therefore a tick cannot run twice, even if its turn is proposed twice, too
//! early, or by a deposed node.
//!
//! Each turn runs at most one tick, so a schedule that catches up on missed ticks does not block
//! the shard's other commands.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_kv::schedules;
use cirrus_limiter::{Limiter, Tenant};
use cirrus_platform::tasks::{Cadence, Next, Task, log_failure};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, RunSchedule, ScheduleTurn, reply};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{Schedule, SlotRange};
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::Shard;
use cirrus_routing::RequestPath;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

use super::schedule_metrics;
use super::schedule_metrics::ScheduleMetrics;

/// Maximum time until a schedule is checked again, in case a clock was changed.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a schedule pauses after a failed turn.
const BACKOFF: Duration = Duration::from_millis(200);
/// Maximum number of concurrent turns in one shard. No user gets them all, since its turns may wait
/// for its own open transaction.
const TURNS_PER_SHARD: usize = 64;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shard keeps the progress of a deleted schedule, so that the delete request can return
/// it.
const KEEP_FORGOTTEN: Duration = Duration::from_secs(5);

/// The task that runs the due schedules of the shards that this node leads.
pub(crate) struct ScheduleRunner {
    path: RequestPath,
    known: KnownSchedules,
    /// When each schedule is checked next, by the schedule's id.
    checks: HashMap<u64, Instant>,
    /// The running turns and sweeps. Each is a task of its own, so one that waits for a lock holds
    /// up no other.
    jobs: JoinSet<Ended>,
    /// The ids of the schedules with a running turn.
    running: HashSet<u64>,
    /// Counts the running turns of each shard.
    limiters: HashMap<u32, Limiter>,
    /// The shards that are being searched for deleted schedules.
    sweeping: HashSet<u32>,
    /// The search for deleted schedules in each shard.
    swept: HashMap<u32, Swept>,
    metrics: ScheduleMetrics,
}

/// The catalog's schedules, as last read from this node's replica of the catalog.
#[derive(Default)]
struct KnownSchedules {
    /// The index after the last entry that the replica had applied when the schedules were read.
    applied_next: u64,
    /// The number of shards at that time.
    shard_count: u32,
    /// Increases with each change.
    edition: u64,
    /// The schedules of each shard.
    schedules: BTreeMap<u32, Vec<Arc<Schedule>>>,
}

impl KnownSchedules {
    fn in_shard(&self, shard_id: u32) -> &[Arc<Schedule>] {
        self.schedules.get(&shard_id).map_or(&[], Vec::as_slice)
    }
}

/// The search for deleted schedules in one shard. It starts over when the shard's leader or the
/// schedules change.
struct Swept {
    term: u64,
    edition: u64,
    /// When the last such change was noticed, or the last search ended.
    since: Instant,
    /// Whether the progress of all deleted schedules has been removed.
    done: bool,
}

/// The result of a job.
enum Ended {
    Turn {
        schedule: Arc<Schedule>,
        outcome: Box<RunOutcome>,
    },
    Sweep {
        shard_id: u32,
        is_complete: bool,
    },
}

struct RunOutcome {
    /// When the schedule is checked next.
    check_at: Instant,
    /// The shard's reply, if a turn was proposed and has succeeded.
    turn: Option<ScheduleTurn>,
}

impl Task for ScheduleRunner {
    const NAME: &str = "running schedules";
    const CADENCE: Cadence = Cadence::every_ms(100).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        // The schedules that are known go on running, so this is no reason to back off.
        if let Err(failure) = self.refresh() {
            tracing::error!(
                %failure,
                "cannot reload the schedules; the previously loaded schedules keep running"
            );
        }

        let next_round_at = self.begin_jobs();
        let pause = next_round_at.saturating_duration_since(Instant::now());
        Ok(Next::After(pause))
    }

    async fn wait(&mut self, until: Instant) {
        tokio::select! {
            Some(ended) = self.jobs.join_next() => self.end_job(ended),
            () = tokio::time::sleep_until(until) => {}
        }
        while let Some(ended) = self.jobs.try_join_next() {
            self.end_job(ended);
        }
    }
}

impl ScheduleRunner {
    /// Creates the task. It does nothing until it is started.
    pub(crate) fn new(path: &RequestPath) -> Self {
        schedule_metrics::describe();
        ScheduleRunner {
            path: path.clone(),
            known: KnownSchedules::default(),
            checks: HashMap::new(),
            jobs: JoinSet::new(),
            running: HashSet::new(),
            limiters: HashMap::new(),
            sweeping: HashSet::new(),
            swept: HashMap::new(),
            metrics: ScheduleMetrics::default(),
        }
    }

    /// Reads the schedules again if the catalog or the shard map has changed.
    fn refresh(&mut self) -> Result<(), Failure> {
        let Some(replica) = self.path.replication.shard(CATALOG_SHARD) else {
            return Ok(());
        };
        // Read the index first, so that the next refresh notices entries that are applied in the
        // meantime.
        let applied_next = replica.applied_next();
        let shard_count = self.path.router.shard_count();
        let is_unchanged =
            applied_next == self.known.applied_next && shard_count == self.known.shard_count;
        let has_shard_map = shard_count > 0;
        if is_unchanged || !has_shard_map {
            return Ok(());
        }

        let mut by_shard: BTreeMap<u32, Vec<Arc<Schedule>>> = BTreeMap::new();
        for schedule in catalog::schedules(&replica.view())? {
            let shard_id = self.path.router.shard_of(&schedule.key)?;
            let in_shard = by_shard.entry(shard_id).or_default();
            in_shard.push(Arc::new(schedule));
        }

        self.known.applied_next = applied_next;
        self.known.shard_count = shard_count;
        if by_shard != self.known.schedules {
            self.replace_schedules(by_shard);
        }
        Ok(())
    }

    /// Takes over changed schedules, and drops what this task remembers about deleted ones.
    fn replace_schedules(&mut self, by_shard: BTreeMap<u32, Vec<Arc<Schedule>>>) {
        let schedules = by_shard.values().flatten();
        let ids: HashSet<u64> = schedules.map(|schedule| schedule.id).collect();
        self.checks.retain(|id, _| ids.contains(id));
        self.metrics.retain(|id| ids.contains(&id));

        self.known.schedules = by_shard;
        self.known.edition += 1;
    }

    /// Starts jobs for the due schedules, and for the cleanup after deleted ones, in the shards
    /// that this node leads. Returns when to check again.
    fn begin_jobs(&mut self) -> Instant {
        let now = Instant::now();
        let mut wake_at = now + Self::CADENCE.period();
        // Run nothing during a restore. It loads the progress of schedules before the schedules,
        // and these before other definitions.
        if self.path.cluster.check_not_restoring(None).is_err() {
            self.swept.clear();
            return wake_at;
        }

        for (shard_id, shard) in self.path.replication.led_data_shards() {
            let mut due = Vec::new();
            for schedule in self.known.in_shard(shard_id) {
                if self.running.contains(&schedule.id) {
                    continue;
                }
                match self.checks.get(&schedule.id) {
                    Some(check_at) if *check_at > now => wake_at = wake_at.min(*check_at),
                    _ => due.push(schedule.clone()),
                }
            }
            // If there is no room for all, those go first that have waited longest.
            due.sort_by_key(|schedule| self.checks.get(&schedule.id).copied());
            for schedule in due {
                self.begin_turn(&shard, schedule);
            }

            if !self.sweeping.contains(&shard_id) && self.is_sweep_due(&shard, now) {
                self.begin_sweep(shard);
            }
        }
        wake_at
    }

    /// Starts a job that runs a schedule's due tick, if it gets a permit. Without one, the schedule
    /// stays due until another turn has ended.
    fn begin_turn(&mut self, shard: &Arc<Shard>, schedule: Arc<Schedule>) {
        let limiter = self
            .limiters
            .entry(shard.id())
            .or_insert_with(|| Limiter::new("schedules", TURNS_PER_SHARD));
        let Ok(permit) = limiter.try_acquire(Tenant::of_user(routing_key(&schedule.key))) else {
            return;
        };

        let shard = shard.clone();
        self.running.insert(schedule.id);
        self.jobs.spawn(async move {
            let outcome = match run_due_tick(&shard, &schedule).await {
                Ok(outcome) => outcome,
                Err(failure) => back_off(shard.id(), &schedule, &failure),
            };
            drop(permit);
            Ended::Turn {
                schedule,
                outcome: Box::new(outcome),
            }
        });
    }

    fn begin_sweep(&mut self, shard: Arc<Shard>) {
        let shard_id = shard.id();
        let existing_ids: HashSet<u64> = self
            .known
            .in_shard(shard_id)
            .iter()
            .map(|schedule| schedule.id)
            .collect();
        self.sweeping.insert(shard_id);
        self.jobs.spawn(async move {
            let is_complete = forget_deleted(&shard, &existing_ids).await;
            Ended::Sweep {
                shard_id,
                is_complete,
            }
        });
    }

    fn end_job(&mut self, ended: Result<Ended, JoinError>) {
        match ended {
            Ok(Ended::Turn { schedule, outcome }) => {
                self.running.remove(&schedule.id);
                self.checks.insert(schedule.id, outcome.check_at);
                if let Some(turn) = &outcome.turn {
                    self.metrics.record(&schedule, turn);
                }
            }
            Ok(Ended::Sweep {
                shard_id,
                is_complete,
            }) => {
                self.sweeping.remove(&shard_id);
                if let Some(swept) = self.swept.get_mut(&shard_id) {
                    swept.done = is_complete;
                    swept.since = Instant::now();
                }
            }
            Err(error) => {
                // It is unknown which job this was, so treat none as running. Proposing a turn
                // twice does no harm.
                tracing::error!(
                    %error,
                    "running a schedule panicked; this is a bug in Cirrus, please report it"
                );
                self.running.clear();
                self.sweeping.clear();
            }
        }
    }

    /// Whether it is time to search the shard for deleted schedules. This happens once, some time
    /// after the schedules or the leader have changed.
    fn is_sweep_due(&mut self, shard: &Shard, now: Instant) -> bool {
        let term = shard.leader().borrow().term;
        let edition = self.known.edition;
        let new_search = || Swept {
            term,
            edition,
            since: now,
            done: false,
        };
        let swept = self.swept.entry(shard.id()).or_insert_with(new_search);
        if swept.term != term || swept.edition != edition {
            *swept = new_search();
        }
        !swept.done && now - swept.since >= KEEP_FORGOTTEN
    }
}

/// Runs the schedule's due tick, if any.
async fn run_due_tick(shard: &Shard, schedule: &Schedule) -> Result<RunOutcome, Failure> {
    let mut turn = None;
    if time_until_tick(shard, schedule)?.is_none() {
        let request = RunSchedule {
            name: schedule.name.clone(),
            slots: Some(SlotRange::of_key(&schedule.key)),
            ..Default::default()
        };
        let user = routing_key(&schedule.key);
        turn = Some(propose(shard, user, request).await?);
    }

    let pause = match time_until_tick(shard, schedule)? {
        Some(time) => time.min(CHECK_PAUSE_MAX),
        None => Duration::ZERO,
    };
    Ok(RunOutcome {
        check_at: Instant::now() + pause,
        turn,
    })
}

/// Returns the time until the schedule's next tick, by the shard's clock; `None` if one is due.
fn time_until_tick(shard: &Shard, schedule: &Schedule) -> Result<Option<Duration>, Failure> {
    let view = shard.view();
    let now_ms = shard.clock().head_now(&view)?.clock_ms;
    let progress = schedules::progress(&view, schedule)?;

    match schedules::next(schedule, progress.as_ref(), now_ms) {
        schedules::Next::Run(_) => Ok(None),
        schedules::Next::Wait(tick) => {
            let left_ms = tick.due_at_ms.saturating_sub(now_ms);
            Ok(Some(Duration::from_millis(left_ms)))
        }
    }
}

/// Logs a failed turn, and returns the outcome that pauses its schedule.
fn back_off(shard_id: u32, schedule: &Schedule, failure: &Failure) -> RunOutcome {
    let work = format!("running the schedule {}", schedule.name);
    log_failure(shard_id, work, failure);
    RunOutcome {
        check_at: Instant::now() + BACKOFF,
        turn: None,
    }
}

/// Proposes a turn on behalf of `user`, which is empty if the turn runs nobody's code.
async fn propose(shard: &Shard, user: &[u8], turn: RunSchedule) -> Result<ScheduleTurn, Failure> {
    let kind = Kind::RunSchedule(turn);
    let executed = shard
        .execute_on_behalf_of(user, Command::own(kind), Instant::now() + COMMAND_TIMEOUT)
        .await?;
    match executed.reply.kind {
        Some(reply::Kind::ScheduleTurn(turn)) => Ok(*turn),
        _ => Err(Failure::bug(
            "running a schedule returned the wrong type of reply",
        )),
    }
}

/// Makes the shard drop the progress of deleted schedules. Returns whether it has dropped all of
/// it. Usually there is nothing to drop, since deleting a schedule already does this.
async fn forget_deleted(shard: &Shard, existing_ids: &HashSet<u64>) -> bool {
    let recorded = match schedules::recorded(&shard.view()) {
        Ok(recorded) => recorded,
        Err(failure) => {
            log_failure(shard.id(), "searching for deleted schedules", &failure);
            return false;
        }
    };

    for (name, id) in recorded {
        if existing_ids.contains(&id) {
            continue;
        }
        let request = RunSchedule {
            name: name.clone(),
            forget: true,
            ..Default::default()
        };
        if let Err(failure) = propose(shard, b"", request).await {
            let work = format!("dropping the schedule {name}");
            log_failure(shard.id(), work, &failure);
            return false;
        }
    }
    true
}
