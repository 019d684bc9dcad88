//! Refuses a call on arrival if it would be refused when its turn comes.

use std::time::Duration;

use cirrus_catalog::CatalogHandle;
use cirrus_kv::ShardHead;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::CallRequest;
use cirrus_proto::{Failure, Principal};
use cirrus_replication::Shard;
use tokio::time::Instant;

use super::Governor;

impl Governor {
    /// Refuses an arriving call early if its procedure is suspended or its library's budget is used
    /// up. If a lookup fails here, the call is admitted, since it is checked again when it begins.
    ///
    /// # Errors
    /// PROCEDURE_SUSPENDED, LIBRARY_BUDGET_EXCEEDED.
    pub(crate) fn admit_arriving(
        &self,
        catalog: &CatalogHandle,
        shard: &Shard,
        principal: Principal<'_>,
        request: &CallRequest,
    ) -> Result<(), Failure> {
        if !self.tracks_any() {
            return Ok(());
        }

        let now = Instant::now();
        let Ok(procedure) = ProcedureName::parse(&request.procedure) else {
            return Ok(());
        };
        if !self.may_refuse(procedure.library, now) {
            return Ok(());
        }

        // The shard's `ShardHead` contains a catalog index that covers every acknowledged
        // activation. This node's catalog must have reached that index.
        let Ok(head) = ShardHead::load(&shard.view()) else {
            return Ok(());
        };
        let lookup = catalog.runnable(&procedure, &request.key, head.catalog_index, Duration::ZERO);
        let Ok(found) = lookup else {
            return Ok(());
        };

        let called = found.called(procedure.function, principal, &request.key);
        self.admit(&called, now)
    }
}
