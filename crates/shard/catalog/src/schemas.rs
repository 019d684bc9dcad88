//! Stores database schemas in shard 0's TABLE_CATALOG. All databases with the same dbname share a
//! schema.
//!
//! | key | value |
//! | --- | --- |
//! | `sql-schema/` + dbname | `StoredSchema`: the current version; version 0 if all are withdrawn |
//! | `sql-version/` + dbname's length + dbname + `/` + number | `StoredSchema`: one of the latest other versions |
//! | `sphivedb` | `StoredSphivedbSettings` |
//!
//! Every version of a schema includes all migrations, so that a database can be upgraded from any
//! earlier version.

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::{StoredSchema, StoredSphivedbSettings, Table, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{
    SqlPutSchemaRequest, SqlPutSchemaResponse, SqlPutSphivedbSettingsRequest, SqlSchema,
    SqlWithdrawSchemaRequest, SqlWithdrawSchemaResponse,
};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{DatabaseId, NewVersion, SchemaVersions};
use prost::Message as _;

use super::reads::{Reads, decode};
use super::rollouts;

/// Maximum number of dbnames with a schema.
const SCHEMAS_MAX: usize = 1024;

const SCHEMA_PREFIX: &[u8] = b"sql-schema/";
const VERSION_PREFIX: &[u8] = b"sql-version/";
const SPHIVEDB_KEY: &[u8] = b"sphivedb";

fn schema_key(dbname: &str) -> Bytes {
    [SCHEMA_PREFIX, dbname.as_bytes()].concat().into()
}

/// Returns the prefix of the keys of a dbname's other versions. It has the dbname's length, since a
/// dbname may contain a slash.
fn versions_prefix(dbname: &str) -> Vec<u8> {
    let length = (dbname.len() as u32).to_be_bytes();
    [VERSION_PREFIX, &length[..], dbname.as_bytes(), b"/"].concat()
}

fn version_key(dbname: &str, version: u64) -> Bytes {
    let mut key = versions_prefix(dbname);
    key.extend(version.to_be_bytes());
    key.into()
}

/// Returns the current schema of a dbname, if it has one.
pub fn current(reads: &dyn Reads, dbname: &str) -> Result<Option<StoredSchema>, Failure> {
    Ok(record(reads, dbname)?.filter(|schema| schema.version > 0))
}

/// Like [`current`], but returns version 0 if all versions are withdrawn.
fn record(reads: &dyn Reads, dbname: &str) -> Result<Option<StoredSchema>, Failure> {
    let Some(stored) = reads.get(&schema_key(dbname))? else {
        return Ok(None);
    };
    Ok(Some(decode("schema", stored)?))
}

/// Returns the current schema of a dbname, or version 0 if all its versions are withdrawn. Fails
/// with SCHEMA_NOT_FOUND if it has never had one.
pub fn required(reads: &dyn Reads, dbname: &str) -> Result<StoredSchema, Failure> {
    record(reads, dbname)?.ok_or_else(|| not_found(dbname))
}

/// Returns the highest number that a version of a dbname's schema has had, even a withdrawn one.
pub(crate) fn last_number(reads: &dyn Reads, dbname: &str) -> Result<u64, Failure> {
    let current = record(reads, dbname)?.unwrap_or_default();
    Ok(SchemaVersions::new(current, Vec::new()).last_number())
}

/// Returns the failure for a dbname without a schema.
pub fn not_found(dbname: &str) -> Failure {
    Failure::new(
        Reason::SchemaNotFound,
        format!("there is no schema of dbname {dbname:?}"),
    )
    .with("dbname", dbname)
}

/// Returns all schemas, sorted by dbname, without their DDL.
pub fn all(reads: &dyn Reads) -> Result<Vec<SqlSchema>, Failure> {
    let mut schemas = Vec::new();
    for (_, stored) in reads.entries(SCHEMA_PREFIX)? {
        let schema: StoredSchema = decode("schema", stored)?;
        if schema.version == 0 {
            continue;
        }
        let rollout = rollouts::stored(reads, &schema.dbname)?.rollout;
        schemas.push(SqlSchema {
            ddl: String::new(),
            reordered_ddl: String::new(),
            migrations: Vec::new(),
            rollout,
            ..SqlSchema::from(schema)
        });
    }
    Ok(schemas)
}

/// Whether a request has the same DDL, migrations and settings as the current version, so that no
/// new version is needed.
pub fn is_unchanged(current: &StoredSchema, request: &SqlPutSchemaRequest) -> bool {
    let migrations = cirrus_sql::in_stored_order(current, &request.migrations);
    let keeps_foreign_keys = request
        .foreign_keys
        .is_none_or(|enabled| enabled == current.foreign_keys);
    let keeps_quotes = !request.double_quoted_strings || current.ddl_may_have_strings();
    let keeps_settings = keeps_foreign_keys && keeps_quotes;
    current.ddl == request.ddl && current.migrations == migrations && keeps_settings
}

/// Checks that one more dbname may have a schema.
fn check_schema_count(reads: &dyn Reads) -> Result<(), Failure> {
    let count = reads.entries(SCHEMA_PREFIX)?.len();
    if count < SCHEMAS_MAX {
        return Ok(());
    }

    let problem = format!("{count} dbnames have a schema, the limit");
    Err(Failure::invalid_field("dbname", problem)
        .with("actual", count)
        .with("limit", SCHEMAS_MAX))
}

/// A change to a dbname's schema. It is made in memory, so that a dry run can make it, too.
pub struct SchemaChange {
    dbname: String,
    /// The versions in the catalog.
    stored: SchemaVersions,
    /// The versions after the change.
    versions: SchemaVersions,
    /// The version for requests, if a rollout is unfinished.
    stable_version: Option<u64>,
    /// What a new version gets.
    new: NewVersion,
}

impl SchemaChange {
    /// Begins a change that has no effect yet. `now_ms` is its time.
    ///
    /// # Errors
    /// INTERNAL if the catalog is unreadable.
    pub fn begin(reads: &dyn Reads, dbname: &str, now_ms: u64) -> Result<SchemaChange, Failure> {
        let mut others = Vec::new();
        for (_, stored) in reads.entries(&versions_prefix(dbname))? {
            others.push(decode("schema", stored)?);
        }
        let stored = SchemaVersions::new(record(reads, dbname)?.unwrap_or_default(), others);

        // A recovery may have lost versions from the catalog that the data shards still know. None
        // of them is above `floor`, so counting on from there never reuses a number.
        let floor = super::layout::read(reads)?.number_floor();
        let new = NewVersion {
            number: stored.last_number().max(floor) + 1,
            created_at_ms: now_ms,
        };

        Ok(SchemaChange {
            dbname: dbname.to_owned(),
            versions: stored.clone(),
            stored,
            stable_version: rollouts::stable(reads, dbname)?.map(|stable| stable.version),
            new,
        })
    }

    /// Returns the current version after the change so far; version 0 if there is none.
    pub fn current(&self) -> &StoredSchema {
        self.versions.current()
    }

    /// Makes the requested schema the current one. This runs its statements, and blocks.
    ///
    /// # Errors
    /// Those of [`cirrus_sql::next_version`].
    pub fn put(
        &mut self,
        request: &SqlPutSchemaRequest,
        limits: &SqlLimits,
    ) -> Result<SqlPutSchemaResponse, Failure> {
        let mut withdrawn_version = 0;
        if let Err(refusal) = store_unless_current(&mut self.versions, request, self.new, limits) {
            withdrawn_version = self.correct_rollout(request, limits).ok_or(refusal)?;
        }

        let version = self.current().version;
        Ok(SqlPutSchemaResponse {
            version,
            changed: version == self.new.number,
            withdrawn_version,
        })
    }

    /// If a request amends an unfinished rollout, withdraws as few of its versions as it takes to
    /// store the request. Returns the first of them; `None` if that does not help.
    fn correct_rollout(
        &mut self,
        request: &SqlPutSchemaRequest,
        limits: &SqlLimits,
    ) -> Option<u64> {
        // The versions that apply to all are only withdrawn on an explicit request, since any
        // number of databases may have run them.
        let stable_version = self.stable_version.filter(|_| request.amend)?;
        let mut candidates = self.versions.line();
        candidates.retain(|version| *version > stable_version);

        let mut corrected = self.versions.clone();
        for version in candidates.into_iter().rev() {
            corrected
                .withdraw(version, self.new.created_at_ms, limits)
                .ok()?;
            if store_unless_current(&mut corrected, request, self.new, limits).is_ok() {
                self.versions = corrected;
                return Some(version);
            }
        }
        None
    }

    /// Writes the versions that have changed. The earlier ones may fill the write set.
    fn write(&self, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        let current = self.current().encode_to_vec();
        transaction.write(Table::Catalog, schema_key(&self.dbname), current.into())?;

        for version in self.stored.others().keys() {
            if !self.versions.others().contains_key(version) {
                transaction.remove(Table::Catalog, version_key(&self.dbname, *version))?;
            }
        }

        for (version, schema) in self.versions.others() {
            if self.stored.others().contains_key(version) {
                continue;
            }

            // A replaced version of megabytes must not keep its successor from being stored. If it
            // is not kept, a withdrawal that needs it says so.
            let key = version_key(&self.dbname, *version);
            let bytes_after = transaction.write_set_bytes() + key.len() + schema.encoded_len();
            if bytes_after <= transaction.limits().write_set_bytes {
                transaction.write(Table::Catalog, key, schema.encode_to_vec().into())?;
            }
        }
        Ok(())
    }
}

/// Adds the requested schema as the next version, unless the current one is the same.
fn store_unless_current(
    versions: &mut SchemaVersions,
    request: &SqlPutSchemaRequest,
    new: NewVersion,
    limits: &SqlLimits,
) -> Result<(), Failure> {
    let current = versions.current();
    if current.version > 0 && is_unchanged(current, request) {
        return Ok(());
    }
    versions.store(request, new, limits)
}

/// Stores the next version of a schema, after running its DDL and testing the upgrade from the
/// previous version.
pub fn put(
    request: &SqlPutSchemaRequest,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
) -> Result<reply::Kind, Failure> {
    // Only the dbname is of interest here. The id's other parts are valid placeholders.
    let dbname = &request.dbname;
    DatabaseId::new(0, "user", dbname.clone()).check(limits)?;

    let mut change = SchemaChange::begin(transaction, dbname, transaction.now_ms())?;
    if change.stored.last_number() == 0 {
        check_schema_count(transaction)?;
    }
    let response = change.put(request, limits)?;

    if response.changed {
        let before = change.stored.current();
        rollouts::begin(before, change.current(), request.rollout, transaction)?;
        change.write(transaction)?;
    } else if response.withdrawn_version > 0 {
        rollouts::follow_withdrawal(dbname, response.version, response.version, transaction)?;
        change.write(transaction)?;
    }
    Ok(reply::Kind::SqlPutSchema(response))
}

/// Withdraws a version of a schema and all later ones, and stores the undo for it, if there is one.
pub fn withdraw(
    request: &SqlWithdrawSchemaRequest,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
) -> Result<reply::Kind, Failure> {
    let dbname = &request.dbname;
    let now_ms = transaction.now_ms();
    let mut change = SchemaChange::begin(transaction, dbname, now_ms)?;
    if change.stored.last_number() == 0 {
        return Err(not_found(dbname));
    }

    let versions = &mut change.versions;
    let withdrawn_versions = versions.withdraw(request.version, now_ms, limits)?;
    let last_remaining = versions.current().version;
    if !request.undo.is_empty() {
        versions.store_undo(request.version, &request.undo, change.new, limits)?;
    }

    let current_version = change.current().version;
    if current_version != change.stored.current().version {
        rollouts::follow_withdrawal(dbname, last_remaining, current_version, transaction)?;
        change.write(transaction)?;
    }
    Ok(reply::Kind::SqlWithdrawSchema(SqlWithdrawSchemaResponse {
        current_version,
        withdrawn_versions,
    }))
}

/// Returns the range of dbfiles that `POST /sphivedb` offers.
pub fn sphivedb_settings(reads: &dyn Reads) -> Result<StoredSphivedbSettings, Failure> {
    match reads.get(SPHIVEDB_KEY)? {
        Some(stored) => decode("settings of SPHiveDB's protocol", stored),
        None => Ok(StoredSphivedbSettings::default()),
    }
}

/// Whether the settings offer a dbfile.
pub fn offers_dbfile(settings: &StoredSphivedbSettings, dbfile: u32) -> bool {
    settings.is_set && (settings.first_dbfile..=settings.last_dbfile).contains(&dbfile)
}

/// Replaces the settings of SPHiveDB's protocol.
pub fn put_sphivedb_settings(
    request: &SqlPutSphivedbSettingsRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let stored = StoredSphivedbSettings {
        is_set: true,
        first_dbfile: request.first_dbfile,
        last_dbfile: request.last_dbfile,
    };
    transaction.write(
        Table::Catalog,
        Bytes::from_static(SPHIVEDB_KEY),
        stored.encode_to_vec().into(),
    )?;
    Ok(reply::Kind::Done(cirrus_proto::internal::v1::Done {}))
}
