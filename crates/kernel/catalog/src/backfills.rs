//! Stores the backfills in shard 0's TABLE_CATALOG.
//!
//! | key | value |
//! | --- | --- |
//! | `backfill/` + id | `StoredBackfill` |
//! | `backfill-failure/` + id + `/` + number | `BackfillFailure` |
//!
//! ```text
//! running ─┬─ all users have succeeded, or a dry run is over ──► done
//!    ▲     └─ too many failures, or the end with some ─────────► stopped ─┐
//!    └────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! An operator can cancel a backfill that is running or stopped. A recovery stops a running one.
//!
//! Invariant: while a backfill runs, its counts describe the users before the cursor. Which users
//! were called is only known to their shards (`cirrus_kv::backfill_marks`), so it is safe to begin
//! with the first user again.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::tables::{BACKFILL_FAILURES_PREFIX, BACKFILLS_PREFIX};
use cirrus_kv::{Transaction, View, backfill_marks, effect};
use cirrus_lua::{Arguments, check_arguments};
use cirrus_proto::feature_level::SAFE_DEFAULTS;
use cirrus_proto::internal::v1::{AdvanceBackfill, Done, Effect, StoredBackfill, Table, reply};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    Backfill, BackfillFailure, BackfillOptions, BackfillState as State, ChangeBackfillRequest,
    ListBackfillsRequest, ListBackfillsResponse, SlotRange, StartBackfillRequest,
};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use super::reads::{Reads, decode, write_message};
use super::schedules::callable_declaration;

/// Maximum number of backfills that are running or stopped.
const UNFINISHED_MAX: usize = 16;
/// Maximum number of backfills that are remembered.
const KEPT_MAX: usize = 32;
const DEFAULTS: BackfillOptions = BackfillOptions {
    users_per_second: Some(100),
    failures_max: Some(100),
};

/// A [`StoredBackfill`] whose public part is taken out.
#[derive(Clone, Debug, PartialEq)]
pub struct BackfillRecord {
    /// What operators see.
    pub backfill: Backfill,
    /// Everything else.
    pub stored: StoredBackfill,
}

impl BackfillRecord {
    fn parse(bytes: Bytes) -> Result<BackfillRecord, Failure> {
        let mut stored: StoredBackfill = decode("backfill", bytes)?;
        let backfill = stored.backfill.take().unwrap_or_default();
        Ok(BackfillRecord { backfill, stored })
    }

    /// Whether it was started before the upgrade from version 0.4 was final. It then skips the keys
    /// without a hash tag, and the shards do not record its end.
    pub fn predates_level_5(&self) -> bool {
        self.stored.feature_level < SAFE_DEFAULTS
    }

    fn encode(&self) -> Bytes {
        let stored = StoredBackfill {
            backfill: Some(self.backfill.clone()),
            ..self.stored.clone()
        };
        stored.encode_to_vec().into()
    }

    fn store(&self, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        transaction.write(Table::Catalog, key(self.backfill.id), self.encode())
    }

    /// Makes the backfill count from the first user again. Pages that are under way are ignored.
    fn rewind(&mut self, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        self.reset_progress();
        remove_failures(self.backfill.id, transaction)
    }

    fn reset_progress(&mut self) {
        self.stored.cursor = Bytes::new();
        self.stored.revision += 1;
        self.backfill.changed = 0;
        self.backfill.unchanged = 0;
        self.backfill.failed = 0;
        self.backfill.is_at_end = false;
    }

    /// Halts a running backfill that has reached its end, or has too many failures.
    fn halt_if_over(&mut self) {
        let backfill = &self.backfill;
        let failures_max = backfill.options.unwrap_or(DEFAULTS).failures_max();
        let is_over = backfill.is_at_end || backfill.failed > u64::from(failures_max);
        if backfill.state() != State::Running || !is_over {
            return;
        }

        if backfill.dry_run || backfill.failed == 0 {
            self.halt(State::Done);
        } else {
            self.halt(State::Stopped);
        }
    }

    /// Changes the state to one in which no calls are made.
    fn halt(&mut self, state: State) {
        self.backfill.set_state(state);
        self.backfill.waiting_reason.clear();
        self.stored.cursor = Bytes::new();
    }
}

fn key(backfill_id: u64) -> Bytes {
    format!("{BACKFILLS_PREFIX}{backfill_id:016x}").into()
}

fn failures_prefix(backfill_id: u64) -> String {
    format!("{BACKFILL_FAILURES_PREFIX}{backfill_id:016x}/")
}

/// Returns the backfill with an id.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn find(reads: &dyn Reads, backfill_id: u64) -> Result<Option<BackfillRecord>, Failure> {
    let bytes = reads.get(&key(backfill_id))?;
    bytes.map(BackfillRecord::parse).transpose()
}

fn require(reads: &dyn Reads, backfill_id: u64) -> Result<BackfillRecord, Failure> {
    find(reads, backfill_id)?.ok_or_else(|| Backfill::unknown(backfill_id))
}

/// Returns all backfills, the oldest first.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn all(reads: &dyn Reads) -> Result<Vec<BackfillRecord>, Failure> {
    let mut records = Vec::new();
    for (_, bytes) in reads.entries(BACKFILLS_PREFIX.as_bytes())? {
        records.push(BackfillRecord::parse(bytes)?);
    }
    Ok(records)
}

struct FailureEntry {
    key: Bytes,
    failure: BackfillFailure,
}

fn failure_entries(reads: &dyn Reads, backfill_id: u64) -> Result<Vec<FailureEntry>, Failure> {
    let prefix = failures_prefix(backfill_id);
    let mut entries = Vec::new();
    for (number, bytes) in reads.entries(prefix.as_bytes())? {
        entries.push(FailureEntry {
            key: [prefix.as_bytes(), &number[..]].concat().into(),
            failure: decode("failure of a backfill", bytes)?,
        });
    }
    Ok(entries)
}

fn remove_failures(backfill_id: u64, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    for entry in failure_entries(transaction, backfill_id)? {
        transaction.remove(Table::Catalog, entry.key)?;
    }
    Ok(())
}

/// Returns all backfills, or one with its failures.
pub(crate) fn list(
    request: &ListBackfillsRequest,
    reads: &dyn Reads,
) -> Result<ListBackfillsResponse, Failure> {
    if request.backfill_id == 0 {
        let records = all(reads)?.into_iter();
        return Ok(ListBackfillsResponse {
            backfills: records.map(|record| record.backfill).collect(),
            failures: Vec::new(),
        });
    }

    let record = require(reads, request.backfill_id)?;
    let entries = failure_entries(reads, request.backfill_id)?.into_iter();
    Ok(ListBackfillsResponse {
        backfills: vec![record.backfill],
        failures: entries.map(|entry| entry.failure).collect(),
    })
}

/// Stores a new backfill, which the catalog's leader then runs.
pub(crate) fn start(
    request: &StartBackfillRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    check_callable(request, transaction)?;
    let records = all(transaction)?;
    make_room(&records, transaction)?;

    let latest = records.last().map(|record| record.backfill.clone());
    let latest = latest.unwrap_or_default();
    let record = BackfillRecord {
        backfill: Backfill {
            id: latest.id + 1,
            procedure: request.procedure.clone(),
            dry_run: request.dry_run,
            options: Some(merged(DEFAULTS, request.options)),
            // This time names the marks, so no two backfills may share it.
            started_at_ms: transaction.now_ms().max(latest.started_at_ms + 1),
            state: State::Running.into(),
            ..Backfill::default()
        },
        stored: StoredBackfill {
            args: request.args.clone(),
            values: request.values.clone(),
            has_marks: !request.dry_run,
            feature_level: super::cluster::level(transaction)?.number(),
            ..StoredBackfill::default()
        },
    };
    record.store(transaction)?;
    Ok(reply::Kind::Backfill(Box::new(record.backfill)))
}

/// Fails if the function does not exist, or does not accept one key and these arguments.
fn check_callable(request: &StartBackfillRequest, reads: &dyn Reads) -> Result<(), Failure> {
    // The key only chooses between the active version and a canary.
    let any_key = b"user";
    let Some(declaration) = callable_declaration(&request.procedure, any_key, reads)? else {
        return Ok(());
    };

    let arguments = if request.values.is_empty() {
        Arguments::Strings(&request.args)
    } else {
        Arguments::Values(&request.values)
    };
    let key_count = 1;
    check_arguments(&declaration, key_count, arguments)
}

/// Checks that there may be one more backfill, and forgets the oldest ended one if necessary.
fn make_room(records: &[BackfillRecord], transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let is_finished =
        |record: &BackfillRecord| record.backfill.has_ended() && !record.stored.has_marks;
    let unfinished_count = records.iter().filter(|record| !is_finished(record)).count();
    if unfinished_count >= UNFINISHED_MAX {
        let problem = format!(
            "the cluster has reached its limit of {unfinished_count} unfinished backfills; wait \
             for a backfill to finish, or cancel one with `cirrus jobs cancel`"
        );
        return Err(Failure::new(Reason::ChangeRefused, problem));
    }

    if records.len() >= KEPT_MAX
        && let Some(oldest) = records.iter().find(|record| is_finished(record))
    {
        remove_failures(oldest.backfill.id, transaction)?;
        transaction.remove(Table::Catalog, key(oldest.backfill.id))?;
    }
    Ok(())
}

/// Takes the options that are not given from `before`.
fn merged(before: BackfillOptions, given: Option<BackfillOptions>) -> BackfillOptions {
    let given = given.unwrap_or_default();
    BackfillOptions {
        users_per_second: given.users_per_second.or(before.users_per_second),
        failures_max: given.failures_max.or(before.failures_max),
    }
}

/// Resumes or cancels a backfill, or changes its options, as an operator has asked.
pub(crate) fn change(
    request: &ChangeBackfillRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let mut record = require(transaction, request.backfill_id)?;
    match (record.backfill.state(), request.state()) {
        (State::Running, State::Running) => {}
        (State::Stopped, State::Running) => {
            record.rewind(transaction)?;
            record.stored.attempt += 1;
            record.backfill.set_state(State::Running);
        }
        // The revision stays, so that the page which is under way is still counted.
        (State::Running | State::Stopped | State::Cancelled, State::Cancelled) => {
            record.halt(State::Cancelled);
        }
        _ => {
            let name = Backfill::name_of(request.backfill_id);
            let problem = format!(
                "{name} has ended already; see its result with `cirrus jobs follow {name}`"
            );
            return Err(Failure::new(Reason::ChangeRefused, problem));
        }
    }

    let old_options = record.backfill.options.unwrap_or(DEFAULTS);
    record.backfill.options = Some(merged(old_options, request.options));
    record.halt_if_over();
    record.store(transaction)?;
    Ok(reply::Kind::Backfill(Box::new(record.backfill)))
}

/// Records a page of users. Changes nothing if the backfill's revision has changed meanwhile.
pub(crate) fn advance(
    page: &AdvanceBackfill,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let found = find(transaction, page.backfill_id)?;
    let Some(mut record) = found.filter(|record| record.stored.revision == page.revision) else {
        return Ok(reply::Kind::Done(Done {}));
    };

    record.stored.revision += 1;
    record.stored.has_marks &= !page.has_deleted_marks;
    record.backfill.changed += page.changed;
    record.backfill.unchanged += page.unchanged;
    let prefix = failures_prefix(page.backfill_id);
    for failure in &page.failures {
        let key = format!("{prefix}{:016x}", record.backfill.failed);
        write_message(key, failure, transaction)?;
        record.backfill.failed += 1;
    }

    if record.backfill.state() == State::Running {
        record.stored.cursor = page.cursor.clone();
        record.backfill.is_at_end = page.is_at_end;
        record.backfill.waiting_reason = page.waiting_reason.clone();
        record.halt_if_over();
    }
    record.store(transaction)?;
    Ok(reply::Kind::Done(Done {}))
}

/// Stops the running backfills after a recovery. A shard may have lost the calls of users before
/// the cursor. Or the catalog may have lost that a backfill was cancelled, so only an operator can
/// decide to go on.
pub(super) fn stop_after_recovery(transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    for mut record in all(transaction)? {
        if record.backfill.state() == State::Running {
            record.halt(State::Stopped);
            record.store(transaction)?;
        }
    }
    Ok(())
}

/// A data shard of the cluster that is being restored, at the restored moment.
pub struct RestoredShard<'v> {
    /// The slots that it had.
    pub slots: SlotRange,
    /// Has at least the ends of its backfills.
    pub state: &'v dyn View,
}

/// Returns the effects that give a restored cluster the old one's unfinished backfills. They all
/// stop if `stops` is set.
///
/// The catalog and the shards need not be from the same instant, and archives lack the progress of
/// backfills. So only the shards' records count, and each backfill begins with the first user.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn restore(
    old_catalog: &dyn Reads,
    shards: &[RestoredShard<'_>],
    stops: bool,
) -> Result<Vec<Effect>, Failure> {
    let mut effects = Vec::new();
    for mut record in all(old_catalog)? {
        // Without records of its end, a finished backfill could look as if it had only begun.
        if record.predates_level_5() || !record.stored.has_marks {
            continue;
        }

        let mut is_cancelled = record.backfill.state() == State::Cancelled;
        let mut is_finished = true;
        for shard in shards {
            match backfill_marks::find_end(record.backfill.started_at_ms, shard.state)? {
                Some(end) => {
                    is_cancelled |= end.is_cancelled;
                    record.stored.finished_slots.push(shard.slots);
                }
                None => is_finished = false,
            }
        }
        if is_cancelled || is_finished {
            continue;
        }

        record.reset_progress();
        if stops || record.backfill.state() == State::Stopped {
            record.halt(State::Stopped);
        } else {
            record.backfill.set_state(State::Running);
        }
        effects.push(effect::put(
            Table::Catalog,
            key(record.backfill.id),
            record.encode(),
        ));
    }
    Ok(effects)
}

/// Removes the names of erased users from all cursors and failures.
pub fn forget_users(
    users: &BTreeSet<&[u8]>,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for mut record in all(transaction)? {
        for entry in failure_entries(transaction, record.backfill.id)? {
            if users.contains(&entry.failure.user[..]) {
                transaction.remove(Table::Catalog, entry.key)?;
            }
        }
        // The cursor is a user's name, or any key.
        let cursor = &record.stored.cursor[..];
        if users.contains(cursor) || users.contains(routing_key(cursor)) {
            record.rewind(transaction)?;
        }

        // A page that is under way may have listed these users.
        record.stored.revision += 1;
        record.store(transaction)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
