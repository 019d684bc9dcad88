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

use crate::reads::Reads;
use crate::schemas;

/// A version of a schema, by its dbname.
pub type VersionsByDbname = BTreeMap<String, u64>;

/// The schema versions that calls on this node may meet in databases.
#[derive(Default)]
pub struct KnownSchemaVersions {
    /// Up to these, no version is a sign of a lagging catalog.
    accepted: Mutex<VersionsByDbname>,
    /// The highest versions that calls have met, and the catalog did not have.
    unknown: Mutex<VersionsByDbname>,
}

impl KnownSchemaVersions {
    /// Whether a call may use a database with this version. If not, notes it as unknown.
    pub(crate) fn admit(
        &self,
        reads: &dyn Reads,
        dbname: &str,
        version: u64,
    ) -> Result<bool, Failure> {
        if self.accepted.lock().get(dbname) >= Some(&version) {
            return Ok(true);
        }

        let is_in_catalog = version <= schemas::last_number(reads, dbname)?;
        let list = if is_in_catalog {
            &self.accepted
        } else {
            &self.unknown
        };
        raise(&mut list.lock(), dbname, version);
        Ok(is_in_catalog)
    }

    /// Returns the unknown versions that calls have met since this was last called.
    pub fn take_unknown(&self) -> VersionsByDbname {
        std::mem::take(&mut self.unknown.lock())
    }

    /// Accepts unknown versions. The node must have caught up with the catalog since it took them.
    pub fn accept(&self, versions: &VersionsByDbname) {
        let mut accepted = self.accepted.lock();
        for (dbname, version) in versions {
            raise(&mut accepted, dbname, *version);
        }
    }
}

fn raise(versions: &mut VersionsByDbname, dbname: &str, version: u64) {
    let highest = versions.entry(dbname.to_owned()).or_default();
    *highest = version.max(*highest);
}

#[cfg(test)]
mod tests {
    use cirrus_kv::MemoryShard;

    use super::*;
    use crate::reads::Committed;

    #[test]
    fn a_version_that_the_catalog_has_lost_is_only_refused_until_the_node_has_caught_up() {
        let shard = MemoryShard::default();
        let known = KnownSchemaVersions::default();
        let admit = |version| known.admit(&Committed(&shard.view), "desk", version);
        assert_eq!(admit(5), Ok(false));

        let unknown = known.take_unknown();
        assert_eq!(admit(6), Ok(false));
        known.accept(&unknown);
        assert_eq!(admit(5), Ok(true));
        assert_eq!(admit(6), Ok(false));
    }
}
