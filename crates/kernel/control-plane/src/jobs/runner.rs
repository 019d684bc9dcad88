//! The task that finds the due jobs of one kind, and takes their steps.

use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::Shard;
use cirrus_routing::RequestPath;
use futures::future::join_all;
use tokio::time::Instant;

use super::{JobWorker, NextStep, REQUEST_TIMEOUT};

/// Returns this node's replica of the catalog, if it leads.
pub(super) fn leading_catalog(path: &RequestPath) -> Option<Arc<Shard>> {
    let replica = path.replication.shard(CATALOG_SHARD);
    replica.filter(|_| path.cluster.leads_catalog())
}

/// A job, and since when this node has seen it unchanged. So no two clocks are compared.
struct Sighting<J> {
    job: J,
    since: Instant,
}

/// Returns the sightings of the jobs that the catalog has now.
fn observe<J: PartialEq>(earlier: &[Sighting<J>], jobs: Vec<J>, now: Instant) -> Vec<Sighting<J>> {
    let sight = |job| {
        let seen = earlier.iter().find(|seen| seen.job == job);
        let since = seen.map_or(now, |seen| seen.since);
        Sighting { job, since }
    };
    jobs.into_iter().map(sight).collect()
}

pub(super) struct Runner<K: JobWorker> {
    path: RequestPath,
    kind: Arc<K>,
    sightings: Vec<Sighting<K::Job>>,
    /// The catalog's next index just before the sightings were read.
    read_at: Option<u64>,
    /// What all shards are known to require.
    propagated: Vec<String>,
}

impl<K: JobWorker> Runner<K> {
    pub(super) fn new(path: &RequestPath, kind: &Arc<K>) -> Self {
        Runner {
            path: path.clone(),
            kind: kind.clone(),
            sightings: Vec::new(),
            read_at: None,
            propagated: Vec::new(),
        }
    }

    /// Reads the jobs again, if the catalog has changed.
    async fn refresh(&mut self, catalog: &Shard) -> Result<(), Failure> {
        let position = Some(catalog.applied_next());
        if self.read_at != position {
            let jobs = catalog.read_state(K::read).await?;
            self.sightings = observe(&self.sightings, jobs, Instant::now());
            self.read_at = position;
        }
        Ok(())
    }

    /// Makes all shards require the jobs' versions, unless they already do.
    async fn propagate_versions(&mut self, catalog: &Shard) -> Result<(), Failure> {
        let jobs = self.sightings.iter().map(|seen| &seen.job);
        let versions: Vec<String> = jobs.filter_map(K::version).collect();
        if versions.is_empty() || versions == self.propagated {
            return Ok(());
        }

        // Only a position from after the read is certain to include these versions.
        let index = catalog.applied_next().saturating_sub(1);
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        if let Err(failure) = self.path.router.propagate(index, deadline).await {
            for seen in &self.sightings {
                self.kind.note_waiting(&seen.job, &failure).await?;
            }
            return Err(failure);
        }
        self.propagated = versions;
        Ok(())
    }

    /// Takes one step of each due job. A job that fails holds up no other.
    async fn step_due_jobs(&self) -> Result<Next, Failure> {
        let mut due = Vec::new();
        for Sighting { job, since } in &self.sightings {
            if since.elapsed() >= K::patience(job) {
                due.push(job);
            }
        }

        let mut outcomes = Vec::new();
        for jobs in due.chunks(K::JOBS_AT_ONCE_MAX) {
            outcomes.extend(join_all(jobs.iter().map(|job| self.kind.step(job))).await);
        }

        let mut next = Next::Period;
        for outcome in outcomes {
            if outcome? == NextStep::AtOnce {
                next = Next::After(Duration::ZERO);
            }
        }
        Ok(next)
    }
}

impl<K: JobWorker> Task for Runner<K> {
    const NAME: &str = K::NAME;
    const CADENCE: Cadence = K::CADENCE;

    async fn run(&mut self) -> Result<Next, Failure> {
        self.kind.tidy_up().await?;

        let is_recovering = self.path.cluster.layout().is_recovering();
        let Some(catalog) = leading_catalog(&self.path).filter(|_| !is_recovering) else {
            self.sightings.clear();
            self.read_at = None;
            return Ok(Next::Period);
        };
        self.refresh(&catalog).await?;
        self.propagate_versions(&catalog).await?;

        // A step may take hours, and must not keep a stopped replica open.
        drop(catalog);
        self.step_due_jobs().await
    }

    fn report(&mut self, failure: Option<&Failure>, has_changed: bool) {
        let Some(failure) = failure.filter(|_| has_changed) else {
            return;
        };
        if K::WARNS_OF_RETRIES {
            tracing::warn!(%failure, "{} failed; `cirrus jobs` shows whether it goes on", K::NAME);
        } else if failure.is_permanent() {
            tracing::error!(%failure, "{} failed", K::NAME);
        } else {
            tracing::debug!(%failure, "{} did not succeed; retrying later", K::NAME);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_counts_as_stalled_only_since_its_last_change() {
        let first = Instant::now();
        let later = first + Duration::from_secs(5);
        let earlier = observe(&[], vec![("stalled", 1), ("busy", 1), ("ended", 1)], first);

        let sightings = observe(
            &earlier,
            vec![("stalled", 1), ("busy", 2), ("new", 1)],
            later,
        );

        let times: Vec<_> = sightings
            .iter()
            .map(|seen| (seen.job.0, seen.since))
            .collect();
        assert_eq!(times, [("stalled", first), ("busy", later), ("new", later)]);
    }
}
