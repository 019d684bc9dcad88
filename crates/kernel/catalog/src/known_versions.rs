//! Notices that this node's catalog lags behind a database.
//!
//! A release is in force on a node as soon as that has applied it, and shards only require it a
//! moment later. In between, one leader may upgrade a database, and its successor, or another
//! shard's leader, may still have the old libraries. The database's version gives that away.
//!
//! But a recovery or a restore can also leave databases with a version that the catalog will never
//! have. These must stay usable. So an unknown version is accepted once this node has caught up
//! with the catalog's leader after meeting it.

use std::collections::BTreeMap;

use cirrus_proto::Failure;
use parking_lot::Mutex;

use crate::schemas;
use crate::snapshot::CatalogSnapshot;
use crate::view::not_ready;

/// A version of a schema, by its dbname.
pub type VersionsByDbname = BTreeMap<String, u64>;

/// The schema versions that calls on this node may meet in databases.
#[derive(Default)]
pub struct KnownSchemaVersions {
    /// By dbname.
    accepted: Mutex<BTreeMap<String, Accepted>>,
    /// The highest versions that calls have met, and the catalog did not have.
    unknown: Mutex<VersionsByDbname>,
}

/// Up to `version`, no version is a sign of lag in a snapshot that has reached `applied_next`.
#[derive(Default)]
struct Accepted {
    version: u64,
    applied_next: u64,
}

impl KnownSchemaVersions {
    /// Checks that a call with this snapshot may use a database that has a higher version than the
    /// call's schema. That is normal during a rollout, and after a withdrawal.
    ///
    /// # Errors
    /// NOT_READY if the version may come from a later release. It is then noted as unknown.
    pub fn check(
        &self,
        catalog: &CatalogSnapshot,
        dbname: &str,
        version: u64,
    ) -> Result<(), Failure> {
        if let Some(accepted) = self.accepted.lock().get(dbname)
            && version <= accepted.version
            && catalog.applied_next >= accepted.applied_next
        {
            return Ok(());
        }

        if version <= catalog.read(|reads| schemas::last_number(reads, dbname))? {
            self.accept(dbname, version, catalog.applied_next);
            return Ok(());
        }

        let mut unknown = self.unknown.lock();
        let highest = unknown.entry(dbname.to_owned()).or_default();
        *highest = version.max(*highest);
        let problem = format!(
            "this node's catalog lacks version {version} of the schema {dbname}; retry when the \
             node has caught up"
        );
        Err(not_ready(&problem))
    }

    /// Returns the unknown versions that calls have met since this was last called.
    pub fn take_unknown(&self) -> VersionsByDbname {
        std::mem::take(&mut self.unknown.lock())
    }

    /// Accepts a version for the snapshots that have reached `applied_next`. For an unknown one,
    /// that must cover what the catalog's leader had after the version was taken.
    pub fn accept(&self, dbname: &str, version: u64, applied_next: u64) {
        let mut by_dbname = self.accepted.lock();
        let accepted = by_dbname.entry(dbname.to_owned()).or_default();
        accepted.version = version.max(accepted.version);
        accepted.applied_next = applied_next.max(accepted.applied_next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::tests::Replica;

    #[test]
    fn a_version_that_the_catalog_has_lost_is_only_refused_until_the_node_has_caught_up() {
        let mut replica = Replica::default();
        let lagging = replica.snapshot();
        let caught_up = replica.snapshot();
        let known = KnownSchemaVersions::default();
        let admits =
            |catalog: &CatalogSnapshot, version| known.check(catalog, "desk", version).is_ok();
        assert!(!admits(&lagging, 5));

        let unknown = known.take_unknown();
        assert!(!admits(&lagging, 6));
        known.accept("desk", unknown["desk"], caught_up.applied_next);
        assert!(admits(&caught_up, 5));
        assert!(!admits(&caught_up, 6));
        assert!(!admits(&lagging, 5), "a running call has not caught up");
    }
}
