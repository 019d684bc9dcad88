//! Sends queries and changes to the catalog's leader, and makes the data shards require a change.

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Query, RequireCatalog, query, query_result, reply};
use cirrus_proto::v1::ReadConsistency;
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_replication::Executed;
use tokio::time::Instant;

use super::Router;

impl Router {
    /// Sends a query to the catalog's leader, and returns its result.
    pub async fn ask_catalog(
        &self,
        kind: query::Kind,
        deadline: Instant,
    ) -> Result<Option<query_result::Kind>, Failure> {
        let query = Query::own(kind, ReadConsistency::Linearizable);
        Ok(self
            .query(CATALOG_SHARD, &query, deadline, true)
            .await?
            .value
            .kind)
    }

    /// Commits a change in the catalog, whose leader may be another node.
    pub async fn change_catalog(&self, kind: Kind, deadline: Instant) -> Result<Executed, Failure> {
        let command = Command::own(kind);
        cirrus_kv::validate(&command, &self.cluster.limits())?;
        Ok(self
            .command(CATALOG_SHARD, command, deadline, true)
            .await?
            .value)
    }

    /// Like [`Self::change_catalog`], but returns only when all later calls see the change.
    pub async fn change_and_fence(
        &self,
        kind: Kind,
        deadline: Instant,
    ) -> Result<Option<reply::Kind>, Failure> {
        let executed = self.change_catalog(kind, deadline).await?;
        self.fence(executed.applied_index, deadline)
            .await
            .map_err(|failure| {
                let text = format!(
                    "the catalog has the change, but not every shard requires it yet: {failure}"
                );
                Failure {
                    reason: Reason::OutcomeUnknown,
                    message: text,
                    ..failure
                }
            })?;
        Ok(executed.reply.kind)
    }

    /// Makes every data shard require the catalog up to `catalog_index`. If the copy on the shard's
    /// leader is older, later calls wait until it has caught up.
    pub async fn fence(&self, catalog_index: u64, deadline: Instant) -> Result<(), Failure> {
        self.fence_shards(
            RequireCatalog {
                catalog_index,
                ..Default::default()
            },
            deadline,
        )
        .await
    }

    /// Like [`Self::fence`], for any fence.
    pub async fn fence_shards(
        &self,
        fence: RequireCatalog,
        deadline: Instant,
    ) -> Result<(), Failure> {
        loop {
            let map = self.shard_map()?;
            let required = map.shards().map(|(shard_id, slots)| {
                let kind = Kind::RequireCatalog(RequireCatalog {
                    slots: Some(slots),
                    ..fence.clone()
                });
                self.command(shard_id, Command::own(kind), deadline, true)
            });
            match futures::future::try_join_all(required).await {
                // A shard that was split off earlier has not inherited the index.
                Err(failure) if self.has_newer_map(&map, &failure) => {}
                result => return result.map(drop),
            }
        }
    }
}
