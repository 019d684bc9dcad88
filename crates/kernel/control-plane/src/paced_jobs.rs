//! What the runners of rollouts and of backfills share. The catalog has each job with its progress,
//! and its leader works through one page of each job in a round, in batches at the job's rate.

use std::time::Duration;

use cirrus_kv::View;
use cirrus_platform::tasks::Next;
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_routing::RequestPath;
use tokio::time::Instant;

/// Time limit for each request of a job.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// One request after another reaches about this rate. A higher one needs several at once.
const RATE_OF_ONE: u32 = 100;

/// A job as the catalog has it.
pub trait Job: PartialEq + Send + Sync + Sized + 'static {
    /// The part of a job that the shards must know before its next page.
    type Version: PartialEq + Send + Sync;

    /// Maximum number of requests in a batch.
    const AT_ONCE_MAX: u32;

    /// Returns the jobs that have work to do.
    fn read_all(view: &dyn View) -> Result<Vec<Self>, Failure>;

    /// Returns that part.
    fn version(&self) -> Self::Version;
}

/// Finds the jobs of one kind that this node has to run.
pub struct Rounds<J: Job> {
    path: RequestPath,
    /// The catalog's position when it last had no such job.
    idle_at: Option<u64>,
    /// What all shards are known to require.
    propagated: Vec<J::Version>,
}

impl<J: Job> Rounds<J> {
    /// Creates the state of a task that has not run a round yet.
    pub fn new(path: &RequestPath) -> Self {
        Rounds {
            path: path.clone(),

            idle_at: None,
            propagated: Vec::new(),
        }
    }

    /// Returns the jobs of the next round, once all shards require their versions; none unless this
    /// node leads the catalog.
    pub async fn begin(&mut self) -> Result<Vec<J>, Failure> {
        let Some(position) = self.position() else {
            return Ok(Vec::new());
        };
        if self.idle_at == Some(position) {
            return Ok(Vec::new());
        }

        let jobs = self.read_jobs().await?;
        if jobs.is_empty() {
            // If the catalog has changed during the read, the next round must read it again.
            let is_unchanged = self.position() == Some(position);
            self.idle_at = is_unchanged.then_some(position);
        } else {
            self.propagate_versions(&jobs).await?;
        }
        Ok(jobs)
    }

    /// Returns the catalog's next index, if this node leads it.
    fn position(&self) -> Option<u64> {
        self.path
            .replication
            .shard(CATALOG_SHARD)
            .filter(|catalog| catalog.leads())
            .map(|catalog| catalog.applied_next())
    }

    /// Like [`Self::begin`], but the shards may not know these jobs' versions yet.
    pub async fn read_jobs(&self) -> Result<Vec<J>, Failure> {
        let replica = self.path.replication.shard(CATALOG_SHARD);
        let Some(catalog) = replica.filter(|catalog| catalog.leads()) else {
            return Ok(Vec::new());
        };
        catalog.read_state(J::read_all).await
    }

    /// Makes all shards require the versions of these jobs, unless they already do.
    async fn propagate_versions(&mut self, jobs: &[J]) -> Result<(), Failure> {
        let versions: Vec<J::Version> = jobs.iter().map(J::version).collect();
        if self.propagated == versions {
            return Ok(());
        }

        // Only a position from after the read is certain to include these versions.
        let Some(position) = self.position() else {
            let text = "this node no longer leads the catalog (the cluster's metadata); the new \
                        leader continues the job";
            return Err(Failure::new(Reason::NoLeader, text));
        };
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.path
            .router
            .propagate(position.saturating_sub(1), deadline)
            .await?;
        self.propagated = versions;
        Ok(())
    }

    /// Returns the pace for one page of a job, in requests per second.
    pub fn pace<'r>(&'r self, job: &'r J, rate: u32) -> Pace<'r, J> {
        Pace {
            rounds: self,
            job,
            rate,
            checked_at: None,
            began: Instant::now(),
        }
    }
}

/// Returns when the next round begins, given the outcome of each job's page.
pub fn next_round(outcomes: Vec<Result<(), Failure>>) -> Result<Next, Failure> {
    if outcomes.is_empty() {
        return Ok(Next::Period);
    }
    for outcome in outcomes {
        outcome?;
    }
    Ok(Next::After(Duration::ZERO))
}

/// Spreads the batches of a page over time.
pub struct Pace<'r, J: Job> {
    rounds: &'r Rounds<J>,
    job: &'r J,
    /// At least 1.
    rate: u32,
    /// The catalog's position when the job was last found unchanged.
    checked_at: Option<u64>,
    /// When the present batch began.
    began: Instant,
}

impl<J: Job> Pace<'_, J> {
    /// Returns the number of items that may run at once, at the job's rate.
    pub fn batch_size(&self) -> usize {
        (self.rate / RATE_OF_ONE).clamp(1, J::AT_ONCE_MAX) as usize
    }

    /// Returns whether the page may go on. It may not once the job has been changed, or this node
    /// no longer leads.
    pub async fn begin_batch(&mut self) -> Result<bool, Failure> {
        self.began = Instant::now();
        let position = self.rounds.position();
        if position.is_some() && position == self.checked_at {
            return Ok(true);
        }
        self.checked_at = position;
        Ok(self.rounds.read_jobs().await?.contains(self.job))
    }

    /// Waits until a batch with this many requests has taken its time.
    pub async fn end_batch(&self, request_count: usize) {
        if request_count > 0 {
            let batch_time = Duration::from_secs(request_count as u64) / self.rate;
            tokio::time::sleep_until(self.began + batch_time).await;
        }
    }
}
