//! Joins the commands of one caller's connections into few requests. While one request is on its
//! way, the next one fills.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::v1::{RedisExecuteRequest, RedisResult, RedisScript, RedisUnit};
use cirrus_proto::{Advice, Failure, Reason};
use cirrus_redis_commands::{Error, Kind, Reply, names};
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::backend::Backend;
use crate::socket::Closed;

/// A request takes no further job once it has this many units or bytes.
pub(crate) const UNITS_TARGET: usize = 512;
pub(crate) const BYTES_TARGET: usize = 256 << 10;

/// Units can share a request if they have the same prefix and, without one, the same shard.
pub(crate) type Target = (Bytes, u32);

/// A unit that has not run yet.
#[derive(Clone)]
pub(crate) struct Pending {
    pub(crate) target: Target,
    /// Its first key, without the prefix.
    pub(crate) key: Bytes,
    pub(crate) kind: Kind,
    pub(crate) unit: RedisUnit,
    pub(crate) scripts: Vec<RedisScript>,
}

/// One connection's units.
struct Job {
    units: Vec<Pending>,
    done: oneshot::Sender<Result<Vec<RedisResult>, Failure>>,
}

/// Reads have lanes of their own, so that their replies are never stored.
type Lane = (Target, bool);

pub(crate) struct Lanes {
    backend: Arc<dyn Backend>,
    /// A lane has an entry exactly while it has a task.
    waiting: Mutex<HashMap<Lane, VecDeque<Job>>>,
}

impl Lanes {
    pub(crate) fn new(backend: Arc<dyn Backend>) -> Arc<Lanes> {
        Arc::new(Lanes {
            backend,
            waiting: Mutex::default(),
        })
    }

    /// Runs units with one target, in order. Returns the results of the first ones, at least one.
    /// Fails if an outcome is unknown.
    pub(crate) async fn run(
        self: &Arc<Self>,
        units: &[Pending],
    ) -> Result<Vec<RedisResult>, Closed> {
        let lane = (
            units[0].target.clone(),
            units.iter().any(|one| one.kind > Kind::Read),
        );
        let (done, outcome) = oneshot::channel();
        let start = |lane: &Lane| {
            tokio::spawn(self.clone().serve(lane.clone()));
            VecDeque::new()
        };
        self.waiting
            .lock()
            .entry(lane)
            .or_insert_with_key(start)
            .push_back(Job {
                units: units.to_vec(),
                done,
            });
        let (outcome, count) = match outcome.await.or(Err(Closed))? {
            // Another unit may be the cause: a deletion must succeed although a neighbour exceeds
            // the quota.
            Err(failure)
                if failure.advice() == Advice::FixRequest || failure.reason == Reason::DiskFull =>
            {
                (Box::pin(self.execute(vec![&units[0]])).await, 1)
            }
            outcome => (outcome, units.len()),
        };
        outcome.or_else(|failure| match failure.reason {
            Reason::OutcomeUnknown if units.iter().any(|one| one.kind > Kind::Read) => Err(Closed),
            _ => Ok(vec![
                RedisResult {
                    replies: vec![Reply::from(Error::from(failure)).to_bytes(false)],
                    is_aborted: true,
                    wait: None
                };
                count
            ]),
        })
    }

    pub(crate) async fn run_one(self: &Arc<Self>, unit: &Pending) -> Result<RedisResult, Closed> {
        self.run(std::slice::from_ref(unit))
            .await?
            .pop()
            .ok_or(Closed)
    }

    async fn serve(self: Arc<Self>, lane: Lane) {
        let mut jobs = Vec::new();
        loop {
            // The connections whose requests have arrived together get their turn first.
            tokio::task::yield_now().await;
            if !self.fill(&lane, &mut jobs) {
                return;
            }
            let mut outcome = self
                .execute(jobs.iter().flat_map(|job| &job.units).collect())
                .await
                .map(Vec::into_iter);
            for job in std::mem::take(&mut jobs) {
                match &mut outcome {
                    Ok(results) if results.len() == 0 => jobs.push(job),
                    // If sending fails, the node is stopping.
                    Ok(results) => _ = job.done.send(Ok(results.take(job.units.len()).collect())),
                    Err(failure) => _ = job.done.send(Err(failure.clone())),
                }
            }
        }
    }

    /// Adds waiting jobs. If there are none at all, closes the lane and returns false.
    fn fill(&self, lane: &Lane, jobs: &mut Vec<Job>) -> bool {
        let weight = |job: &Job| {
            job.units
                .iter()
                .map(|one| one.unit.commands.len().max(BYTES_TARGET / UNITS_TARGET))
                .sum::<usize>()
        };
        let mut waiting = self.waiting.lock();
        let mut total = jobs.iter().map(weight).sum::<usize>();
        let queue = waiting.entry(lane.clone()).or_default();
        while total < BYTES_TARGET
            && let Some(job) = queue.pop_front()
        {
            total += weight(&job);
            jobs.push(job);
        }
        if jobs.is_empty() {
            waiting.remove(lane);
        }
        !jobs.is_empty()
    }

    async fn execute(&self, mut units: Vec<&Pending>) -> Result<Vec<RedisResult>, Failure> {
        units.truncate(self.backend.limits().operations);
        let Pending {
            target: (prefix, _),
            key,
            ..
        } = units[0];
        let kind = units.iter().map(|one| one.kind).max();
        let scripts = BTreeMap::from_iter(
            units
                .iter()
                .flat_map(|one| &one.scripts)
                .map(|script| (&script.sha1, script)),
        );
        let request = RedisExecuteRequest {
            key: names::stored(prefix, key),
            within_user: !prefix.is_empty(),
            units: units.iter().map(|one| one.unit.clone()).collect(),
            scripts: scripts.into_values().cloned().collect(),
            needs_no_space: kind < Some(Kind::Write),
            ..RedisExecuteRequest::default()
        };
        Ok(self
            .backend
            .execute(request, kind > Some(Kind::Read))
            .await?
            .results)
    }
}
