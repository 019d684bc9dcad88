//! Notices the changes of a result that no feed reports: a library's version or rights, and the schemas of databases.

use cirrus_proto::v1::{CallRequest, SqlDatabase};

use super::Services;

/// What the catalog said about a query when it was last looked at.
#[derive(Default)]
pub(super) struct CatalogWatch {
    /// The index of the catalog at that time.
    read_at: u64,
    digest: Option<u64>,
    /// This node may learn of a change before the shard's leader does. So a change causes a run now, and another at the next look.
    is_unconfirmed: bool,
}

impl CatalogWatch {
    /// Looks at the catalog, if that has changed. Returns whether the query must run again.
    pub(super) fn has_changed(
        &mut self,
        services: &Services,
        call: Option<&CallRequest>,
        databases: &[SqlDatabase],
    ) -> bool {
        let read_at = services.cluster.read_at();
        let mut differs = false;
        if self.digest.is_none() || read_at != self.read_at {
            let digest = services.shards.evaluators().digest_of_definitions(call, databases);
            differs = self.digest.is_some_and(|known| known != digest);
            (self.digest, self.read_at) = (Some(digest), read_at);
        }
        std::mem::replace(&mut self.is_unconfirmed, differs) || differs
    }

    /// Begins anew, for a query that now reads other databases.
    pub(super) fn reset(&mut self, services: &Services, call: Option<&CallRequest>, databases: &[SqlDatabase]) {
        // A change that was still to be noticed cannot be told from the new list's digest.
        self.is_unconfirmed |= self.digest.is_some() && services.cluster.read_at() != self.read_at;
        (self.digest, self.read_at) =
            (Some(services.shards.evaluators().digest_of_definitions(call, databases)), services.cluster.read_at());
    }
}
