//! The catalog's restores of users, which the cluster finishes by itself.
//!
//! | key | value |
//! | --- | --- |
//! | `user-restore/ID` | `StoredUserRestore` |
//! | `user-restore-plan/ID` | `UserRestorePlan` |
//!
//! Invariants:
//! - A job has a plan exactly while it is running.
//! - No two plans change the same user.
//! - The number of a job's attempt only grows, and a job that has ended never runs again.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::change_user_restore::Change;
use cirrus_proto::internal::v1::{
    ChangeUserRestore, StoredUserRestore, Table, UserRestoreChanged, UserRestorePlan,
    UserRestoreProgress, reply,
};
use cirrus_proto::v1::{RestoreState, UserRestoreJob, UserToRestore};
use cirrus_proto::{Failure, Reason};

use crate::backups;
use crate::reads::{Reads, read_message, read_messages, write_message};

const JOBS: &str = "user-restore/";
const PLANS: &str = "user-restore-plan/";

/// The attempt of the node that has received the request.
pub const FIRST_ATTEMPT: u32 = 1;

const RUNNING_JOBS_MAX: usize = 16;
/// This many jobs are kept after their end, so that their clients learn the outcome.
const ENDED_JOBS_MAX: usize = 64;

fn job_key(restore_id: u64) -> Bytes {
    format!("{JOBS}{restore_id:016x}").into()
}

fn plan_key(restore_id: u64) -> Bytes {
    format!("{PLANS}{restore_id:016x}").into()
}

/// Returns all jobs, including those that have ended, the oldest first.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn all(reads: &dyn Reads) -> Result<Vec<StoredUserRestore>, Failure> {
    let mut jobs: Vec<StoredUserRestore> =
        read_messages(reads, JOBS.as_bytes(), "restore of users")?;
    jobs.sort_by_key(|stored| stored.job.as_ref().map(|job| job.begun_at_ms));
    Ok(jobs)
}

/// Returns all jobs as clients see them, the oldest first.
pub fn list(reads: &dyn Reads) -> Result<Vec<UserRestoreJob>, Failure> {
    let archive_id = backups::archive_id(reads)?;
    let mut jobs = Vec::new();
    for mut stored in all(reads)? {
        // A recovery or an operator ends the archive without telling the jobs.
        if archive_id != Some(stored.archive_id) {
            stored.job_mut().has_incomplete_history = true;
        }
        jobs.extend(stored.job);
    }
    Ok(jobs)
}

/// Returns the ids of the jobs that have not ended.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn running_ids(reads: &dyn Reads) -> Result<BTreeSet<u64>, Failure> {
    let jobs = all(reads)?;
    let running = jobs.iter().filter(|stored| stored.is_running());
    Ok(running.map(StoredUserRestore::restore_id).collect())
}

/// Checks that an attempt may still change users. A replica of the catalog may lag, so an unknown
/// job and an unknown attempt pass.
///
/// # Errors
/// CHANGE_REFUSED if the job has ended, or has a later attempt.
pub fn check_attempt(reads: &dyn Reads, restore_id: u64, attempt: u32) -> Result<(), Failure> {
    let is_fenced = match find(reads, restore_id)? {
        Some(stored) => !stored.is_running() || stored.attempt > attempt,
        None => false,
    };
    if is_fenced {
        let name = UserRestoreJob::name_of(restore_id);
        let text = format!(
            "this node may no longer work on the restore, which has ended or was restarted; run \
             `cirrus jobs follow {name}` to see whether the restore completes"
        );
        return Err(Failure::new(Reason::ChangeRefused, text));
    }
    Ok(())
}

fn find(reads: &dyn Reads, restore_id: u64) -> Result<Option<StoredUserRestore>, Failure> {
    read_message(reads, &job_key(restore_id), "restore of users")
}

fn plan_of(reads: &dyn Reads, restore_id: u64) -> Result<UserRestorePlan, Failure> {
    let plan = read_message(reads, &plan_key(restore_id), "plan of a restore of users")?;
    plan.ok_or_else(|| Failure::bug("a running restore of users has no plan"))
}

/// Begins, continues or ends a job. The reply has the job as it is afterwards.
///
/// # Errors
/// INVALID_FIELD; WRITE_SET_TOO_LARGE; CHANGE_REFUSED if too many jobs are running, or if another
/// one restores a user of the plan.
pub fn change(
    command: &ChangeUserRestore,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let Some(change) = &command.change else {
        return Err(Failure::invalid_internal_field("change", "must be set"));
    };
    let restore_id = command.restore_id;

    let mut taken_plan = None;
    match (change, find(transaction, restore_id)?) {
        (Change::Plan(plan), None) if plan.round == 0 => begin(restore_id, plan, transaction)?,
        (_, None) => {}
        (Change::Cancel(_), Some(stored)) => cancel(stored, transaction)?,
        (Change::TakeOver(_), Some(stored)) => {
            taken_plan = take_over(stored, command.attempt, transaction)?;
        }
        (_, Some(stored)) if !stored.is_held_by(command.attempt) => {}
        (Change::Plan(plan), Some(stored)) => begin_round(stored, plan, transaction)?,
        (Change::Progress(progress), Some(stored)) => record(stored, progress, transaction)?,
    }

    let changed = UserRestoreChanged {
        stored: find(transaction, restore_id)?,
        plan: taken_plan,
    };
    Ok(reply::Kind::UserRestoreChanged(Box::new(changed)))
}

fn begin(
    restore_id: u64,
    plan: &UserRestorePlan,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    make_room(transaction)?;
    store_plan(restore_id, plan, transaction)?;

    let job = UserRestoreJob {
        restore_id,
        state: RestoreState::Running.into(),
        with_partners: plan.with_partners,
        begun_at_ms: transaction.now_ms(),
        user_count: plan.users.len() as u64,
        is_copy: plan.users.iter().all(UserToRestore::is_copy),
        ..UserRestoreJob::default()
    };
    let mut stored = StoredUserRestore {
        job: Some(job),
        attempt: FIRST_ATTEMPT,
        archive_id: backups::archive_id(transaction)?.unwrap_or_default(),
        ..StoredUserRestore::default()
    };
    store(&mut stored, transaction)
}

/// Fails if too many jobs are running, and forgets the oldest of too many that have ended.
fn make_room(transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let jobs = all(transaction)?.into_iter();
    let (running, mut ended): (Vec<_>, Vec<_>) = jobs.partition(StoredUserRestore::is_running);
    if running.len() >= RUNNING_JOBS_MAX {
        let text = format!(
            "{} user restores are running, which is the limit; wait for a restore to finish (see \
             `cirrus jobs`)",
            running.len()
        );
        return Err(Failure::new(Reason::ChangeRefused, text));
    }

    // A failed job waits for an operator, so it goes last.
    ended.sort_by_key(|stored| (stored.state() == RestoreState::Failed, stored.changed_at_ms));
    let surplus = ended.len().saturating_sub(ENDED_JOBS_MAX);
    for stored in &ended[..surplus] {
        transaction.remove(Table::Catalog, job_key(stored.restore_id()))?;
    }
    Ok(())
}

/// Replaces the plan of a job that has restored all users of its present one.
fn begin_round(
    mut stored: StoredUserRestore,
    plan: &UserRestorePlan,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if plan.round <= stored.round {
        return Ok(());
    }
    store_plan(stored.restore_id(), plan, transaction)?;

    stored.round = plan.round;
    let job = stored.job_mut();
    job.finished_count = job.user_count;
    job.user_count += plan.users.len() as u64;
    job.late_partner_count += plan.users.len() as u64;
    store(&mut stored, transaction)
}

/// Stores a job's plan, unless another job is going to change one of its users.
fn store_plan(
    restore_id: u64,
    plan: &UserRestorePlan,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let targets: BTreeSet<&Bytes> = plan.users.iter().map(UserToRestore::target).collect();
    let mut other_ids = running_ids(transaction)?;
    other_ids.remove(&restore_id);

    for other_id in other_ids {
        let other = plan_of(transaction, other_id)?;
        let mut other_targets = other.users.iter().map(UserToRestore::target);
        if let Some(user) = other_targets.find(|user| targets.contains(user)) {
            let name = UserRestoreJob::name_of(other_id);
            let text = format!(
                "another job is restoring user {}: wait for it with `cirrus jobs follow {name}`, \
                 or cancel it",
                user.escape_ascii()
            );
            return Err(Failure::new(Reason::ChangeRefused, text));
        }
    }

    write_message(plan_key(restore_id), plan, transaction)
}

fn record(
    mut stored: StoredUserRestore,
    progress: &UserRestoreProgress,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    stored.heartbeat_count += 1;
    stored.has_given_up = !progress.problem.is_empty();

    let job = stored.job_mut();
    // The problem of an earlier attempt stays visible until this one gets further.
    let has_advanced = progress.finished_count > job.finished_count;
    let has_ended = progress.state() != RestoreState::Running;
    if has_advanced || has_ended || !progress.problem.is_empty() {
        job.problem.clone_from(&progress.problem);
    }
    // An erasure may have taken users out of the job whom the attempt still counts.
    let finished_count = progress.finished_count.min(job.user_count);
    job.finished_count = job.finished_count.max(finished_count);
    job.is_too_large_to_undo |= progress.is_too_large_to_undo;
    job.has_incomplete_history |= progress.has_incomplete_history;
    job.failure_reason.clone_from(&progress.failure_reason);
    job.state = progress.state;
    store(&mut stored, transaction)
}

/// Begins the attempt after `stalled_attempt`, and returns the job's plan. Returns `None` if
/// another node has come first, or the job has ended.
fn take_over(
    mut stored: StoredUserRestore,
    stalled_attempt: u32,
    transaction: &mut Transaction<'_>,
) -> Result<Option<UserRestorePlan>, Failure> {
    if !stored.is_running() || stored.attempt != stalled_attempt {
        return Ok(None);
    }
    stored.attempt += 1;
    stored.has_given_up = false;
    store(&mut stored, transaction)?;
    plan_of(transaction, stored.restore_id()).map(Some)
}

fn cancel(mut stored: StoredUserRestore, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    if stored.state() == RestoreState::Done {
        return Ok(());
    }
    let job = stored.job_mut();
    job.set_state(RestoreState::Cancelled);
    job.problem.clear();
    job.failure_reason.clear();
    store(&mut stored, transaction)
}

fn store(stored: &mut StoredUserRestore, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    stored.changed_at_ms = transaction.now_ms();
    let restore_id = stored.restore_id();
    if !stored.is_running() {
        transaction.remove(Table::Catalog, plan_key(restore_id))?;
    }
    write_message(job_key(restore_id), stored, transaction)
}

/// Removes erased users from all jobs. A later attempt then leaves their names' next holders alone.
pub fn forget_users(
    erased: &BTreeSet<&[u8]>,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for mut stored in all(transaction)? {
        let before = stored.clone();
        if stored.is_running() {
            remove_from_plan(&mut stored, erased, transaction)?;
        }

        let job = stored.job_mut();
        let mut names = erased.iter().map(|user| user.escape_ascii().to_string());
        if !job.problem.is_empty() && names.any(|name| job.problem.contains(&name)) {
            job.problem = "the message was deleted, since it may name an erased user".to_owned();
        }
        if stored != before {
            store(&mut stored, transaction)?;
        }
    }
    Ok(())
}

/// Takes erased users out of a running job. The job fails if it was to copy one of them.
fn remove_from_plan(
    stored: &mut StoredUserRestore,
    erased: &BTreeSet<&[u8]>,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let restore_id = stored.restore_id();
    let mut plan = plan_of(transaction, restore_id)?;
    let is_erased = |user: &mut UserToRestore| {
        erased.contains(&user.user[..]) || erased.contains(&user.target()[..])
    };
    let removed: Vec<UserToRestore> = plan.users.extract_if(.., is_erased).collect();
    if removed.is_empty() {
        return Ok(());
    }

    let job = stored.job_mut();
    if removed.iter().any(UserToRestore::is_copy) {
        let failure = Failure::erased_during_restore();
        job.set_state(RestoreState::Failed);
        job.failure_reason = failure.reason.as_str().to_owned();
        job.problem = failure.message;
        return Ok(());
    }
    job.user_count -= removed.len() as u64;
    job.finished_count = job.finished_count.min(job.user_count);
    write_message(plan_key(restore_id), &plan, transaction)
}
