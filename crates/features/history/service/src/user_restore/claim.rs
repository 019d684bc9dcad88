//! One attempt's right to work on a job, and its reports to the catalog.

use std::time::Duration;

use cirrus_catalog::user_restores::FIRST_ATTEMPT;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::tasks::log_failure;
use cirrus_proto::internal::v1::change_user_restore::Change;
use cirrus_proto::internal::v1::{
    ChangeUserRestore, StoredUserRestore, UserRestoreChanged, UserRestorePlan, UserRestoreProgress,
};
use cirrus_proto::v1::{RestoreState, UserRestoreJob};
use cirrus_proto::{CATALOG_SHARD, Failure, refused};
use cirrus_routing::{REQUEST_TIMEOUT, Router};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How often an attempt reports its progress, which also shows that it is alive.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100));

/// The catalog's reply to a change of a job.
struct Changed {
    /// `None` if the catalog has no such job.
    stored: Option<StoredUserRestore>,
    /// Only set if the command has taken the job over.
    plan: Option<UserRestorePlan>,
    /// An index of the catalog's log that includes the change.
    catalog_index: u64,
}

/// Commits a change of a job, in several tries if necessary.
async fn change_job(
    router: &Router,
    command: ChangeUserRestore,
    deadline: Instant,
) -> Result<Changed, Failure> {
    let send = || router.change_catalog(command.clone().into(), deadline);
    let may_pass = |failure: &Failure| !failure.is_permanent();
    let executed = RETRY.start_until(deadline).run(send, may_pass).await?;

    let changed = UserRestoreChanged::try_from(executed.reply.kind)?;
    Ok(Changed {
        stored: changed.stored,
        plan: changed.plan,
        catalog_index: executed.applied_index,
    })
}

/// Cancels a job unless it is complete, and makes all shards refuse its further steps. Returns the
/// job's state afterwards; `None` if the catalog has no such job.
pub(super) async fn cancel(
    router: &Router,
    restore_id: u64,
    deadline: Instant,
) -> Result<Option<RestoreState>, Failure> {
    let command = ChangeUserRestore {
        restore_id,
        change: Some(Change::Cancel(true)),
        ..ChangeUserRestore::default()
    };
    let changed = change_job(router, command, deadline).await?;

    let state = changed.stored.map(|stored| stored.state());
    if state == Some(RestoreState::Cancelled) {
        router
            .propagate_committed(changed.catalog_index, deadline)
            .await?;
    }
    Ok(state)
}

/// One attempt's right to work on a job. The shards enforce its end, so no clock must be right.
pub(super) struct Claim<'a> {
    router: &'a Router,
    restore_id: u64,
    attempt: u32,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    record: Record,
    /// As in [`UserRestoreJob`].
    finished_count: u64,
    /// Whether the catalog says so already.
    is_too_large_to_undo: bool,
}

/// What an attempt knows about its job's record in the catalog.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Record {
    #[default]
    Absent,
    /// The first plan was sent, and may have been stored.
    Unconfirmed,
    Stored,
}

/// A job that the catalog's leader has taken over.
pub(super) struct TakenOver<'a> {
    pub(super) claim: Claim<'a>,
    pub(super) stored: StoredPlan,
}

/// What a later attempt continues.
pub(super) struct StoredPlan {
    pub(super) plan: UserRestorePlan,
    /// As in [`UserRestoreJob`].
    pub(super) user_count: u64,
    /// The shards must know the catalog up to here, to refuse the steps of earlier attempts.
    pub(super) catalog_index: u64,
}

impl<'a> Claim<'a> {
    /// Returns the claim of a new restore, which becomes a job with its first plan.
    pub(super) fn first(router: &'a Router, restore_id: u64) -> Self {
        Claim {
            router,
            restore_id,
            attempt: FIRST_ATTEMPT,
            state: Mutex::default(),
        }
    }

    /// Begins the next attempt of a job. Returns `None` if the job has moved on meanwhile.
    pub(super) async fn take_over(
        router: &'a Router,
        stalled: &StoredUserRestore,
    ) -> Result<Option<TakenOver<'a>>, Failure> {
        let restore_id = stalled.restore_id();
        let command = ChangeUserRestore {
            restore_id,
            attempt: stalled.attempt,
            change: Some(Change::TakeOver(true)),
        };
        let changed = change_job(router, command, Instant::now() + REQUEST_TIMEOUT).await?;
        let (Some(stored), Some(plan)) = (changed.stored, changed.plan) else {
            return Ok(None);
        };

        let job = stored.job.unwrap_or_default();
        let state = State {
            record: Record::Stored,
            finished_count: job.finished_count,
            is_too_large_to_undo: job.is_too_large_to_undo,
        };
        let claim = Claim {
            router,
            restore_id,
            attempt: stored.attempt,
            state: Mutex::new(state),
        };
        let stored = StoredPlan {
            plan,
            user_count: job.user_count,
            catalog_index: changed.catalog_index,
        };
        Ok(Some(TakenOver { claim, stored }))
    }

    pub(super) fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Whether the cluster may finish the restore by itself.
    pub(super) fn has_begun(&self) -> bool {
        self.state.lock().record != Record::Absent
    }

    pub(super) fn set_finished_count(&self, count: u64) {
        self.state.lock().finished_count = count;
    }

    pub(super) fn count_finished_user(&self) {
        self.state.lock().finished_count += 1;
    }

    /// Stores that a user is too large for an undo. The user must not change before that has
    /// succeeded, since no later attempt could find it out.
    pub(super) async fn store_too_large_to_undo(&self) -> Result<(), Failure> {
        let is_stored = self.state.lock().is_too_large_to_undo;
        if is_stored {
            return Ok(());
        }

        let progress = UserRestoreProgress {
            is_too_large_to_undo: true,
            ..self.progress(RestoreState::Running)
        };
        self.store(Change::Progress(progress)).await?;
        self.state.lock().is_too_large_to_undo = true;
        Ok(())
    }

    /// Stores that the history lacks what an undo would need.
    pub(super) async fn store_incomplete_history(&self) -> Result<(), Failure> {
        let progress = UserRestoreProgress {
            has_incomplete_history: true,
            ..self.progress(RestoreState::Running)
        };
        self.store(Change::Progress(progress)).await
    }

    /// Stores the users who are restored next. None of them may change before that has succeeded.
    pub(super) async fn store_plan(&self, plan: UserRestorePlan) -> Result<(), Failure> {
        if !self.has_begun() {
            self.state.lock().record = Record::Unconfirmed;
        }
        self.store(Change::Plan(plan)).await
    }

    /// Commits a change. Fails if the claim has ended, since the change then has no effect.
    async fn store(&self, change: Change) -> Result<(), Failure> {
        match self.send(change).await? {
            Some(stored) if stored.is_held_by(self.attempt) => Ok(()),
            _ => Err(self.ended()),
        }
    }

    /// Reports the progress until the future is dropped. Returns once the claim has ended.
    pub(super) async fn keep_up(&self) -> Failure {
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            if !self.has_begun() {
                continue;
            }

            let was_stored = self.is_stored();
            let progress = self.progress(RestoreState::Running);
            match self.send(Change::Progress(progress)).await {
                // The job's first plan may still be on its way.
                Ok(None) if !was_stored => {}
                Ok(Some(stored)) if stored.is_held_by(self.attempt) => {}
                Ok(_) => return self.ended(),
                Err(failure) => log_failure(CATALOG_SHARD, "a restore's heartbeat", &failure),
            }
        }
    }

    /// Stores how the attempt has ended, and returns what is true of the whole job.
    ///
    /// # Errors
    /// The failure of the job; OUTCOME_UNKNOWN if the cluster goes on with the job.
    pub(super) async fn end(&self, outcome: Result<(), Failure>) -> Result<(), Failure> {
        if !self.has_begun() {
            return outcome;
        }

        let last_report = self.last_report(&outcome);
        let reported_state = last_report.state();
        let stored = match self.send(Change::Progress(last_report)).await {
            Ok(Some(stored)) => stored,
            // The catalog has refused the first plan, or has not got it.
            Ok(None) => return outcome,
            Err(failure) => return Err(self.continued(outcome.err().unwrap_or(failure))),
        };

        let is_own_end = stored.attempt == self.attempt && stored.state() == reported_state;
        if is_own_end && !stored.is_running() {
            return outcome;
        }
        match stored.job.and_then(|job| job.failure()) {
            Some(failure) => Err(failure),
            None => Err(self.continued(outcome.err().unwrap_or_else(|| self.ended()))),
        }
    }

    fn is_stored(&self) -> bool {
        self.state.lock().record == Record::Stored
    }

    fn progress(&self, state: RestoreState) -> UserRestoreProgress {
        UserRestoreProgress {
            finished_count: self.state.lock().finished_count,
            state: state.into(),
            ..UserRestoreProgress::default()
        }
    }

    fn last_report(&self, outcome: &Result<(), Failure>) -> UserRestoreProgress {
        match outcome {
            Ok(()) => self.progress(RestoreState::Done),
            Err(failure) if failure.is_permanent() => UserRestoreProgress {
                problem: failure.message.clone(),
                failure_reason: failure.reason.as_str().to_owned(),
                ..self.progress(RestoreState::Failed)
            },
            Err(failure) => UserRestoreProgress {
                problem: failure.to_string(),
                ..self.progress(RestoreState::Running)
            },
        }
    }

    fn ended(&self) -> Failure {
        let text = format!(
            "this node has stopped working on the restore, and does not know the outcome; run \
             `cirrus jobs follow {}` to see whether the restore completes",
            UserRestoreJob::name_of(self.restore_id)
        );
        refused(text)
    }

    /// Returns the failure of an attempt whose job the cluster continues.
    fn continued(&self, cause: Failure) -> Failure {
        let name = UserRestoreJob::name_of(self.restore_id);
        let is_certain = self.is_stored();
        let verb = if is_certain {
            "continues"
        } else {
            "may continue"
        };
        cause.unfinished(&format!(
            "the cluster {verb} the restore in the background (see `cirrus jobs follow {name}`)"
        ))
    }

    async fn send(&self, change: Change) -> Result<Option<StoredUserRestore>, Failure> {
        let command = ChangeUserRestore {
            restore_id: self.restore_id,
            attempt: self.attempt,
            change: Some(change),
        };
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let stored = change_job(self.router, command, deadline).await?.stored;
        if stored.is_some() {
            self.state.lock().record = Record::Stored;
        }
        Ok(stored)
    }
}
