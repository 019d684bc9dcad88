//! Notices the changes of a result that no feed reports: a library's version or rights, and the
//! schemas of databases.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use cirrus_proto::v1::SqlDatabase;
use cirrus_sql_evaluator::schema_of;

use super::Services;
use super::runner::Shared;

/// What the catalog said about a query when it was last looked at.
pub(crate) struct CatalogWatch {
    services: Arc<Services>,
    shared: Arc<Shared>,
    /// The index of the catalog at that time.
    read_at: u64,
    /// Changes with the library's version and rights, and with the databases' schemas.
    digest: u64,
    /// This node may learn of a change before the shard's leader does. So a change causes a run
    /// now, and another at the next look.
    is_unconfirmed: bool,
}

impl CatalogWatch {
    pub(crate) fn new(
        services: &Arc<Services>,
        shared: &Arc<Shared>,
        databases: &[SqlDatabase],
    ) -> CatalogWatch {
        let mut watch = CatalogWatch {
            services: services.clone(),
            shared: shared.clone(),
            read_at: 0,
            digest: 0,
            is_unconfirmed: false,
        };
        watch.look(databases);
        watch
    }

    /// Looks at the catalog, if that has changed. Returns whether the query must run again.
    pub(crate) fn has_changed(&mut self, databases: &[SqlDatabase]) -> bool {
        let was_unconfirmed = std::mem::take(&mut self.is_unconfirmed);
        if self.services.cluster.read_at() != self.read_at {
            let digest_before = self.digest;
            self.look(databases);
            self.is_unconfirmed = self.digest != digest_before;
        }
        was_unconfirmed || self.is_unconfirmed
    }

    /// Takes a new digest of the catalog, for a query that now reads other databases.
    pub(crate) fn reset(&mut self, databases: &[SqlDatabase]) {
        let read_before = self.read_at;
        self.look(databases);

        // The digests of different lists of databases cannot be compared. So if the catalog has
        // changed since the last check, assume that the change concerns the query.
        self.is_unconfirmed |= self.read_at != read_before;
    }

    /// Notes what this node's catalog says about the query's call and these databases. A part that
    /// is unreadable counts as missing.
    fn look(&mut self, databases: &[SqlDatabase]) {
        // The index comes first, so that a change in between causes another look.
        self.read_at = self.services.cluster.read_at();

        let evaluators = self.services.shards.evaluators();
        let mut hasher = DefaultHasher::new();
        if let Some(request) = self.shared.definition.call() {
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
        self.digest = hasher.finish();
    }
}
