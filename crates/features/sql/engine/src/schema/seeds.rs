//! Makes the rows that a migration inserts the same for every read of a database.
//!
//! A read of a database that is outdated, or does not exist yet, runs the migrations for itself. So
//! that it sees the rows that are stored later,
//! - a migration's random values depend only on the database's name, on the migration's number, and
//!   on a secret of the schema;
//! - a reader has the database stored first if its rows depend on the time, which no secret can
//!   replace. This module finds out whether that is so.

use bytes::Bytes;
use cirrus_platform::chance::Seed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredSchema;
use cirrus_proto::limits::SqlLimits;
use sha2::{Digest as _, Sha256};

use super::upgrade::Upgrade;
use crate::DatabaseId;
use crate::limits::memory::Allowance;
use crate::sqlite::connection::{self, Purpose};
use crate::sqlite::errors;
use crate::sqlite::file::File;
use crate::sqlite::running::{Running, run};
use crate::sqlite::session::Session;
use crate::storage::keys::entry_key;

/// Two times in Unix milliseconds that differ in every part, from the year to the millisecond.
const TRIAL_TIMES_MS: [u64; 2] = [1_700_000_000_000, 1_745_678_901_234];

/// Returns the secret for the version after `before`. All versions share one, so that a migration
/// gives the same rows whichever version it is run for.
pub(super) fn salt_after(before: Option<&StoredSchema>) -> Bytes {
    match before.and_then(salt) {
        Some(inherited) => inherited.clone(),
        None => Bytes::copy_from_slice(&rand::random::<[u8; 32]>()),
    }
}

/// Returns a schema's secret; `None` if version 0.2 has stored it.
fn salt(schema: &StoredSchema) -> Option<&Bytes> {
    let plan = schema.plan.as_ref()?;
    Some(&plan.random_salt).filter(|salt| !salt.is_empty())
}

/// Returns the seed of a migration's random values in one database, or without one, in a trial.
/// `None` if the schema has no secret.
pub(super) fn seed(
    schema: &StoredSchema,
    database: Option<&DatabaseId>,
    migration_number: u64,
) -> Option<Seed> {
    let mut hasher = Sha256::new();
    hasher.update(salt(schema)?);
    hasher.update(migration_number.to_be_bytes());
    if let Some(id) = database {
        hasher.update(entry_key(id));
    }
    Some(Seed::from_bytes(hasher.finalize().into()))
}

/// Whether the contents of a new database depend on the time at which it is created.
pub(super) fn creation_varies(schema: &StoredSchema, limits: &SqlLimits) -> Result<bool, Failure> {
    if schema.migrations.is_empty() {
        return Ok(false);
    }
    let [earlier_ms, later_ms] = TRIAL_TIMES_MS;
    let earlier_file = file_of_new_database(schema, earlier_ms, limits)?;
    let later_file = file_of_new_database(schema, later_ms, limits)?;
    Ok(earlier_file != later_file)
}

fn file_of_new_database(
    schema: &StoredSchema,
    now_ms: u64,
    limits: &SqlLimits,
) -> Result<Vec<u8>, Failure> {
    let mut running = Running::without_shard(Vec::new(), limits.upgrade_cpu_ms);
    running.now_ms = now_ms;
    let _allowance = Allowance::begin(limits.memory_bytes);

    run(&running, || {
        let connection = connection::open(limits.page_bytes, Purpose::Requests, limits)
            .map_err(|error| errors::failure(&error, &running, limits))?;
        let session = Session::new(&connection, &running, limits);
        Upgrade::new(&session, schema).create()
    })?;

    match running.file.into_inner() {
        File::Image(image) => Ok(image),
        File::Pages(_) => Err(Failure::bug("a trial's file is not an image")),
    }
}
