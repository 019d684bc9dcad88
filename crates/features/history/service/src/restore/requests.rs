//! Operators' requests to begin, follow and cancel a restore. Any node serves them.

use std::collections::BTreeSet;
use std::time::Duration;

use cirrus_archive::normal_url;
use cirrus_control_plane::{NO_TOKEN, RestoreChange};
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::{RestorePhase, StoredLayout, StoredRestore};
use cirrus_proto::v1::{
    CancelRestoreRequest, CancelRestoreResponse, Origin, RestoreRequest, RestoreResponse,
    RestoreState, RestoreStatus,
};
use cirrus_proto::{Failure, Reason, refused};
use tokio::sync::watch;
use tokio::time::Instant;

use super::ClusterRestore;
use super::plan::RestorePlan;
use super::torn_users::TornUsers;
use crate::token::new_token;

/// How often a request that follows a restore looks at this node's layout.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);
/// How often it also checks that this node still learns of changes to the layout.
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(2);
const CANCEL_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50));

/// Returns a request as a restore stores it, so that a repeated command is equal to it.
fn normal_request(request: &RestoreRequest) -> Result<RestoreRequest, Failure> {
    let mut normal = RestoreRequest {
        url: normal_url(&request.url)?,
        job_id: 0,
        ..request.clone()
    };
    if !request.key_ring_url.is_empty() {
        normal.key_ring_url = normal_url(&request.key_ring_url)?;
    }
    Ok(normal)
}

/// Returns the stored restore if it has this id.
fn job_with_id(layout: &StoredLayout, job_id: u64) -> Option<&StoredRestore> {
    layout.restore().filter(|job| job.job_id == job_id)
}

/// Returns the restore that follows one which has failed. It continues the failed one if both load
/// the same data, and otherwise first removes what that one has loaded.
fn after_failure(failed: Option<&StoredRestore>, new: StoredRestore) -> StoredRestore {
    let same_data = failed.filter(|failed| failed.loads_the_same_as(&new));
    match same_data {
        Some(failed) => StoredRestore {
            job_id: new.job_id,
            state: new.state,
            problem: String::new(),
            ..failed.clone()
        },
        None => StoredRestore {
            phase: RestorePhase::Clearing.into(),
            ..new
        },
    }
}

/// Tells an operator who repeats a command that its restore is complete, since that is why the
/// cluster is not empty.
fn with_earlier_restore(refusal: Failure, layout: &StoredLayout, url: &str) -> Failure {
    let earlier = layout
        .restore()
        .filter(|job| job.state() == RestoreState::Done && job.url() == url);
    match earlier {
        Some(job) if refusal.reason == Reason::ChangeRefused => refused(format!(
            "a restore from {url} is complete already (`cirrus jobs follow {}`), so {}",
            job.job_name(),
            refusal.message
        )),
        _ => refusal,
    }
}

impl ClusterRestore {
    /// Closes the cluster, and leaves the restore to the catalog's leader. Returns the job's id.
    /// Begins nothing if the request's id or the same request is that of the running restore.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the cluster is not empty, lacks the backup's encryption or access control,
    /// or another restore is running; INVALID_FIELD, HISTORY_PURGED,
    /// ARCHIVE_UNAVAILABLE, ARCHIVE_DAMAGED; those of commands.
    pub async fn begin(&self, request: &RestoreRequest) -> Result<u64, Failure> {
        self.path.cluster.check_knows_cluster()?;
        // Check for the key ring first. Without it, the restore would close the cluster to clients,
        // and could then neither fill it nor open it again.
        let with_cause = |failure: Failure| Failure {
            message: self.security.not_ready().unwrap_or(failure.message),
            ..failure
        };
        self.keys.ring().map_err(with_cause)?;

        let layout = self.lock.latest_layout().await?;
        let job_id = match request.job_id {
            0 => new_token(),
            chosen => chosen,
        };
        if job_with_id(&layout, job_id).is_some() {
            return Ok(job_id);
        }
        if request.url.is_empty() && request.job_id != 0 {
            return Err(unknown_job(job_id));
        }

        let outcome = self.begin_job(&layout, request, job_id).await;
        // Another copy of this request may have come first, or only the reply was lost.
        if outcome.is_err() && job_with_id(&self.path.cluster.layout(), job_id).is_some() {
            return Ok(job_id);
        }
        outcome
    }

    async fn begin_job(
        &self,
        layout: &StoredLayout,
        request: &RestoreRequest,
        job_id: u64,
    ) -> Result<u64, Failure> {
        let request = normal_request(request)?;
        if let Some(active) = layout.restore().filter(|job| job.is_active()) {
            let is_repetition = active.request.as_ref() == Some(&request);
            if is_repetition && active.state() == RestoreState::Running {
                return Ok(active.job_id);
            }
            return Err(refused(format!(
                "another restore has not finished: see `cirrus jobs follow {}`",
                active.job_name()
            )));
        }

        // Whatever is wrong with the request should be found before the cluster closes.
        let plan = RestorePlan::new(&self.stores, &request).await?;
        self.keys_of(&plan.archive, &request.key_ring_url).await?;
        self.check_stays_protected(&plan, &request).await?;

        let mut job = StoredRestore {
            job_id,
            state: RestoreState::Running.into(),
            begun_at_ms: self.path.cluster.now_ms(),
            ..plan.to_job(request)
        };
        let token = layout.restore_token();
        if token == NO_TOKEN {
            // A cluster with data must not be closed even for a moment.
            let is_empty = self.check_empty().await;
            is_empty.map_err(|refusal| with_earlier_restore(refusal, layout, job.url()))?;
            job.set_phase(RestorePhase::CheckingEmpty);
        } else {
            job = after_failure(layout.unfinished_restore(), job);
        }

        let change = RestoreChange {
            from_token: token,
            to_token: new_token(),
            job,
            event: Some("a restore has begun".to_owned()),
        };
        self.lock.change(change).await?;
        Ok(job_id)
    }

    /// Waits until a restore has ended, and publishes its progress meanwhile. Dropping the future
    /// does not end the restore.
    ///
    /// # Errors
    /// The failure with which the restore has ended; CHANGE_REFUSED if it was cancelled.
    pub async fn follow(
        &self,
        job_id: u64,
        progress: &watch::Sender<RestoreResponse>,
    ) -> Result<Origin, Failure> {
        // This node's layout may not have the job yet.
        let mut layout = self.lock.latest_layout().await?;
        let mut confirmed_at = Instant::now();
        loop {
            let job = job_with_id(&layout, job_id).ok_or_else(|| unknown_job(job_id))?;
            if !job.is_active() {
                return self.outcome_of(job, layout.restore_token()).await;
            }

            progress.send_replace(RestoreResponse {
                read_bytes: job.read_bytes,
                total_bytes: job.total_bytes,
                restored: None,
                job_id,
                problem: job.problem.clone(),
            });
            tokio::time::sleep(FOLLOW_INTERVAL).await;

            if confirmed_at.elapsed() < CONFIRMATION_INTERVAL {
                layout = self.path.cluster.layout();
            } else {
                layout = self.lock.latest_layout().await?;
                confirmed_at = Instant::now();
            }
        }
    }

    /// Returns how a restore has ended. `token` is the layout's.
    async fn outcome_of(&self, job: &StoredRestore, token: u64) -> Result<Origin, Failure> {
        // A client may use any node as soon as it has the answer.
        if token == NO_TOKEN {
            self.lock.await_open_nodes().await;
        }

        match job.state() {
            RestoreState::Done => Ok(self.origin_with_torn_users(job).await),
            RestoreState::Cancelled => Err(refused(
                "the restore was cancelled. The cluster has none of the backup's data, and \
                 accepts requests again",
            )),
            _ => {
                let reason = Reason::parse(&job.failure_reason).unwrap_or(Reason::Internal);
                let mut text = job.problem.clone();
                if token != NO_TOKEN {
                    text += &format!(
                        ". The cluster still refuses requests. Repeat the restore, choose another \
                         backup, or return to an empty cluster with `cirrus jobs cancel {}`",
                        job.job_name()
                    );
                }
                Err(Failure::new(reason, text))
            }
        }
    }

    /// Returns a complete restore's origin. The catalog keeps no names that an erasure would miss,
    /// so the users of torn transactions are read from the archive.
    async fn origin_with_torn_users(&self, job: &StoredRestore) -> Origin {
        let mut origin = job.origin.clone().unwrap_or_default();
        if origin.torn_transaction_count == 0 {
            return origin;
        }

        let ids: BTreeSet<u64> = job.torn_transaction_ids.iter().copied().collect();
        let plan = match RestorePlan::of_job(&self.stores, job).await {
            Ok(plan) => plan,
            Err(failure) => {
                origin.torn_users_problem = failure.message;
                return origin;
            }
        };
        let found = TornUsers::find(&plan, &ids).await;

        if let Some(problem) = found.problem() {
            origin.torn_users_problem = problem;
        } else if (ids.len() as u64) < origin.torn_transaction_count {
            origin.torn_users_problem =
                format!("only {} of the transactions were searched", ids.len());
        }
        origin.torn_users = found.users.into_iter().collect();
        origin
    }

    /// Makes the cluster remove what an unfinished restore has loaded, and serve again. Returns
    /// once that has begun.
    ///
    /// # Errors
    /// INVALID_FIELD if there is no such restore; CHANGE_REFUSED if it is complete; those of a
    /// catalog command.
    pub async fn cancel(
        &self,
        request: CancelRestoreRequest,
        deadline: Instant,
    ) -> Result<CancelRestoreResponse, Failure> {
        let mut retries = CANCEL_RETRY.start_until(deadline);
        loop {
            let layout = self.lock.latest_layout().await?;
            let job_id = request.job_id;
            let job = job_with_id(&layout, job_id).ok_or_else(|| unknown_job(job_id))?;
            if job.state() == RestoreState::Done {
                return Err(refused(
                    "the restore is complete already, and can no longer be cancelled",
                ));
            }
            let is_open = layout.restore_token() == NO_TOKEN;
            if is_open || job.state() == RestoreState::Cancelling {
                return Ok(CancelRestoreResponse {});
            }

            let change = RestoreChange {
                from_token: layout.restore_token(),
                to_token: new_token(),
                job: StoredRestore {
                    state: RestoreState::Cancelling.into(),
                    problem: String::new(),
                    ..job.clone()
                },
                event: Some("an operator has cancelled the restore".to_owned()),
            };
            match self.lock.change(change).await {
                Ok(()) => return Ok(CancelRestoreResponse {}),
                // The restore has moved on to another phase meanwhile.
                Err(failure) if failure.reason == Reason::ChangeRefused && retries.can_retry() => {
                    retries.pause().await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }
}

fn unknown_job(job_id: u64) -> Failure {
    let problem = format!(
        "{} is not the cluster's latest restore: see `cirrus jobs`",
        RestoreStatus::job_name_of(job_id)
    );
    Failure::invalid_field("job_id", problem)
}
