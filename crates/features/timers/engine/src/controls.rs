//! The catalog's pauses of timers and messages, and the jobs that retry or drop them.
//!
//! | key | value |
//! | --- | --- |
//! | `timer-pause/NAME` | `TimerPause` |
//! | `timer-job/ID` | `StoredTimerJob` |

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_catalog::{CatalogHandle, CatalogSnapshot, Reads, backfills, decode, user_restores};
use cirrus_kv::{Transaction, archiving};
use cirrus_proto::internal::v1::control_timers::Change;
use cirrus_proto::internal::v1::{ControlTimers, StoredTimerJob, Table, TimersControlled, reply};
use cirrus_proto::name::ProcedureName;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    ChangeMatchingTimersRequest, PauseTimersRequest, TimerAction, TimerJob, TimerPause, TimerState,
};
use cirrus_proto::{Failure, Reason};
use prost::Message;

use crate::{Holds, NAME_BYTES_MAX, cancelled, check_length, drop_token, progress_of};

const PAUSES: &str = "timer-pause/";
const JOBS: &str = "timer-job/";

const PAUSE_NAME_BYTES_MAX: usize = 256;
const REASON_BYTES_MAX: usize = 1024;
const PROCEDURE_BYTES_MAX: usize = 512;
const PAUSE_USERS_MAX: usize = 10_000;
const PAUSE_BYTES_MAX: usize = 512 << 10;
/// Maximum number of pauses in a cluster, and their total size.
const PAUSES_MAX: usize = 1000;
const PAUSES_BYTES_MAX: usize = 2 << 20;

const JOB_ID_BYTES_MAX: usize = 64;
const RUNNING_JOBS_MAX: usize = 64;
/// This many jobs are kept for this long after their end, so that their clients learn the outcome.
const DONE_JOBS_MAX: usize = 256;
const DONE_JOB_KEPT_MS: u64 = 10 * 60 * 1000;

/// All pauses and jobs of a cluster.
#[derive(Debug, Default)]
pub struct TimerControls {
    /// The pauses, by name.
    pub pauses: Vec<TimerPause>,
    /// The jobs, including those that have ended recently.
    pub jobs: Vec<StoredTimerJob>,
    /// What they keep from running.
    pub holds: Arc<Holds>,
}

impl TimerControls {
    /// Reads them from a catalog.
    ///
    /// # Errors
    /// INTERNAL if the stored data is unreadable.
    pub fn read(reads: &dyn Reads) -> Result<TimerControls, Failure> {
        let pauses = pauses(reads)?;
        let jobs = jobs(reads)?;
        let holds = Arc::new(Holds::new(&pauses, &jobs));
        Ok(TimerControls {
            pauses,
            jobs,
            holds,
        })
    }

    /// Like [`Self::read`], but decodes them only once for each snapshot.
    pub fn of(catalog: &CatalogSnapshot) -> Result<Arc<TimerControls>, Failure> {
        catalog.part(|reads| TimerControls::read(reads))
    }

    /// Returns those of this node's catalog, by which its shards decide. Fails with NOT_READY
    /// before the node has the catalog.
    pub fn current(catalog: &CatalogHandle) -> Result<Arc<TimerControls>, Failure> {
        TimerControls::of(&*catalog.current()?)
    }

    /// Whether the drop with this token is known to have been cancelled.
    pub fn is_cancelled(&self, token: u64) -> bool {
        let mut jobs = self.jobs.iter();
        jobs.any(|job| job.is_cancelled && drop_token(job) == token)
    }

    /// Whether there is a pause or a job that [`Change::RemoveExpired`] would delete.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        let mut pauses = self.pauses.iter();
        let mut jobs = self.jobs.iter();
        pauses.any(|pause| has_pause_expired(pause, now_ms))
            || jobs.any(|job| has_job_expired(job, now_ms))
    }
}

/// Returns all pauses, by name.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn pauses(reads: &dyn Reads) -> Result<Vec<TimerPause>, Failure> {
    let entries = reads.entries(PAUSES.as_bytes())?.into_iter();
    entries
        .map(|(_, stored)| decode("pause of timers", stored))
        .collect()
}

/// Returns the jobs that have not ended, by id.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn running_jobs(reads: &dyn Reads) -> Result<Vec<TimerJob>, Failure> {
    let running = jobs(reads)?.into_iter().filter(|job| !job.is_done);
    let listed = running.map(|job| TimerJob {
        progress: Some(progress_of(&job)),
        began_at_ms: job.began_at_ms,
        request: job.request,
    });
    Ok(listed.collect())
}

fn jobs(reads: &dyn Reads) -> Result<Vec<StoredTimerJob>, Failure> {
    let entries = reads.entries(JOBS.as_bytes())?.into_iter();
    entries
        .map(|(_, stored)| decode("job for timers", stored))
        .collect()
}

fn pause_key(name: &str) -> Bytes {
    format!("{PAUSES}{name}").into()
}

fn job_key(job: &StoredTimerJob) -> Bytes {
    let id = job.request.as_ref().map_or("", |request| &request.job_id);
    format!("{JOBS}{id}").into()
}

fn has_pause_expired(pause: &TimerPause, now_ms: u64) -> bool {
    pause.expires_at_ms != 0 && pause.expires_at_ms <= now_ms
}

fn has_job_expired(job: &StoredTimerJob, now_ms: u64) -> bool {
    job.is_done && job.updated_at_ms + DONE_JOB_KEPT_MS <= now_ms
}

/// Changes the pauses or the jobs.
///
/// # Errors
/// INVALID_FIELD; CHANGE_REFUSED if the cluster has too many pauses or jobs, or has forgotten the
/// job that is to be updated, or if a running job names an erased user.
pub fn change(
    command: &ControlTimers,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let outcome = match &command.change {
        Some(Change::Pause(request)) => pause(request, transaction)?,
        Some(Change::Resume(request)) => resume(&request.name, transaction)?,
        Some(Change::BeginJob(request)) => begin_job(request, transaction)?,
        Some(Change::UpdateJob(job)) => update_job(job, transaction)?,
        Some(Change::CancelJob(request)) => cancel_job(&request.job_id, transaction)?,
        Some(Change::ForgetUsers(erased)) => forget_users(&erased.users, transaction)?,
        Some(Change::RemoveExpired(_)) => remove_expired(transaction)?,
        None => {
            return Err(Failure::invalid_internal_field("change", "must be set"));
        }
    };
    Ok(reply::Kind::TimersControlled(Box::new(outcome)))
}

fn without_job(has_changed: bool) -> TimersControlled {
    TimersControlled {
        has_changed,
        job: None,
    }
}

fn pause(
    request: &PauseTimersRequest,
    transaction: &mut Transaction<'_>,
) -> Result<TimersControlled, Failure> {
    let Some(mut pause) = request.pause.clone() else {
        return Err(Failure::invalid_field(
            "pause",
            "must be set; select the timers to pause with `all`, `users` or `procedure`",
        ));
    };
    check_pause(&pause)?;

    pause.created_at_ms = transaction.now_ms();
    pause.expires_at_ms = match request.lease_ms {
        0 => 0,
        lease_ms => transaction.now_ms().saturating_add(lease_ms),
    };

    let mut others = pauses(transaction)?;
    others.retain(|other| other.name != pause.name);
    let count = others.len() + 1;
    let bytes = others.iter().map(Message::encoded_len).sum::<usize>() + pause.encoded_len();
    if count > PAUSES_MAX || bytes > PAUSES_BYTES_MAX {
        let text = format!(
            "the cluster would have {count} timer pauses with {bytes} bytes, above the limit of \
             {PAUSES_MAX} pauses or {PAUSES_BYTES_MAX} bytes; resume some paused timers first"
        );
        return Err(Failure::new(Reason::ChangeRefused, text));
    }

    let stored = Bytes::from(pause.encode_to_vec());
    transaction.write(Table::Catalog, pause_key(&pause.name), stored)?;
    Ok(without_job(true))
}

fn check_pause(pause: &TimerPause) -> Result<(), Failure> {
    if pause.name.is_empty() {
        return Err(Failure::invalid_field("name", "must not be empty"));
    }
    check_length("name", &pause.name, PAUSE_NAME_BYTES_MAX)?;
    check_length("reason", &pause.reason, REASON_BYTES_MAX)?;
    Failure::check_size(
        Reason::InvalidField,
        "pause",
        pause.encoded_len(),
        PAUSE_BYTES_MAX,
    )?;
    check_procedure(&pause.procedure)?;

    let count = pause.users.len();
    if count > PAUSE_USERS_MAX {
        let problem = format!("has {count} users, above the limit of {PAUSE_USERS_MAX}");
        return Err(Failure::invalid_field("users", problem));
    }
    // Such a pause would hold nothing, although its operator believes so.
    let is_no_user = |user: &&Bytes| user.is_empty() || routing_key(user) != &user[..];
    if let Some(user) = pause.users.iter().find(is_no_user) {
        let problem = format!(
            "must be plain user names without a hash tag (braces), not \"{}\"",
            user.escape_ascii()
        );
        return Err(Failure::invalid_field("users", problem));
    }

    // A list of users that is empty by mistake must not stop the whole cluster.
    let has_condition = count > 0 || !pause.procedure.is_empty() || pause.exported_at_ms != 0;
    if pause.all == has_condition {
        let problem = "specify either `all` or a filter such as users or a procedure, but not both";
        return Err(Failure::invalid_field("all", problem));
    }
    Ok(())
}

/// Checks a condition on the procedure, which may be empty.
fn check_procedure(procedure: &str) -> Result<(), Failure> {
    check_length("procedure", procedure, PROCEDURE_BYTES_MAX)?;
    if procedure.contains('@') {
        let problem =
            "must not include a version (@), because timers always run the active version";
        return Err(Failure::invalid_field("procedure", problem));
    }

    // A name such as "orders." would select nothing, although it looks like a whole library.
    if procedure.contains('.') && ProcedureName::parse(procedure).is_err() {
        let problem = format!("must be \"library\" or \"library.function\", not {procedure:?}");
        return Err(Failure::invalid_field("procedure", problem));
    }
    Ok(())
}

fn resume(name: &str, transaction: &mut Transaction<'_>) -> Result<TimersControlled, Failure> {
    let key = pause_key(name);
    let exists = transaction.read(Table::Catalog, &key)?.is_some();
    if exists {
        transaction.remove(Table::Catalog, key)?;
    }
    Ok(without_job(exists))
}

fn begin_job(
    request: &ChangeMatchingTimersRequest,
    transaction: &mut Transaction<'_>,
) -> Result<TimersControlled, Failure> {
    check_job(request, transaction.limits().key_bytes)?;
    let job = StoredTimerJob {
        request: Some(request.clone()),
        began_at_ms: transaction.now_ms(),
        ..StoredTimerJob::default()
    };

    if let Some(stored) = find_job(transaction, &job_key(&job))? {
        if stored.request != job.request && !stored.is_redacted {
            let problem = "is already used by a job with different parameters; choose another id";
            return Err(Failure::invalid_field("job_id", problem));
        }
        return Ok(unchanged(stored));
    }

    make_room_for_job(transaction)?;
    store_job(job, transaction)
}

fn check_job(request: &ChangeMatchingTimersRequest, key_bytes_max: usize) -> Result<(), Failure> {
    if request.job_id.is_empty() {
        return Err(Failure::invalid_field("job_id", "must not be empty"));
    }
    if request.action() == TimerAction::Unspecified {
        return Err(Failure::invalid_field("action", "must be RETRY or DROP"));
    }
    // An unknown state would otherwise stand for all.
    if TimerState::try_from(request.state).is_err() {
        let problem = format!("has the unknown value {}", request.state);
        return Err(Failure::invalid_field("state", problem));
    }

    check_length("job_id", &request.job_id, JOB_ID_BYTES_MAX)?;
    check_length("user", &request.user, key_bytes_max)?;
    check_length("receiver", &request.receiver, key_bytes_max)?;
    check_length("name", &request.name, NAME_BYTES_MAX)?;
    check_procedure(&request.procedure)
}

/// Fails if too many jobs are running, and forgets the oldest of too many that have ended.
fn make_room_for_job(transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let (mut done, running): (Vec<_>, Vec<_>) =
        jobs(transaction)?.into_iter().partition(|job| job.is_done);
    if running.len() >= RUNNING_JOBS_MAX {
        let text = format!(
            "{} jobs that retry or drop timers are running, which is the limit; wait for a job to \
             finish (see `cirrus proc timers jobs`)",
            running.len()
        );
        return Err(Failure::new(Reason::ChangeRefused, text));
    }

    done.sort_by_key(|job| job.updated_at_ms);
    let surplus = done.len().saturating_sub(DONE_JOBS_MAX);
    for job in &done[..surplus] {
        transaction.remove(Table::Catalog, job_key(job))?;
    }
    Ok(())
}

fn update_job(
    job: &StoredTimerJob,
    transaction: &mut Transaction<'_>,
) -> Result<TimersControlled, Failure> {
    let Some(stored) = find_job(transaction, &job_key(job))? else {
        let text = "this job to retry or drop timers no longer exists; list the jobs with `cirrus \
                    proc timers jobs`";
        return Err(Failure::new(Reason::ChangeRefused, text));
    };
    if stored.step != job.step || stored.is_done {
        return Ok(unchanged(stored));
    }

    let updated = StoredTimerJob {
        step: job.step + 1,
        ..job.clone()
    };
    store_job(updated, transaction)
}

fn cancel_job(
    job_id: &str,
    transaction: &mut Transaction<'_>,
) -> Result<TimersControlled, Failure> {
    check_length("job_id", job_id, JOB_ID_BYTES_MAX)?;
    let key = format!("{JOBS}{job_id}");
    let Some(job) = find_job(transaction, key.as_bytes())? else {
        let problem = format!(
            "there is no timer job with the id {job_id:?}; list the jobs with `cirrus proc timers \
             jobs`"
        );
        return Err(Failure::invalid_field("job_id", problem));
    };

    if job.is_done {
        return Ok(unchanged(job));
    }
    store_job(cancelled(job), transaction)
}

fn find_job(reads: &dyn Reads, key: &[u8]) -> Result<Option<StoredTimerJob>, Failure> {
    let stored = reads.get(key)?;
    stored
        .map(|stored| decode("job for timers", stored))
        .transpose()
}

fn unchanged(job: StoredTimerJob) -> TimersControlled {
    TimersControlled {
        has_changed: false,
        job: Some(job),
    }
}

fn store_job(
    mut job: StoredTimerJob,
    transaction: &mut Transaction<'_>,
) -> Result<TimersControlled, Failure> {
    // Its keys begin with the name of some user, which an erasure would have to find.
    if job.is_done {
        job.position = Bytes::new();
        job.counted_until = Bytes::new();
    }

    job.updated_at_ms = transaction.now_ms();
    transaction.write(Table::Catalog, job_key(&job), job.encode_to_vec().into())?;
    Ok(TimersControlled {
        has_changed: true,
        job: Some(job),
    })
}

/// Removes erased users from all pauses and jobs, including the restores of users.
fn forget_users(
    users: &[Bytes],
    transaction: &mut Transaction<'_>,
) -> Result<TimersControlled, Failure> {
    let users: BTreeSet<&[u8]> = users.iter().map(|user| &user[..]).collect();
    let is_erased = |user: &[u8]| users.contains(user);

    // Ending such a job would deliver messages to the user that an operator wants to drop.
    let is_obstacle = |job: &StoredTimerJob| !job.is_done && names_any(job, &is_erased);
    if jobs(transaction)?.iter().any(is_obstacle) {
        let text = "a job that retries or drops timers of an erased user is still running; wait \
                    for the job, or cancel it (see `cirrus proc timers jobs`)";
        return Err(Failure::new(Reason::ChangeRefused, text));
    }

    let mut has_changed = false;
    for prefix in [PAUSES, JOBS] {
        for (name, stored) in transaction.entries(prefix.as_bytes())? {
            let key = Bytes::from([prefix.as_bytes(), &name[..]].concat());
            match without_users(&key, &stored, &is_erased)? {
                Some(kept) if kept == stored => continue,
                Some(kept) => transaction.write(Table::Catalog, key, kept)?,
                None => transaction.remove(Table::Catalog, key)?,
            }
            has_changed = true;
        }
    }

    user_restores::forget_users(&users, transaction)?;
    backfills::forget_users(&users, transaction)?;

    // The archive's copy of the catalog may have the names even if the catalog had none left.
    archiving::note_erasure(transaction)?;
    Ok(without_job(has_changed))
}

/// Returns the value of an entry of the catalog without the names of erased users; `None` if
/// nothing is left of it. Only pauses and jobs change.
///
/// # Errors
/// INTERNAL if the entry is unreadable.
pub fn without_users(
    key: &[u8],
    stored: &Bytes,
    is_erased: &dyn Fn(&[u8]) -> bool,
) -> Result<Option<Bytes>, Failure> {
    if key.starts_with(PAUSES.as_bytes()) {
        let mut pause: TimerPause = decode("pause of timers", stored.clone())?;
        if pause.users.iter().any(|user| is_erased(user)) {
            pause.users.retain(|user| !is_erased(user));
            // A pause without users would hold those of everybody.
            let has_users = !pause.users.is_empty();
            return Ok(has_users.then(|| pause.encode_to_vec().into()));
        }
    }

    if key.starts_with(JOBS.as_bytes()) {
        let job: StoredTimerJob = decode("job for timers", stored.clone())?;
        if names_any(&job, is_erased) {
            return Ok(Some(redacted(job).encode_to_vec().into()));
        }
    }
    Ok(Some(stored.clone()))
}

/// Whether a job's conditions name an erased user.
fn names_any(job: &StoredTimerJob, is_erased: &dyn Fn(&[u8]) -> bool) -> bool {
    let Some(request) = &job.request else {
        return false;
    };
    let names = [&request.user, &request.receiver];
    names.iter().any(|name| !name.is_empty() && is_erased(name))
}

/// Returns a job without its conditions. It ends if it has not, since it would now select all.
fn redacted(job: StoredTimerJob) -> StoredTimerJob {
    let request = job.request.map(|request| ChangeMatchingTimersRequest {
        job_id: request.job_id,
        action: request.action,
        ..ChangeMatchingTimersRequest::default()
    });
    StoredTimerJob {
        request,
        position: Bytes::new(),
        counted_until: Bytes::new(),
        is_done: true,
        is_cancelled: job.is_cancelled || !job.is_done,
        is_redacted: true,
        ..job
    }
}

fn remove_expired(transaction: &mut Transaction<'_>) -> Result<TimersControlled, Failure> {
    let now_ms = transaction.now_ms();
    let mut keys = Vec::new();
    for pause in pauses(transaction)? {
        if has_pause_expired(&pause, now_ms) {
            keys.push(pause_key(&pause.name));
        }
    }
    for job in jobs(transaction)? {
        if has_job_expired(&job, now_ms) {
            keys.push(job_key(&job));
        }
    }

    let has_changed = !keys.is_empty();
    for key in keys {
        transaction.remove(Table::Catalog, key)?;
    }
    Ok(without_job(has_changed))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_catalog::Committed;
    use cirrus_kv::MemoryShard;
    use cirrus_proto::limits::Limits;

    use super::*;

    fn apply(catalog: &mut MemoryShard, wanted: Change) -> Result<TimersControlled, Failure> {
        let command = ControlTimers {
            change: Some(wanted),
        };
        match catalog.try_run(|transaction| change(&command, transaction))? {
            reply::Kind::TimersControlled(outcome) => Ok(*outcome),
            other => panic!("{other:?}"),
        }
    }

    fn controls(catalog: &MemoryShard) -> TimerControls {
        TimerControls::read(&Committed(&catalog.view)).unwrap()
    }

    fn pause_of(name: &str, users: &[&'static str], lease_ms: u64) -> Change {
        let pause = TimerPause {
            name: name.to_owned(),
            users: users.iter().copied().map(Bytes::from).collect(),
            ..TimerPause::default()
        };
        Change::Pause(PauseTimersRequest {
            pause: Some(pause),
            lease_ms,
        })
    }

    #[test]
    fn only_a_pause_with_a_lease_ends_by_itself() {
        let mut catalog = MemoryShard::starting_at(1000, Limits::DEFAULT);
        apply(&mut catalog, pause_of("lasting", &["ada"], 0)).unwrap();
        apply(&mut catalog, pause_of("leased", &["bob"], 500)).unwrap();
        assert!(!controls(&catalog).has_expired(1499));
        assert!(controls(&catalog).has_expired(1500));

        catalog.advance_to(1 << 40);
        apply(&mut catalog, Change::RemoveExpired(true)).unwrap();
        let pauses = controls(&catalog).pauses;
        assert_eq!(pauses.len(), 1);
        assert_eq!(pauses[0].name, "lasting");
    }

    #[test]
    fn a_pause_that_would_hold_all_or_nothing_by_mistake_is_refused() {
        let mut catalog = MemoryShard::starting_at(1000, Limits::DEFAULT);
        let mistakes: [&[&'static str]; 3] = [&[], &[""], &["{ada}"]];
        for users in mistakes {
            let failure = apply(&mut catalog, pause_of("p", users, 0)).unwrap_err();
            assert_eq!(failure.reason, Reason::InvalidField, "{users:?}");
        }
    }

    #[test]
    fn a_condition_names_a_library_or_one_of_its_functions() {
        for procedure in ["", "orders", "orders.remind"] {
            check_procedure(procedure).unwrap();
        }
        for procedure in ["orders.", ".remind", "orders@2.remind"] {
            let failure = check_procedure(procedure).unwrap_err();
            assert_eq!(failure.reason, Reason::InvalidField, "{procedure}");
        }
    }

    #[test]
    fn a_drop_holds_until_it_is_done_and_only_one_node_stores_each_step() {
        let mut catalog = MemoryShard::starting_at(1000, Limits::DEFAULT);
        let begin = Change::BeginJob(ChangeMatchingTimersRequest {
            job_id: "1".to_owned(),
            action: TimerAction::Drop.into(),
            ..ChangeMatchingTimersRequest::default()
        });
        let job = apply(&mut catalog, begin.clone()).unwrap().job.unwrap();
        assert!(!controls(&catalog).holds.is_empty());

        let counted = Change::UpdateJob(StoredTimerJob { changed: 7, ..job });
        let first = apply(&mut catalog, counted.clone()).unwrap();
        let second = apply(&mut catalog, counted).unwrap();
        assert!(first.has_changed && !second.has_changed);

        let done = StoredTimerJob {
            is_done: true,
            ..first.job.unwrap()
        };
        apply(&mut catalog, Change::UpdateJob(done)).unwrap();
        let repeated = apply(&mut catalog, begin).unwrap().job.unwrap();
        assert_eq!((repeated.is_done, repeated.changed), (true, 7));
        assert!(controls(&catalog).holds.is_empty());
    }

    fn drop_of(job_id: &str, user: &'static str) -> Change {
        Change::BeginJob(ChangeMatchingTimersRequest {
            job_id: job_id.to_owned(),
            action: TimerAction::Drop.into(),
            user: user.into(),
            ..ChangeMatchingTimersRequest::default()
        })
    }

    fn cancellation_of(job_id: &str) -> Change {
        Change::CancelJob(cirrus_proto::v1::CancelTimerJobRequest {
            job_id: job_id.to_owned(),
        })
    }

    #[test]
    fn a_cancelled_drop_holds_nothing_and_no_node_can_continue_it() {
        let mut catalog = MemoryShard::starting_at(1000, Limits::DEFAULT);
        let begun = apply(&mut catalog, drop_of("1", "ada")).unwrap();
        let job = begun.job.unwrap();
        let drop_token = drop_token(&job);
        assert!(!controls(&catalog).is_cancelled(drop_token));

        apply(&mut catalog, cancellation_of("1")).unwrap();
        for late in [Change::UpdateJob(job), drop_of("1", "ada")] {
            let outcome = apply(&mut catalog, late).unwrap();
            assert!(!outcome.has_changed && outcome.job.unwrap().is_cancelled);
        }
        assert!(controls(&catalog).holds.is_empty());
        assert!(controls(&catalog).is_cancelled(drop_token));

        let failure = apply(&mut catalog, cancellation_of("2")).unwrap_err();
        assert_eq!(failure.reason, Reason::InvalidField);
    }

    #[test]
    fn an_erasure_removes_the_name_and_changes_nothing_for_others() {
        let mut catalog = MemoryShard::starting_at(1000, Limits::DEFAULT);
        apply(&mut catalog, pause_of("user:ada", &["ada"], 0)).unwrap();
        apply(&mut catalog, pause_of("both", &["ada", "bob"], 0)).unwrap();
        apply(&mut catalog, drop_of("1", "ada")).unwrap();

        // This job names no user, but has ended at one of hers.
        let of_all = apply(&mut catalog, drop_of("2", "")).unwrap().job.unwrap();
        let ended = StoredTimerJob {
            counted_until: "ada".into(),
            is_done: true,
            ..of_all
        };
        apply(&mut catalog, Change::UpdateJob(ended)).unwrap();

        let erasure = Change::ForgetUsers(cirrus_proto::internal::v1::ErasedUsers {
            users: vec!["ada".into()],
        });
        let failure = apply(&mut catalog, erasure.clone()).unwrap_err();
        assert_eq!(failure.reason, Reason::ChangeRefused);
        apply(&mut catalog, cancellation_of("1")).unwrap();
        apply(&mut catalog, erasure).unwrap();

        let TimerControls { pauses, jobs, .. } = controls(&catalog);
        assert_eq!(pauses.len(), 1);
        assert_eq!(pauses[0].users, ["bob"]);
        assert!(!format!("{jobs:?}").contains("ada"), "{jobs:?}");

        // A repeated request does not drop the timers of the name's next holder.
        let repeated = apply(&mut catalog, drop_of("1", "ada")).unwrap();
        assert!(repeated.job.unwrap().is_done);
    }
}
