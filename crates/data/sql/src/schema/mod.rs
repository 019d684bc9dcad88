//! The schema that all databases with the same dbname share
//! ([decision 80](../../../../../docs/decisions/0080-each-schema-version-is-a-step.md)).
//!
//! A schema consists of DDL, numbered migrations, or both. When a version is stored, `planning`
//! derives the step that leads to it, and checks that the result equals a new database. `upgrade`
//! runs the steps.
//!
//! ```text
//! a new database:       the DDL, and the migrations for new databases; or without DDL, all migrations
//! an outdated database: for each later version: its migrations ─► what its DDL adds or changes beyond them
//! ```

pub(crate) mod alteration;
pub(crate) mod failure;
mod journal;
mod migration;
mod planning;
mod upgrade;

use std::sync::Arc;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredDatabase, StoredSchema};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{SqlMigration, SqlPutSchemaRequest};

pub use self::planning::{in_stored_order, next_version};
use self::upgrade::Upgrade;
use crate::sqlite::session::Session;
use crate::storage::stored::size_bytes;

/// The upgrade of a database of this size runs on a private copy, since it may take long and change
/// every page.
pub const LARGE_FROM_BYTES: usize = 1 << 20;

/// A version of a dbname's schema. The default is version 0, which demands nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Schema {
    stored: StoredSchema,
    /// A later version, to which only its rollout upgrades databases.
    rolling_out: Option<Arc<Schema>>,
}

impl Schema {
    /// Checks and returns a dbname's first schema. Fails like [`next_version`].
    pub fn declare(
        version: u64,
        ddl: &str,
        migrations: Vec<SqlMigration>,
        limits: &SqlLimits,
    ) -> Result<Schema, Failure> {
        let request = SqlPutSchemaRequest {
            ddl: ddl.to_owned(),
            migrations,
            ..Default::default()
        };
        Schema::load(next_version(None, &request, version, limits)?, limits)
    }

    /// Creates a schema from its stored form. If that has no upgrade plan, derives one with SQLite,
    /// which can fail with `SCHEMA_INVALID`.
    pub fn load(stored: StoredSchema, limits: &SqlLimits) -> Result<Schema, Failure> {
        Ok(Schema {
            stored: planning::with_plan(stored, limits)?,
            rolling_out: None,
        })
    }

    /// Adds the version that is being rolled out.
    #[must_use]
    pub fn with_rollout(self, next: Arc<Schema>) -> Schema {
        Schema {
            rolling_out: Some(next),
            ..self
        }
    }

    /// Returns the version that is being rolled out, or else this one.
    pub fn newest(self: Arc<Self>) -> Arc<Schema> {
        self.rolling_out.clone().unwrap_or(self)
    }

    /// Returns the schema's version.
    pub fn version(&self) -> u64 {
        self.stored.version
    }

    /// Returns the names of the DDL's tables.
    pub fn tables(&self) -> impl Iterator<Item = &str> {
        let objects = upgrade::declared_objects(&self.stored).iter();
        objects
            .filter(|object| object.kind == "table")
            .map(|table| table.name.as_str())
    }

    /// Whether a database is large, and is outdated without a recent failure of its upgrade.
    pub fn needs_large_upgrade(&self, entry: &StoredDatabase, now_ms: u64) -> bool {
        size_bytes(entry) >= LARGE_FROM_BYTES && self.should_try_upgrade(entry, now_ms)
    }

    /// Whether a reader must have the upgrade stored first, instead of running it for itself. A
    /// migration may give other rows each time.
    pub fn needs_stored_upgrade(&self, entry: &StoredDatabase, now_ms: u64) -> bool {
        let runs_migrations =
            entry.page_count > 0 && entry.migration < upgrade::last_migration(&self.stored);
        let is_large = size_bytes(entry) >= LARGE_FROM_BYTES;
        (runs_migrations || is_large) && self.should_try_upgrade(entry, now_ms)
    }

    /// Whether a database is outdated, and its upgrade has not failed recently.
    fn should_try_upgrade(&self, entry: &StoredDatabase, now_ms: u64) -> bool {
        entry.schema_version < self.version()
            && failure::recent(entry, self.version(), now_ms).is_none()
    }

    /// Whether foreign keys are on for a database.
    pub(crate) fn has_foreign_keys(&self, entry: &StoredDatabase) -> bool {
        // A database that the rollout has reached follows the next version.
        if let Some(next) = &self.rolling_out
            && entry.schema_version > self.version()
        {
            return next.stored.foreign_keys;
        }
        self.stored.foreign_keys
    }

    /// Upgrades the session's database. If this fails with `SCHEMA_UPGRADE_FAILED`, the written
    /// pages must be dropped.
    pub(crate) fn upgrade(
        &self,
        session: &Session<'_>,
        entry: &StoredDatabase,
    ) -> Result<(), Failure> {
        Upgrade::new(session, &self.stored).run(entry.schema_version, entry.migration)
    }

    /// Notes in an entry that its database has this version.
    pub(crate) fn stamp(&self, entry: &mut StoredDatabase) {
        entry.schema_version = self.version();
        entry.migration = entry.migration.max(upgrade::last_migration(&self.stored));
        entry.schema_failure = None;
    }
}
