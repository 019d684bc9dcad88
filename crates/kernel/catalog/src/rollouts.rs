//! Stores the rollouts of schemas in shard 0's TABLE_CATALOG.
//!
//! | key | value |
//! | --- | --- |
//! | `sql-rollout/` + dbname | `StoredRollout`, if the current version has one |
//! | `sql-stable/` + dbname | `StoredSchema`: the version for requests, until the rollout is done. Version 0 if there was none |
//!
//! ```text
//! running ─┬─ all databases ─────────────────► done
//!    ▲     ├─ the canary, or an operator ────► paused ──┐
//!    │     └─ too many failures ─────────────► stopped ─┤
//!    └──────────────────────────────────────────────────┘
//! ```

use bytes::Bytes;
use cirrus_kv::{Transaction, View};
use cirrus_proto::internal::v1::{SqlAdvanceRollout, StoredRollout, StoredSchema, Table, reply};
use cirrus_proto::v1::{
    SqlChangeRolloutRequest, SqlRollout, SqlRolloutOptions, SqlRolloutState as State,
};
use cirrus_proto::{Failure, Reason, counted};

use super::reads::{Committed, Reads, decode, read_message, write_message};

const ROLLOUT_PREFIX: &[u8] = b"sql-rollout/";
const STABLE_PREFIX: &[u8] = b"sql-stable/";
const DATABASES_PER_SECOND_MAX: u32 = 10_000;
const DEFAULTS: SqlRolloutOptions = SqlRolloutOptions {
    percent: Some(100),
    databases_per_second: Some(100),
    failures_max: Some(0),
};

fn key(prefix: &[u8], dbname: &str) -> Bytes {
    [prefix, dbname.as_bytes()].concat().into()
}

/// Returns a dbname's rollout with its progress. The result is empty if there is none.
pub(super) fn stored(reads: &dyn Reads, dbname: &str) -> Result<StoredRollout, Failure> {
    let bytes = reads.get(&key(ROLLOUT_PREFIX, dbname))?;
    decode("rollout", bytes.unwrap_or_default())
}

/// Returns the stable version of a dbname's schema, which requests use while a newer version is
/// being rolled out. Returns `None` if no rollout is unfinished.
pub fn stable(reads: &dyn Reads, dbname: &str) -> Result<Option<StoredSchema>, Failure> {
    read_message(reads, &key(STABLE_PREFIX, dbname), "schema")
}

/// Returns the rollouts that are running, with their dbnames.
///
/// # Errors
/// INTERNAL if the catalog is unreadable.
pub fn running_rollouts(view: &dyn View) -> Result<Vec<(String, StoredRollout)>, Failure> {
    let mut running = Vec::new();
    for (dbname, bytes) in Committed(view).entries(ROLLOUT_PREFIX)? {
        let stored: StoredRollout = decode("rollout", bytes)?;
        let state = stored.rollout.as_ref().map(SqlRollout::state);
        if state == Some(State::Running) {
            running.push((String::from_utf8_lossy(&dbname).into_owned(), stored));
        }
    }
    Ok(running)
}

/// Begins the rollout of the schema version `next`, if `options` ask for one, or if the rollout of
/// the previous version, `before`, is unfinished. Otherwise requests use `next` at once.
pub fn begin(
    before: &StoredSchema,
    next: &StoredSchema,
    options: Option<SqlRolloutOptions>,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let dbname = &next.dbname;
    let earlier = stored(transaction, dbname)?.rollout;
    let unfinished_options = match &earlier {
        Some(rollout) if rollout.state() != State::Done => rollout.options,
        _ => None,
    };

    // Without a rollout, only the record of the earlier version's rollout must go.
    if unfinished_options.is_none() && options.is_none() {
        if earlier.is_some() {
            transaction.remove(Table::Catalog, key(ROLLOUT_PREFIX, dbname))?;
        }
        return Ok(());
    }

    // An unfinished rollout has already stored the version for requests, which stays.
    if unfinished_options.is_none() {
        write_message(key(STABLE_PREFIX, dbname), before, transaction)?;
    }

    let inherited_options = unfinished_options.unwrap_or(DEFAULTS);
    let rollout = SqlRollout {
        version: next.version,
        state: State::Running.into(),
        options: Some(merged(inherited_options, options.unwrap_or_default())?),
        ..Default::default()
    };
    store(dbname, new_progress(), &rollout, transaction)
}

/// Ends a dbname's rollout if all its versions are withdrawn. Otherwise pauses it, so that it can
/// go on with `current_version`. That differs from `last_remaining`, the newest version that was
/// not withdrawn, if an undo was stored after it.
pub fn follow_withdrawal(
    dbname: &str,
    last_remaining: u64,
    current_version: u64,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let stable_version = stable(transaction, dbname)?.map(|stable| stable.version);
    let has_versions_left = stable_version.is_some_and(|stable| stable < last_remaining);
    if !has_versions_left {
        transaction.remove(Table::Catalog, key(STABLE_PREFIX, dbname))?;
        return transaction.remove(Table::Catalog, key(ROLLOUT_PREFIX, dbname));
    }

    let earlier = stored(transaction, dbname)?.rollout;
    let rollout = SqlRollout {
        version: current_version,
        state: State::Paused.into(),
        options: earlier.and_then(|rollout| rollout.options),
        note: "a schema version was withdrawn".to_owned(),
        ..Default::default()
    };
    store(dbname, new_progress(), &rollout, transaction)
}

/// Returns the progress of a rollout that begins with the first database. Its new revision makes
/// [`advance`] ignore pages that are still under way.
fn new_progress() -> StoredRollout {
    StoredRollout {
        revision: rand::random(),
        ..Default::default()
    }
}

/// Changes the rollout of a dbname's current schema, as an operator has asked.
pub fn change(
    request: &SqlChangeRolloutRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let mut progress = stored(transaction, &request.dbname)?;
    let mut rollout = match progress.rollout.take() {
        Some(rollout) if rollout.state() != State::Done => rollout,
        _ => {
            let text = format!(
                "dbname {:?} has no unfinished schema rollout; check the schema with `cirrus sql \
                 schema status`",
                request.dbname
            );
            return Err(Failure::new(Reason::ChangeRefused, text));
        }
    };

    let new_state = request.state();
    if !matches!(new_state, State::Running | State::Paused | State::Done) {
        return Err(Failure::invalid_field(
            "state",
            "must be RUNNING, PAUSED or DONE",
        ));
    }
    let old_options = rollout.options.unwrap_or(DEFAULTS);
    let new_options = merged(old_options, request.options.unwrap_or_default())?;

    // Another percentage selects other databases. And a rollout that has reached its end or has
    // failed too often cannot go on from where it is. Both begin with the first database again.
    let selects_other_databases = new_options.percent != old_options.percent;
    let cannot_continue = progress.is_at_end || rollout.failed > old_options.failures_max();
    if selects_other_databases || (new_state == State::Running && cannot_continue) {
        progress = new_progress();
        rollout.examined = 0;
        rollout.failed = 0;
    }

    rollout.state = request.state;
    rollout.options = Some(new_options);
    rollout.note.clear();
    store(&request.dbname, progress, &rollout, transaction)?;
    Ok(reply::Kind::SqlRollout(rollout))
}

/// Records a page of databases that a rollout has upgraded. If the rollout has begun again or
/// recorded another page meanwhile, changes nothing and answers with an empty rollout.
pub fn advance(
    page: &SqlAdvanceRollout,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let mut progress = stored(transaction, &page.dbname)?;
    let mut rollout = match progress.rollout.take() {
        Some(rollout) if progress.revision == page.revision => rollout,
        _ => return Ok(reply::Kind::SqlRollout(SqlRollout::default())),
    };

    progress.revision = rand::random();
    // No token means that the page was interrupted, and an empty one that it was the last.
    if let Some(token) = &page.next_page_token {
        progress.page_token = token.clone();
        progress.is_at_end = token.is_empty();
    }

    let options = rollout.options.unwrap_or(DEFAULTS);
    let failed = rollout.failed.saturating_add(page.failed);
    let has_too_many_failures = failed > options.failures_max();
    let is_page_complete = page.next_page_token.is_some();
    rollout.upgraded = rollout.upgraded.saturating_add(page.upgraded);
    // An interrupted page is read again, and its failures must not count twice.
    if is_page_complete || has_too_many_failures {
        rollout.examined = rollout.examined.saturating_add(page.examined);
        rollout.failed = failed;
    }

    let mut state = rollout.state();
    if state == State::Running {
        let is_canary = options.percent() < 100;
        if has_too_many_failures {
            state = State::Stopped;
            rollout.note = format!(
                "{} failed, above the limit of {}",
                counted(failed, "upgrade"),
                options.failures_max()
            );
        } else if progress.is_at_end && is_canary {
            state = State::Paused;
            rollout.note = format!("the canary of {} % is complete", options.percent());
        } else if progress.is_at_end {
            state = State::Done;
            rollout.note.clear();
        }
    }
    rollout.state = state.into();

    store(&page.dbname, progress, &rollout, transaction)?;
    Ok(reply::Kind::SqlRollout(rollout))
}

/// Stores a rollout with its progress. If it is done, also removes the stable version, so that
/// requests get the new one.
fn store(
    dbname: &str,
    progress: StoredRollout,
    rollout: &SqlRollout,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if rollout.state() == State::Done {
        transaction.remove(Table::Catalog, key(STABLE_PREFIX, dbname))?;
    }

    let stored = StoredRollout {
        rollout: Some(rollout.clone()),
        ..progress
    };
    write_message(key(ROLLOUT_PREFIX, dbname), &stored, transaction)
}

/// Checks the given options, and takes those that are not set from `before`.
fn merged(
    before: SqlRolloutOptions,
    given: SqlRolloutOptions,
) -> Result<SqlRolloutOptions, Failure> {
    check_option("percent", given.percent, 100)?;
    check_option(
        "databases_per_second",
        given.databases_per_second,
        DATABASES_PER_SECOND_MAX,
    )?;

    Ok(SqlRolloutOptions {
        percent: given.percent.or(before.percent),
        databases_per_second: given.databases_per_second.or(before.databases_per_second),
        failures_max: given.failures_max.or(before.failures_max),
    })
}

/// Checks that an option is from 1 to `limit`, if it is set.
fn check_option(field: &'static str, value: Option<u32>, limit: u32) -> Result<(), Failure> {
    if let Some(value) = value
        && !(1..=limit).contains(&value)
    {
        let problem = format!("must be from 1 to {limit}, not {value}");
        return Err(Failure::invalid_field(field, problem));
    }
    Ok(())
}
