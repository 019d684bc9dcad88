//! Finds out whether the schema versions that calls have met in databases are only unknown because
//! this node's catalog lags ([`KnownSchemaVersions`](cirrus_catalog::KnownSchemaVersions)).

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::Failure;
use cirrus_routing::{REQUEST_TIMEOUT, RequestPath};
use tokio::time::Instant;

/// The task that accepts such versions once the node has caught up with the catalog's leader.
pub(crate) struct SchemaCatchUp {
    pub(crate) path: RequestPath,
}

impl Task for SchemaCatchUp {
    const NAME: &str = "looking for unknown schema versions";
    const CADENCE: Cadence = Cadence::every_ms(1000);

    async fn run(&mut self) -> Result<Next, Failure> {
        // If this run fails, the next call that meets them notes them again.
        let catalog = self.path.evaluators.catalog();
        let unknown = catalog.known_versions().take_unknown();
        if unknown.is_empty() {
            return Ok(Next::Period);
        }

        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let index = self.path.catch_up_with_catalog(deadline).await?;
        for (dbname, version) in unknown {
            catalog.known_versions().accept(&dbname, version, index + 1);
        }
        Ok(Next::Period)
    }
}
