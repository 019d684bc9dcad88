//! Checks new versions of a schema and withdrawals with SQLite, and stores them in the catalog.

use cirrus_catalog::{Reads, rollouts, schemas};
use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredSchema, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{
    SqlPutSchemaRequest, SqlPutSchemaResponse, SqlWithdrawSchemaRequest, SqlWithdrawSchemaResponse,
};
use cirrus_sql::{DatabaseId, NewVersion, SchemaVersions};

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
        let current = schemas::record(reads, dbname)?.unwrap_or_default();
        let new = NewVersion {
            number: schemas::next_number(reads, &current)?,
            created_at_ms: now_ms,
        };
        let stored = SchemaVersions::new(current, schemas::other_versions(reads, dbname)?);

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
        schemas::write_versions(
            &self.dbname,
            self.current(),
            self.stored.others(),
            self.versions.others(),
            transaction,
        )
    }
}

/// Whether a request has the same DDL, migrations and settings as the current version, so that no
/// new version is needed.
fn is_unchanged(current: &StoredSchema, request: &SqlPutSchemaRequest) -> bool {
    let migrations = cirrus_sql::in_stored_order(current, &request.migrations);
    let keeps_foreign_keys = request
        .foreign_keys
        .is_none_or(|enabled| enabled == current.foreign_keys);
    let keeps_quotes = !request.double_quoted_strings || current.ddl_may_have_strings();
    let keeps_settings = keeps_foreign_keys && keeps_quotes;
    current.ddl == request.ddl && current.migrations == migrations && keeps_settings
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
pub(super) fn put(
    request: &SqlPutSchemaRequest,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
) -> Result<reply::Kind, Failure> {
    // Only the dbname is of interest here. The id's other parts are valid placeholders.
    let dbname = &request.dbname;
    DatabaseId::new(0, "user", dbname.clone()).check(limits)?;

    let mut change = SchemaChange::begin(transaction, dbname, transaction.now_ms())?;
    if change.stored.last_number() == 0 {
        schemas::check_count(transaction)?;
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
pub(super) fn withdraw(
    request: &SqlWithdrawSchemaRequest,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
) -> Result<reply::Kind, Failure> {
    let dbname = &request.dbname;
    let now_ms = transaction.now_ms();
    let mut change = SchemaChange::begin(transaction, dbname, now_ms)?;
    if change.stored.last_number() == 0 {
        return Err(schemas::not_found(dbname));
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
