//! Joins the commands of one caller's connections into few requests. While one request is on its
//! way, the next one fills.
//!
//! A connection submits its units as a job. Jobs that can share a request wait in the same lane,
//! which a task serves. Here, three connections write to database 0:
//!
//! | event | request on its way | waiting |
//! | --- | --- | --- |
//! | A submits `a1`, which opens the lane | `a1` | |
//! | B submits `b1 b2`, and C submits `c1` | `a1` | `b1 b2`, `c1` |
//! | A gets its result | `b1 b2 c1` | |
//! | The leader's entry is full after `b1`, so B gets only that result | | `c1` |
//! | B submits `b2` again while the lane's task yields | `c1 b2` | |
//! | C and B get their results, and the lane closes | | |
//!
//! A unit that is large, or must wait for a large one, would hold up its lane. The leader therefore
//! reroutes it, and its connection sends it in a request of its own.
//!
//! Invariants:
//! - A lane has an entry in the map exactly while it has a task.
//! - A job has at least one unit, and all its units have the lane's target.
//! - A lane has at most one request on its way, and its jobs are sent in the order of their
//!   arrival. Within a request, those of blocked clients come first.
//! - A job whose client has left enters no request, and is skipped if its request is retried.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use cirrus_platform::requesters::{self, Requester};
use cirrus_proto::internal::v1::{RedisExecute, RedisJob, RedisWaiter, redis_waiter};
use cirrus_proto::v1::{RedisResult, RedisRoute, RedisScript, RedisUnit};
use cirrus_proto::{Failure, Reason, is_redis_batch};
use cirrus_redis_commands::{Error, Kind, Postponement, Reply, large, names, rank_of_job};
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::backend::Backend;
use crate::peer_work::{self, PeerWork};
use crate::socket::Closed;
use crate::tenant::Tenant;

/// A request takes no further job once it has this many units or bytes.
pub(crate) const UNITS_TARGET: usize = 512;
pub(crate) const BYTES_TARGET: usize = 256 << 10;
/// A smaller unit counts as this large, so that one sum enforces both targets.
const UNIT_BYTES_MIN: usize = BYTES_TARGET / UNITS_TARGET;

/// Units can share a request if they have the same prefix and, without one, the same shard.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Target {
    pub(crate) prefix: Bytes,
    /// 0 if there is a prefix.
    pub(crate) shard_id: u32,
}

/// A unit that has not run yet.
#[derive(Clone)]
pub(crate) struct PendingUnit {
    pub(crate) target: Target,
    /// Its first key, without the prefix.
    pub(crate) key: Bytes,
    /// The highest among its commands, and at least `Read`.
    pub(crate) kind: Kind,
    pub(crate) unit: RedisUnit,
    /// The sources for its EVALSHAs.
    pub(crate) scripts: Vec<RedisScript>,
    pub(crate) peer_work: Option<Box<PeerWork>>,
}

impl PendingUnit {
    /// Returns an empty unit for the same shard.
    pub(crate) fn without_commands(&self) -> PendingUnit {
        PendingUnit {
            kind: Kind::Read,
            unit: RedisUnit::default(),
            ..self.clone()
        }
    }

    fn may_write(&self) -> bool {
        self.kind > Kind::Read
    }
}

/// The results of the first of some units, or why there are none.
type Outcome = Result<Vec<RedisResult>, Failure>;

/// How far some units have come.
pub(crate) struct Progress {
    /// Those of the first units, which have run.
    pub(crate) results: Vec<RedisResult>,
    /// Set if the leader has rerouted the next unit.
    pub(crate) next_route: Option<RedisRoute>,
}

impl Progress {
    fn of(mut results: Vec<RedisResult>) -> Progress {
        let has_run = |result: &RedisResult| !result.is_postponed && result.reroute.is_none();
        let count = results.partition_point(has_run);
        let next_route = results.get(count).and_then(new_route);
        results.truncate(count);
        Progress {
            results,
            next_route,
        }
    }
}

/// One connection's units.
struct Job {
    units: Vec<PendingUnit>,
    description: RedisJob,
    requester: Requester,
    done: oneshot::Sender<Outcome>,
}

impl Job {
    /// Returns the job's size in bytes, as counted towards [`BYTES_TARGET`].
    fn weight(&self) -> usize {
        let weight = |pending: &PendingUnit| pending.unit.commands.len().max(UNIT_BYTES_MIN);
        self.units.iter().map(weight).sum()
    }

    fn finish(self, outcome: Outcome) {
        // If sending fails, the node is stopping.
        let _ = self.done.send(outcome);
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Lane {
    target: Target,
    /// Reads have lanes of their own, so that their replies are never stored.
    may_write: bool,
    /// The reads of blocked clients need the shard's executor, for which other reads must not wait.
    needs_executor: bool,
}

pub(crate) struct Lanes {
    pub(crate) backend: Arc<dyn Backend>,
    /// It owns the lanes, and lives as long as any connection waits for them.
    tenant: Weak<Tenant>,
    /// The jobs that their lane's task has not taken yet.
    waiting: Mutex<HashMap<Lane, VecDeque<Job>>>,
}

impl Lanes {
    pub(crate) fn new(backend: Arc<dyn Backend>, tenant: Weak<Tenant>) -> Arc<Lanes> {
        Arc::new(Lanes {
            backend,
            tenant,
            waiting: Mutex::default(),
        })
    }

    /// Runs units with one target, in order. Returns the results of the first ones, at least one.
    /// Fails if an outcome is unknown, or the client has left.
    pub(crate) async fn run(self: &Arc<Self>, units: &[PendingUnit]) -> Result<Progress, Closed> {
        let progress = self.try_run(units, RedisJob::default()).await?;
        if progress.results.is_empty() {
            return Box::pin(self.run_postponed(units)).await;
        }
        Ok(progress)
    }

    /// Like [`Self::run`], for a unit that the leader has rerouted. In its lane, it would only use
    /// up the executor's time once more.
    pub(crate) async fn run_rerouted(
        self: &Arc<Self>,
        unit: &PendingUnit,
        route: RedisRoute,
    ) -> Result<Progress, Closed> {
        let progress = self.run_alone(unit, RedisJob::default(), route).await?;
        if progress.results.is_empty() {
            return self.run_postponed(std::slice::from_ref(unit)).await;
        }
        Ok(progress)
    }

    /// Repeats units until the first one is no longer postponed.
    async fn run_postponed(self: &Arc<Self>, units: &[PendingUnit]) -> Result<Progress, Closed> {
        let mut postponement = Postponement::begin();
        loop {
            postponement.pause().await;
            let job = RedisJob {
                is_overdue: postponement.is_overdue(),
                ..RedisJob::default()
            };

            // The others would only fill requests that they share with other connections.
            let progress = self.try_run(&units[..1], job).await?;
            if !progress.results.is_empty() {
                return Ok(progress);
            }
        }
    }

    /// Like [`Self::run`], but returns no result if the first unit is postponed for a blocked
    /// client.
    pub(crate) async fn try_run(
        self: &Arc<Self>,
        units: &[PendingUnit],
        job: RedisJob,
    ) -> Result<Progress, Closed> {
        // A unit that exceeds a log entry could not even be sent with others.
        let count = units
            .iter()
            .take_while(|unit| self.fits_entry(unit))
            .count();
        if count == 0 {
            return Box::pin(self.run_alone(&units[0], job, RedisRoute::Large)).await;
        }
        let units = &units[..count];

        let Ok(outcome) = self.submit(units, job).await else {
            return Err(Closed);
        };
        let failure = match outcome {
            Ok(results) => match results.first().and_then(new_route) {
                Some(route) => return Box::pin(self.run_alone(&units[0], job, route)).await,
                None => return Ok(Progress::of(results)),
            },
            Err(failure) => failure,
        };

        // The rejection may be due to another unit in the shared request: a deletion must succeed
        // even if another unit exceeds the quota. So the first unit is retried in a request of its
        // own. But what an operator has killed must not run again.
        if failure.is_rejection() && failure.reason != Reason::CallKilled {
            return Box::pin(self.run_alone(&units[0], job, RedisRoute::Batched)).await;
        }

        let result = aborted_result(failure, units)?;
        Ok(Progress::of(vec![result; units.len()]))
    }

    fn fits_entry(&self, pending: &PendingUnit) -> bool {
        let bytes = pending.unit.commands.len();
        bytes <= BYTES_TARGET || bytes <= self.backend.limits().write_set_bytes
    }

    /// Like [`Self::try_run`], for one unit outside the lanes. The leader only reroutes it to later
    /// ones of the routes Batched, Alone, Large and Unspecified.
    async fn run_alone(
        self: &Arc<Self>,
        unit: &PendingUnit,
        job: RedisJob,
        mut route: RedisRoute,
    ) -> Result<Progress, Closed> {
        let job = RedisJob {
            unit_count: 1,
            ..job
        };
        loop {
            let results = match self.execute(vec![unit], vec![job], route).await {
                Ok(results) => results,
                Err(failure) => vec![aborted_result(failure, std::slice::from_ref(unit))?],
            };

            // The executor, which keeps a blocked client's place, has not seen this attempt.
            if route == RedisRoute::Large
                && let Some(waiter) = job.waiter
            {
                self.withdraw(unit, waiter);
            }
            match results.first().and_then(new_route) {
                Some(next_route) => route = next_route,
                None => return Ok(Progress::of(results)),
            }
        }
    }

    /// Gives up a blocked client's place. Nobody waits for that, since places also expire.
    pub(crate) fn withdraw(self: &Arc<Self>, unit: &PendingUnit, mut waiter: RedisWaiter) {
        waiter.set_step(redis_waiter::Step::Withdraw);
        let job = RedisJob {
            waiter: Some(waiter),
            ..RedisJob::default()
        };
        // The node itself wants this, even if the client has left.
        drop(self.submit_for(Requester::default(), &[unit.without_commands()], job));
    }

    pub(crate) async fn run_one(
        self: &Arc<Self>,
        unit: &PendingUnit,
    ) -> Result<RedisResult, Closed> {
        let mut progress = self.run(std::slice::from_ref(unit)).await?;
        progress.results.pop().ok_or(Closed)
    }

    /// Submits a job for the client of this task's connection.
    pub(crate) fn submit(
        self: &Arc<Self>,
        units: &[PendingUnit],
        job: RedisJob,
    ) -> oneshot::Receiver<Outcome> {
        self.submit_for(Requester::current(), units, job)
    }

    /// Adds a job to its lane, which is opened if necessary.
    fn submit_for(
        self: &Arc<Self>,
        requester: Requester,
        units: &[PendingUnit],
        job: RedisJob,
    ) -> oneshot::Receiver<Outcome> {
        let may_write = units.iter().any(PendingUnit::may_write);
        let lane = Lane {
            target: units[0].target.clone(),
            may_write,
            needs_executor: may_write || job.waiter.is_some(),
        };
        debug_assert!(
            units[1..].iter().all(|unit| unit.target == lane.target),
            "a job's units must have one target"
        );
        let (done, outcome) = oneshot::channel();

        let mut waiting = self.waiting.lock();
        let queue = waiting.entry(lane).or_insert_with_key(|lane| {
            tokio::spawn(self.clone().serve(lane.clone()));
            VecDeque::new()
        });
        queue.push_back(Job {
            units: units.to_vec(),
            description: RedisJob {
                unit_count: units.len() as u32,
                ..job
            },
            requester,
            done,
        });
        outcome
    }

    /// Sends a lane's requests, one after the other, until it has no more jobs.
    async fn serve(self: Arc<Self>, lane: Lane) {
        let mut jobs = Vec::new();
        loop {
            // Yield, so that other connections with pending input can add their jobs first.
            tokio::task::yield_now().await;
            self.fill_or_close(&lane, &mut jobs);
            if jobs.is_empty() {
                return;
            }

            let clients = jobs.iter().map(|job| job.requester.clone()).collect();
            let outcome = requesters::scope(clients, self.execute_jobs(&lane, &jobs)).await;
            jobs = finish_jobs(jobs, outcome);
        }
    }

    /// Sends one request of a lane. If the request is delayed, so are the jobs that wait behind it.
    async fn execute_jobs(&self, lane: &Lane, jobs: &[Job]) -> Outcome {
        let units = jobs.iter().flat_map(|job| &job.units).collect();
        let descriptions = jobs.iter().map(|job| job.description).collect();
        let outcome = self.execute(units, descriptions, RedisRoute::Batched).await;

        if requesters::were_delayed() {
            for job in &self.waiting.lock()[lane] {
                job.requester.note_delay();
            }
        }
        outcome
    }

    /// Adds waiting jobs to those for the next request. If there are none at all, closes the lane.
    fn fill_or_close(&self, lane: &Lane, jobs: &mut Vec<Job>) {
        let mut waiting = self.waiting.lock();
        let queue = waiting
            .get_mut(lane)
            .expect("only a lane's own task removes its entry");

        // Dropping a job ends its connection.
        jobs.retain(|job| !job.requester.has_left());
        let left_over = jobs.len();
        let mut weight: usize = jobs.iter().map(Job::weight).sum();
        while weight < BYTES_TARGET
            && let Some(job) = queue.pop_front()
        {
            if job.requester.has_left() {
                continue;
            }
            weight += job.weight();
            jobs.push(job);
        }
        // The leader would postpone whoever comes before a client that has waited longer.
        jobs[left_over..].sort_by_key(|job| rank_of_job(&job.description));

        // Jobs are submitted under this lock, so none can join a lane that is closing.
        if jobs.is_empty() {
            debug_assert!(queue.is_empty(), "a lane must not close with waiting jobs");
            waiting.remove(lane);
        }
    }

    /// Sends as many of the units as one request may have.
    async fn execute(
        &self,
        mut units: Vec<&PendingUnit>,
        jobs: Vec<RedisJob>,
        route: RedisRoute,
    ) -> Outcome {
        units.truncate(self.backend.limits().operations);
        let may_write = units.iter().any(|unit| unit.may_write());

        let mut request = request_for(&units, jobs);
        request.set_route(route);
        if may_write && let Some(tenant) = self.tenant.upgrade() {
            request.stream_block_entries = tenant.config.lock().stream_block_entries();
        }
        let has_peer_work = units.iter().any(|unit| unit.peer_work.is_some());
        let response = if has_peer_work && let Some(tenant) = self.tenant.upgrade() {
            Box::pin(peer_work::execute(&tenant, &units, request, may_write)).await?
        } else {
            self.backend.execute(request, may_write).await?
        };
        Ok(response.results)
    }
}

fn new_route(result: &RedisResult) -> Option<RedisRoute> {
    result.reroute.is_some().then(|| result.reroute())
}

fn request_for(units: &[&PendingUnit], jobs: Vec<RedisJob>) -> RedisExecute {
    // A script that several units name is sent once.
    let mut scripts = BTreeMap::new();
    for unit in units {
        for script in &unit.scripts {
            scripts.insert(&script.sha1, script);
        }
    }

    let first = units[0];
    let prefix = &first.target.prefix;
    RedisExecute {
        key: names::stored(prefix, &first.key),
        within_user: !prefix.is_empty(),
        units: units.iter().map(|pending| pending.unit.clone()).collect(),
        scripts: scripts.into_values().cloned().collect(),
        needs_no_space: units.iter().all(|unit| unit.kind < Kind::Write),
        jobs,
        ..RedisExecute::default()
    }
}

/// Gives each job its part of a request's outcome. Returns the jobs of which no unit has run.
fn finish_jobs(jobs: Vec<Job>, outcome: Outcome) -> Vec<Job> {
    let mut results = match outcome {
        Ok(results) => results.into_iter(),
        Err(failure) => {
            fail_jobs(jobs, failure);
            return Vec::new();
        }
    };

    let mut unfinished = Vec::new();
    for job in jobs {
        if results.len() == 0 {
            unfinished.push(job);
        } else {
            let own_results = results.by_ref().take(job.units.len()).collect();
            job.finish(Ok(own_results));
        }
    }
    unfinished
}

/// Passes a request's failure to its jobs. But a kill must not harm the units that only share a
/// request with its victim. They are all sent again separately, so that an operator can name one.
#[cold]
fn fail_jobs(jobs: Vec<Job>, failure: Failure) {
    let descriptions = jobs.iter().map(|job| &job.description);
    let is_batch = is_redis_batch(RedisRoute::Batched, descriptions);
    let outcome = if failure.reason == Reason::CallKilled && is_batch {
        Ok(vec![large::rerouted(RedisRoute::Batched)])
    } else {
        Err(failure)
    };
    for job in jobs {
        job.finish(outcome.clone());
    }
}

/// Returns the result that reports a job's failure. Fails if the job may have written nevertheless,
/// since an error would tell the client that it has not.
fn aborted_result(failure: Failure, units: &[PendingUnit]) -> Result<RedisResult, Closed> {
    if failure.reason == Reason::OutcomeUnknown && units.iter().any(PendingUnit::may_write) {
        return Err(Closed);
    }

    let error = Reply::from(Error::from(failure));
    Ok(RedisResult {
        replies: vec![error.to_bytes(false)],
        is_aborted: true,
        ..RedisResult::default()
    })
}
