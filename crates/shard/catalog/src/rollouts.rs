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
use prost::Message as _;

use super::reads::{Committed, Reads, decode};

const ROLLOUT_PREFIX: &[u8] = b"sql-rollout/";
const STABLE_PREFIX: &[u8] = b"sql-stable/";
const DEFAULTS: SqlRolloutOptions = SqlRolloutOptions {
    percent: Some(100),
    databases_per_second: Some(100),
    failures_max: Some(0),
};

fn key(prefix: &[u8], dbname: &str) -> Bytes {
    [prefix, dbname.as_bytes()].concat().into()
}

pub(super) fn stored(reads: &dyn Reads, dbname: &str) -> Result<StoredRollout, Failure> {
    decode(
        "rollout",
        reads.get(&key(ROLLOUT_PREFIX, dbname))?.unwrap_or_default(),
    )
}

/// Returns the version for requests, if a later one is being rolled out.
pub(super) fn stable(reads: &dyn Reads, dbname: &str) -> Result<Option<StoredSchema>, Failure> {
    reads
        .get(&key(STABLE_PREFIX, dbname))?
        .map(|stored| decode("schema", stored))
        .transpose()
}

/// Returns the rollouts that are running, with their dbnames.
///
/// # Errors
/// INTERNAL if the catalog is unreadable.
pub fn running_rollouts(view: &dyn View) -> Result<Vec<(String, StoredRollout)>, Failure> {
    let mut running = Vec::new();
    for (dbname, stored) in Committed(view).entries(ROLLOUT_PREFIX)? {
        let stored: StoredRollout = decode("rollout", stored)?;
        if stored
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.state() == State::Running)
        {
            running.push((String::from_utf8_lossy(&dbname).into_owned(), stored));
        }
    }
    Ok(running)
}

/// Begins the rollout of a new version, if it has options, or if that of the version before is
/// unfinished.
pub(super) fn begin(
    before: Option<StoredSchema>,
    next: &StoredSchema,
    options: Option<SqlRolloutOptions>,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let dbname = &next.dbname;
    let earlier = stored(transaction, &next.dbname)?;
    let unfinished = earlier
        .rollout
        .as_ref()
        .filter(|rollout| rollout.state() != State::Done)
        .and_then(|rollout| rollout.options);
    match (unfinished, options) {
        (None, None) if earlier.rollout.is_none() => return Ok(()),
        (None, None) => return transaction.remove(Table::Catalog, key(ROLLOUT_PREFIX, dbname)),
        (None, Some(_)) => transaction.write(
            Table::Catalog,
            key(STABLE_PREFIX, dbname),
            before.unwrap_or_default().encode_to_vec().into(),
        )?,
        (Some(_), _) => {}
    }
    let options = Some(merged(
        unfinished.unwrap_or(DEFAULTS),
        options.unwrap_or_default(),
    )?);
    let rollout = SqlRollout {
        version: next.version,
        state: State::Running.into(),
        options,
        ..Default::default()
    };
    store(
        dbname,
        StoredRollout {
            revision: rand::random(),
            ..Default::default()
        },
        rollout,
        transaction,
    )
    .map(drop)
}

/// Changes the rollout of a dbname's current schema, as an operator has asked.
pub fn change(
    request: &SqlChangeRolloutRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let mut stored = stored(transaction, &request.dbname)?;
    let Some(mut rollout) = stored
        .rollout
        .take()
        .filter(|rollout| rollout.state() != State::Done)
    else {
        return Err(Failure::new(
            Reason::ChangeRefused,
            format!("dbname {:?} has no unfinished rollout", request.dbname),
        ));
    };
    if !matches!(
        request.state(),
        State::Running | State::Paused | State::Done
    ) {
        return Err(Failure::invalid_field(
            "state",
            "must be RUNNING, PAUSED or DONE",
        ));
    }
    let before = rollout.options.unwrap_or(DEFAULTS);
    let options = merged(before, request.options.unwrap_or_default())?;
    let retries = stored.is_at_end || rollout.failed > before.failures_max();
    if options.percent != before.percent || request.state() == State::Running && retries {
        stored = StoredRollout {
            revision: rand::random(),
            ..Default::default()
        };
        rollout.examined = 0;
        rollout.failed = 0;
    }
    store(
        &request.dbname,
        stored,
        SqlRollout {
            state: request.state,
            options: Some(options),
            note: String::new(),
            ..rollout
        },
        transaction,
    )
}

/// Records a page of databases that a rollout has upgraded.
pub fn advance(
    page: &SqlAdvanceRollout,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let mut stored = stored(transaction, &page.dbname)?;
    let Some(mut rollout) = stored
        .rollout
        .take()
        .filter(|_| stored.revision == page.revision)
    else {
        return Ok(reply::Kind::SqlRollout(SqlRollout::default()));
    };
    let options = rollout.options.unwrap_or(DEFAULTS);
    let failed = rollout.failed.saturating_add(page.failed);
    stored.revision = rand::random();
    rollout.upgraded = rollout.upgraded.saturating_add(page.upgraded);
    // An interrupted page is read again, and its failures must not count twice.
    if page.next_page_token.is_some() || failed > options.failures_max() {
        rollout.examined = rollout.examined.saturating_add(page.examined);
        rollout.failed = failed;
    }
    if let Some(token) = &page.next_page_token {
        stored.page_token = token.clone();
        stored.is_at_end = token.is_empty();
    }
    let (state, note) = match rollout.state() {
        State::Running if failed > options.failures_max() => (
            State::Stopped,
            format!(
                "{} failed, and at most {} may",
                counted(failed, "upgrade"),
                options.failures_max()
            ),
        ),
        State::Running if stored.is_at_end && options.percent() < 100 => (
            State::Paused,
            format!("the canary of {} % is complete", options.percent()),
        ),
        State::Running if stored.is_at_end => (State::Done, String::new()),
        state => (state, rollout.note.clone()),
    };
    store(
        &page.dbname,
        stored,
        SqlRollout {
            state: state.into(),
            note,
            ..rollout
        },
        transaction,
    )
}

fn store(
    dbname: &str,
    stored: StoredRollout,
    rollout: SqlRollout,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    if rollout.state() == State::Done {
        transaction.remove(Table::Catalog, key(STABLE_PREFIX, dbname))?;
    }
    let stored = StoredRollout {
        rollout: Some(rollout.clone()),
        ..stored
    };
    transaction.write(
        Table::Catalog,
        key(ROLLOUT_PREFIX, dbname),
        stored.encode_to_vec().into(),
    )?;
    Ok(reply::Kind::SqlRollout(rollout))
}

fn merged(
    before: SqlRolloutOptions,
    given: SqlRolloutOptions,
) -> Result<SqlRolloutOptions, Failure> {
    for (field, value, limit) in [
        ("percent", given.percent, 100),
        ("databases_per_second", given.databases_per_second, 10_000),
    ] {
        if let Some(value) = value.filter(|value| !(1..=limit).contains(value)) {
            return Err(Failure::invalid_field(
                field,
                format!("must be from 1 to {limit}, not {value}"),
            ));
        }
    }
    Ok(SqlRolloutOptions {
        percent: given.percent.or(before.percent),
        databases_per_second: given.databases_per_second.or(before.databases_per_second),
        failures_max: given.failures_max.or(before.failures_max),
    })
}
