//! The schema that all databases with the same dbname share.
//!
//! A schema consists of DDL, numbered migrations, or both. When a version is stored, `planning`
//! derives the step that leads to it, and checks that the result equals a new database. `upgrade`
//! runs the steps. `versions` keeps the latest versions, so that one can be withdrawn.
//! `template` spares most new databases the statements.
//!
//! ```text
//! a new database:       the DDL, and the migrations for new databases; or without DDL, all migrations
//! an outdated database: for each later version: its migrations ─► what its DDL adds or changes beyond them
//! ```

pub(crate) mod alteration;
pub(crate) mod failure;
mod journal;
mod migration;
mod misreading;
mod planning;
mod search;
mod seeds;
mod template;
mod upgrade;
mod versions;

use std::sync::Arc;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::withdrawn_version::WayBack;
use cirrus_proto::internal::v1::{StoredDatabase, StoredSchema};
use cirrus_proto::limits::SqlLimits;

pub(crate) use self::migration::DRIZZLE_BREAKPOINT;
pub use self::planning::{in_stored_order, next_version};
use self::template::CachedTemplate;
use self::upgrade::Upgrade;
pub use self::versions::{NewVersion, SchemaVersions};
use crate::DatabaseId;
use crate::limits::size::{Intent, SizeLimit};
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
    template: CachedTemplate,
}

impl Schema {
    /// Creates a schema from its stored form. If that has no upgrade plan, derives one with SQLite,
    /// which can fail with `SCHEMA_INVALID`.
    pub fn load(stored: StoredSchema, limits: &SqlLimits) -> Result<Schema, Failure> {
        Ok(Schema {
            stored: planning::with_plan(stored, limits)?,
            rolling_out: None,
            template: CachedTemplate::default(),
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

    /// Whether this version, or the one that is being rolled out, is `version` or builds on it.
    /// That is not so if `version` is withdrawn.
    pub fn includes_version(&self, version: u64) -> bool {
        let newest = self.rolling_out.as_deref().unwrap_or(self);
        let mut steps = newest.stored.plan.iter().flat_map(|plan| &plan.steps);
        steps.any(|step| step.version == version)
    }

    /// Whether a database has a version that is withdrawn.
    fn is_on_side_branch(&self, entry: &StoredDatabase) -> bool {
        versions::find_withdrawn(&self.stored, entry.schema_version).is_some()
    }

    /// Whether a database's upgrade begins with the undo of its withdrawn version.
    fn has_undo_for(&self, entry: &StoredDatabase) -> bool {
        let withdrawn = versions::find_withdrawn(&self.stored, entry.schema_version);
        withdrawn.is_some_and(|record| matches!(record.way_back, Some(WayBack::Undo(_))))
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
    /// migration that uses the time gives other rows each time. `None` is a database that does not
    /// exist yet.
    pub fn needs_stored_upgrade(&self, entry: Option<&StoredDatabase>, now_ms: u64) -> bool {
        let plan = self.stored.plan.as_ref();
        let creation_varies = plan.is_some_and(|plan| plan.creation_varies);
        let Some(entry) = entry else {
            return creation_varies;
        };

        let lacks_migrations = entry.migration < upgrade::last_migration(&self.stored);
        let may_vary = if entry.page_count == 0 {
            creation_varies
        } else {
            lacks_migrations || self.is_on_side_branch(entry)
        };
        let is_large = size_bytes(entry) >= LARGE_FROM_BYTES;
        (may_vary || is_large) && self.should_try_upgrade(entry, now_ms)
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

    /// Runs the statements that take the session's database to this version.
    fn run_upgrade(
        &self,
        session: &Session<'_>,
        id: &DatabaseId,
        entry: &StoredDatabase,
    ) -> Result<(), Failure> {
        let size_limit = SizeLimit::for_upgrade(session)?;
        Upgrade::new(session, &self.stored)
            .of_database(id)
            .run(entry.schema_version, entry.migration)?;
        size_limit
            .check(session, || Intent::MayAdd)
            .map_err(|cause| failure::of_step(self.version(), "the upgrade", cause))
    }

    /// Notes in an entry that its database has this version.
    pub(crate) fn stamp(&self, entry: &mut StoredDatabase) {
        // The numbers of undone migrations may stand for other ones by now.
        if self.has_undo_for(entry) {
            entry.migration = 0;
        }
        entry.schema_version = self.version();
        entry.migration = entry.migration.max(upgrade::last_migration(&self.stored));
        entry.schema_failure = None;
    }
}
