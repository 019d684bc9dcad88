//! Sends queries and changes to the catalog's leader, and makes the data shards require a change.

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, RequireCatalog, query, query_result, reply};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::Executed;
use tokio::time::Instant;

use super::{MAY_FORWARD, Router};

impl Router {
    /// Sends a query to the catalog's leader, and returns its result.
    pub async fn ask_catalog(
        &self,
        kind: query::Kind,
        deadline: Instant,
    ) -> Result<Option<query_result::Kind>, Failure> {
        self.ask_shard(CATALOG_SHARD, kind, deadline).await
    }

    /// Commits a change in the catalog, whose leader may be another node.
    pub async fn change_catalog(&self, kind: Kind, deadline: Instant) -> Result<Executed, Failure> {
        let command = Command::own(kind);
        cirrus_kv::validate(&command, &self.cluster.limits())?;

        let routed = self
            .command(CATALOG_SHARD, command, deadline, MAY_FORWARD)
            .await?;
        Ok(routed.value)
    }

    /// Like [`Self::change_catalog`], but returns only when all later calls see the change.
    pub async fn change_and_propagate(
        &self,
        kind: Kind,
        deadline: Instant,
    ) -> Result<Option<reply::Kind>, Failure> {
        let executed = self.change_catalog(kind, deadline).await?;
        self.propagate_committed(executed.applied_index, deadline)
            .await?;
        Ok(executed.reply.kind)
    }

    /// Like [`Self::propagate`], after a request's own change. That is committed, so every failure
    /// is OUTCOME_UNKNOWN: none may claim any more that nothing has happened.
    pub async fn propagate_committed(
        &self,
        catalog_index: u64,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.propagate(catalog_index, deadline)
            .await
            .map_err(|failure| {
                failure.unfinished(
                    "the change is stored, but not every shard has confirmed that the change is in \
                     effect; check `cirrus status`",
                )
            })
    }

    /// Makes every data shard require the catalog up to `catalog_index`. If the copy on the shard's
    /// leader is older, later calls wait until it has caught up.
    pub async fn propagate(&self, catalog_index: u64, deadline: Instant) -> Result<(), Failure> {
        let requirement = RequireCatalog {
            catalog_index,
            ..Default::default()
        };
        self.propagate_requirement(requirement, deadline).await
    }

    /// Like [`Self::propagate`], but only for the shard of one key. Other shards may be down.
    pub async fn propagate_to_key(
        &self,
        key: &[u8],
        catalog_index: u64,
        deadline: Instant,
    ) -> Result<(), Failure> {
        loop {
            let map = self.shard_map()?;
            let shard_id = self.shard_of(key)?;
            let requirement = Command::own(Kind::RequireCatalog(RequireCatalog {
                catalog_index,
                slots: Some(SlotRange::of_key(key)),
                ..Default::default()
            }));

            match self
                .command(shard_id, requirement, deadline, MAY_FORWARD)
                .await
            {
                Ok(_) => return Ok(()),
                // A split has given the key to another shard.
                Err(failure) if self.has_newer_map(&map, &failure) => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Like [`Self::propagate`], but sends this command to every data shard, each time with the
    /// shard's slots filled in.
    pub async fn propagate_requirement(
        &self,
        requirement: RequireCatalog,
        deadline: Instant,
    ) -> Result<(), Failure> {
        loop {
            let map = self.shard_map()?;
            let commands = map.shards().map(|(shard_id, slots)| {
                let kind = Kind::RequireCatalog(RequireCatalog {
                    slots: Some(slots),
                    ..requirement.clone()
                });
                self.command(shard_id, Command::own(kind), deadline, MAY_FORWARD)
            });

            match futures::future::try_join_all(commands).await {
                Ok(_) => return Ok(()),
                // A shard that was split off earlier has not inherited the index, so begin again
                // with the map that has it.
                Err(failure) if self.has_newer_map(&map, &failure) => {}
                Err(failure) => return Err(failure),
            }
        }
    }
}
