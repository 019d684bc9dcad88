//! Checks new versions of a schema and withdrawals with SQLite, and stores them in the catalog.

use cirrus_catalog::releases::Budget;
use cirrus_catalog::{Reads, rollouts, schemas};
use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredSchema, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{
    SqlPutSchemaRequest, SqlPutSchemaResponse, SqlWithdrawSchemaRequest, SqlWithdrawSchemaResponse,
};
use cirrus_sql::{DatabaseId, NewVersion, SchemaVersions};

/// Maximum number of versions that one correction replaces. The catalog keeps no more than these.
const REPLACED_VERSIONS_MAX: usize = 16;

/// A schema that is refused, but would be accepted without the latest versions.
pub struct SchemaCorrection {
    /// Why the schema does not fit the current version.
    pub refusal: Failure,
    /// The versions that it must replace, the oldest first. Never empty.
    pub versions: Vec<u64>,
}

/// A change to a dbname's schema. It is made in memory, so that a dry run can make it, too.
pub struct SchemaChange {
    dbname: String,
    /// The versions in the catalog.
    stored: SchemaVersions,
    /// The versions after the change.
    versions: SchemaVersions,
    /// The version before those that the change has replaced, if it has replaced any.
    before_replaced: Option<StoredSchema>,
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
            before_replaced: None,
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
        let mut response = SqlPutSchemaResponse::default();
        if let Err(refusal) = store_unless_current(&mut self.versions, request, self.new, limits) {
            let unused = &request.unused_versions;
            if let Some(first) = self.replace(unused, request, limits) {
                response.withdrawn_version = first;
                response.replaced_versions.clone_from(unused);
            } else {
                response.withdrawn_version =
                    self.correct_rollout(request, limits).ok_or(refusal)?;
            }
        }

        response.version = self.current().version;
        response.changed = response.version == self.new.number;
        Ok(response)
    }

    /// Finds as few of the latest versions as a refused request must replace. Returns `None` if the
    /// request is accepted as it is, or if no such versions are found. Blocks like [`Self::put`].
    pub fn find_correction(
        mut self,
        request: &SqlPutSchemaRequest,
        limits: &SqlLimits,
    ) -> Option<SchemaCorrection> {
        let candidates = self.replaceable_versions();
        if candidates.is_empty() {
            return None;
        }

        let budget = Budget::begin(Budget::CHANGES);
        let refusal = self.put(request, limits).err()?;
        for start in (0..candidates.len()).rev().take(REPLACED_VERSIONS_MAX) {
            budget.check().ok()?;
            let versions = candidates[start..].to_vec();
            if self.replace(&versions, request, limits).is_some() {
                return Some(SchemaCorrection { refusal, versions });
            }
        }
        None
    }

    /// Returns the versions that a request may withdraw, the oldest first. During a rollout,
    /// requests use the stable version, so that one and those before it must stay.
    fn replaceable_versions(&self) -> Vec<u64> {
        let stable_version = self.stable_version.unwrap_or(0);
        let mut versions = self.versions.line();
        versions.retain(|version| *version > stable_version);
        versions
    }

    /// Withdraws the `unused` versions, stores the request, and returns the first of them. Returns
    /// `None`, and changes nothing, if the request does not fit then either.
    fn replace(
        &mut self,
        unused: &[u64],
        request: &SqlPutSchemaRequest,
        limits: &SqlLimits,
    ) -> Option<u64> {
        // If another version was stored in the meantime, nobody has counted its databases.
        let first = *unused.first()?;
        if !self.replaceable_versions().ends_with(unused) {
            return None;
        }

        // A request that does not name this setting keeps it, whichever version has brought it.
        let request = SqlPutSchemaRequest {
            foreign_keys: request.foreign_keys.or(Some(self.current().foreign_keys)),
            ..request.clone()
        };
        let mut corrected = self.versions.clone();
        corrected
            .withdraw(first, self.new.created_at_ms, limits)
            .ok()?;
        let before_replaced = corrected.current().clone();
        store_unless_current(&mut corrected, &request, self.new, limits).ok()?;

        self.versions = corrected;
        self.before_replaced = Some(before_replaced);
        Some(first)
    }

    /// If a request amends an unfinished rollout, withdraws as few of its versions as it takes to
    /// store the request. Returns the first of them; `None` if that does not help.
    fn correct_rollout(
        &mut self,
        request: &SqlPutSchemaRequest,
        limits: &SqlLimits,
    ) -> Option<u64> {
        // Without a rollout, the versions apply to all, and any number of databases may have run
        // them.
        if !request.amend || self.stable_version.is_none() {
            return None;
        }

        let mut corrected = self.versions.clone();
        for version in self.replaceable_versions().into_iter().rev() {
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
        // A new rollout leaves requests at this version, so it must not be a withdrawn one.
        let before_replaced = change.before_replaced.as_ref();
        let before = before_replaced.unwrap_or(change.stored.current());
        rollouts::begin(before, change.current(), request.rollout, transaction)?;
        change.write(transaction)?;
    } else if response.withdrawn_version > 0 {
        rollouts::follow_withdrawal(dbname, response.version, response.version, transaction)?;
        change.write(transaction)?;
    }
    Ok(reply::Kind::SqlPutSchema(Box::new(response)))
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
