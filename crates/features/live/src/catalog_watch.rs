//! Notices the changes of a result that no feed reports: a library's version or rights, and the
//! schemas of databases.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use cirrus_proto::v1::{CallRequest, SqlDatabase};
use cirrus_sql_evaluator::schema_of;

use super::Services;

/// What the catalog said about a query when it was last looked at.
pub(crate) struct CatalogWatch {
    /// The index of the catalog at that time.
    read_at: u64,
    digest: u64,
    /// This node may learn of a change before the shard's leader does. So a change causes a run
    /// now, and another at the next look.
    is_unconfirmed: bool,
}

impl CatalogWatch {
    pub(crate) fn new(
        services: &Services,
        call: Option<&CallRequest>,
        databases: &[SqlDatabase],
    ) -> CatalogWatch {
        // The index comes first, so that a change in between causes another look.
        let read_at = services.cluster.read_at();
        let digest = digest_of_definitions(services, call, databases);
        CatalogWatch {
            read_at,
            digest,
            is_unconfirmed: false,
        }
    }

    /// Looks at the catalog, if that has changed. Returns whether the query must run again.
    pub(crate) fn has_changed(
        &mut self,
        services: &Services,
        call: Option<&CallRequest>,
        databases: &[SqlDatabase],
    ) -> bool {
        let was_unconfirmed = std::mem::take(&mut self.is_unconfirmed);
        if services.cluster.read_at() != self.read_at {
            let current = CatalogWatch::new(services, call, databases);
            *self = CatalogWatch {
                is_unconfirmed: current.digest != self.digest,
                ..current
            };
        }
        was_unconfirmed || self.is_unconfirmed
    }

    /// Takes a new digest of the catalog, for a query that now reads other databases.
    pub(crate) fn reset(
        &mut self,
        services: &Services,
        call: Option<&CallRequest>,
        databases: &[SqlDatabase],
    ) {
        let current = CatalogWatch::new(services, call, databases);
        // The digests of different lists of databases cannot be compared. So if the catalog has
        // changed since the last check, assume that the change concerns the query.
        *self = CatalogWatch {
            is_unconfirmed: self.is_unconfirmed || current.read_at != self.read_at,
            ..current
        };
    }
}

/// Returns a number that changes with what this node's catalog says about a call and these
/// databases: the library's version and rights, and the schemas. A part that is unreadable counts
/// as missing.
fn digest_of_definitions(
    services: &Services,
    call: Option<&CallRequest>,
    databases: &[SqlDatabase],
) -> u64 {
    let evaluators = services.shards.evaluators();
    let mut hasher = DefaultHasher::new();
    if let Some(request) = call {
        evaluators.hash_library(request, &mut hasher);
    }

    // The digest depends neither on the databases' order, nor on how many share a dbname.
    let dbnames: BTreeSet<_> = databases.iter().map(|database| &database.dbname).collect();
    for dbname in dbnames {
        let catalog = evaluators.catalog().current();
        let version = match catalog.and_then(|catalog| schema_of(&catalog, dbname)) {
            Ok(Some(schema)) => Some(schema.version()),
            Ok(None) | Err(_) => None,
        };
        version.hash(&mut hasher);
    }
    hasher.finish()
}
