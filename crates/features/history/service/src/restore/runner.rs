//! On the catalog's leader: takes the stored restore through its phases.
//!
//! ```text
//! CheckingEmpty ─┬─► LoadingChunks ─► ReplayingLogs ─► done: the cluster opens
//!      Clearing ─┘
//! ```
//! A failure that may pass only ends an attempt, and the next one continues from the last
//! checkpoint. After any other failure, the cluster stays closed until an operator acts.

use std::time::Duration;

use cirrus_control_plane::jobs::{JobWorker, NextStep};
use cirrus_kv::View;
use cirrus_platform::tasks::Cadence;
use cirrus_proto::internal::v1::{RestorePhase, StoredLayout, StoredRestore};
use cirrus_proto::v1::RestoreState;
use cirrus_proto::{Failure, Reason, time_with_ms};

use super::ClusterRestore;
use super::attempt::Attempt;
use super::loader::Loader;
use super::plan::RestorePlan;
use super::replay::Replay;
use super::timers::count_and_pause;

/// The next leader repeats the work of about this time, and clients see the progress this often.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// A restore that the cluster works on, and the token with which the cluster is closed for it.
#[derive(PartialEq)]
pub struct ActiveRestore {
    stored: StoredRestore,
    token: u64,
}

impl ActiveRestore {
    fn of(layout: &StoredLayout) -> Option<ActiveRestore> {
        let stored = layout.unfinished_restore().filter(|job| job.is_active())?;
        Some(ActiveRestore {
            stored: stored.clone(),
            token: layout.restore_token(),
        })
    }
}

impl JobWorker for ClusterRestore {
    type Job = ActiveRestore;

    const NAME: &str = "restoring the cluster";
    const CADENCE: Cadence = Cadence::every_ms(200).backoff_ms(1000);
    const WARNS_OF_RETRIES: bool = true;

    fn read(catalog: &dyn View) -> Result<Vec<ActiveRestore>, Failure> {
        let layout = cirrus_catalog::layout(catalog)?;
        Ok(Vec::from_iter(ActiveRestore::of(&layout)))
    }

    async fn step(&self, job: &ActiveRestore) -> Result<NextStep, Failure> {
        let attempt = Attempt::take_over(&self.lock, job.token, job.stored.clone()).await?;
        let outcome = tokio::select! {
            biased;
            outcome = Box::pin(self.run_phases(&attempt)) => outcome,
            failure = self.store_checkpoints(&attempt) => return Err(failure),
        };
        if let Err(failure) = outcome {
            self.forget_archive();
            record_failure(&attempt, &failure).await?;
            return Err(failure);
        }
        Ok(NextStep::Later)
    }

    async fn tidy_up(&self) -> Result<(), Failure> {
        if ActiveRestore::of(&self.path.cluster.layout()).is_none() {
            self.forget_archive();
        }
        Ok(())
    }
}

impl ClusterRestore {
    /// Stores the progress regularly. Returns once the attempt is no longer the current one.
    async fn store_checkpoints(&self, attempt: &Attempt<'_>) -> Failure {
        loop {
            tokio::time::sleep(CHECKPOINT_INTERVAL).await;
            if !self.path.cluster.leads_catalog() {
                return Failure::new(
                    Reason::NotLeader,
                    "this node no longer leads the catalog (the cluster's metadata); the new \
                     leader continues the restore",
                );
            }
            match attempt.checkpoint().await {
                Ok(()) => {}
                Err(failure) if failure.is_permanent() => return failure,
                Err(failure) => tracing::debug!(%failure, "a restore's checkpoint is delayed"),
            }
        }
    }

    async fn run_phases(&self, attempt: &Attempt<'_>) -> Result<(), Failure> {
        let job = attempt.job();
        if job.state() == RestoreState::Cancelling {
            return self.undo(attempt).await;
        }

        match job.phase() {
            // A client may have written just before the cluster closed.
            RestorePhase::CheckingEmpty => self.check_empty().await?,
            RestorePhase::Clearing => self.clear(attempt).await?,
            _ => return self.load(attempt).await,
        }
        attempt
            .advance(None, |job| job.set_phase(RestorePhase::LoadingChunks))
            .await?;
        self.load(attempt).await
    }

    /// Removes everything that a restore has loaded.
    async fn clear(&self, attempt: &Attempt<'_>) -> Result<(), Failure> {
        let token = attempt.token().await;
        Loader::new(&self.path.router, token)?.clear().await
    }

    /// Empties and opens the cluster.
    async fn undo(&self, attempt: &Attempt<'_>) -> Result<(), Failure> {
        // Before this check has passed, any data in the cluster is that of its clients.
        if attempt.job().phase() != RestorePhase::CheckingEmpty {
            self.clear(attempt).await?;
        }
        let cancel = |job: &mut StoredRestore| {
            job.set_state(RestoreState::Cancelled);
            job.problem.clear();
        };
        attempt
            .open_cluster("the restore was undone".to_owned(), cancel)
            .await
    }

    /// Loads all that earlier attempts have not, and opens the cluster.
    async fn load(&self, attempt: &Attempt<'_>) -> Result<(), Failure> {
        let job = attempt.job();
        let plan = RestorePlan::of_job(&self.stores, &job).await?;
        let source = self.source_of(&job).await?;

        if job.phase() == RestorePhase::LoadingChunks {
            // Repeating an erasure later would destroy the restored data of the name's next holder.
            if source.keys.are_own() {
                self.security.inherit_key_ring(&source.keys.record).await?;
            }
            self.load_on_all_nodes(&plan, attempt).await?;
            // The new token keeps a late copy of a chunk from replacing what the log writes.
            attempt
                .advance(None, |job| job.set_phase(RestorePhase::ReplayingLogs))
                .await?;
        }

        let replay = Replay {
            service: self,
            plan: &plan,
            keys: &source.keys,
            attempt,
        };
        replay.run().await?;

        let pauses_timers = job.request.is_some_and(|request| request.pause_timers);
        let loader = Loader::new(&self.path.router, attempt.token().await)?;
        let timer_count =
            count_and_pause(&self.path.reader, &self.keys, loader, pauses_timers).await?;

        // This comes last, since the old cluster's keys do not matter if the restore is undone.
        if self.keys.encrypts() {
            self.security.inherit_key_ring(&source.keys.record).await?;
        }

        let mut origin = attempt.job().origin.unwrap_or_default();
        origin.timer_count = timer_count;
        let time = time_with_ms(origin.at_ms);
        let event = format!("restored from {}, up to {time}", origin.url);
        let complete = |job: &mut StoredRestore| {
            job.set_state(RestoreState::Done);
            job.origin = Some(origin);
            job.problem.clear();
        };
        attempt.open_cluster(event, complete).await
    }
}

/// Stores why an attempt has ended. Ends the restore if another attempt would fail alike.
async fn record_failure(attempt: &Attempt<'_>, failure: &Failure) -> Result<(), Failure> {
    let job = attempt.job();
    if !failure.is_permanent() || job.state() == RestoreState::Cancelling {
        return attempt.checkpoint_with(failure).await;
    }

    let event = format!("the restore has failed: {:.300}", failure.message);
    let fail = |job: &mut StoredRestore| {
        job.set_state(RestoreState::Failed);
        job.problem.clone_from(&failure.message);
        job.failure_reason = failure.reason.as_str().to_owned();
    };
    let has_loaded_nothing = job.phase() == RestorePhase::CheckingEmpty;
    if has_loaded_nothing {
        attempt.open_cluster(event, fail).await
    } else {
        attempt.advance(Some(event), fail).await
    }
}
