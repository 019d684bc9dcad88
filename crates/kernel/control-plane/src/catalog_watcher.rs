//! Follows the layout, the rights and the feature level in this node's replica of the catalog, and
//! puts them into force.

use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_platform::tasks::{Cadence, Next, Task, Tasks};
use cirrus_proto::feature_level::ClusterLevel;
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::Shard;
use cirrus_routing::{ClusterSnapshot, RequestPath};
use tokio::time::Instant;

use crate::identity::IdentityFile;

/// Keeps the `ClusterView` and the shard map as new as this node's replica of the catalog.
pub struct CatalogWatcher {
    path: RequestPath,
    identity: Arc<IdentityFile>,
}

impl CatalogWatcher {
    /// Creates a watcher that updates `cluster` and `router`.
    pub fn new(path: &RequestPath, identity: &Arc<IdentityFile>) -> Arc<Self> {
        Arc::new(CatalogWatcher {
            path: path.clone(),
            identity: identity.clone(),
        })
    }

    /// Starts the task that reads the catalog whenever it has changed.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.start(Watch {
            watcher: self.clone(),
            woken_for: 0,
        });
    }

    /// Reads the catalog when the node starts. If a damaged block prevents that, the node starts
    /// like one that has no catalog yet, and is not ready until its replica has been rebuilt.
    ///
    /// # Errors
    /// As [`Self::refresh`], except for damage.
    pub async fn refresh_at_start(&self) -> Result<(), Failure> {
        let Err(failure) = self.refresh().await else {
            return Ok(());
        };
        let replica = self.path.replication.shard(CATALOG_SHARD);
        if !replica.is_some_and(|replica| replica.state().is_damaged()) {
            return Err(failure);
        }
        tracing::warn!(
            %failure,
            "this node's replica of the catalog (the cluster's metadata) is damaged; the node is \
             not ready until Cirrus has rebuilt the replica from another node. Check the disk"
        );
        Ok(())
    }

    /// Reads the catalog now, if it has changed.
    ///
    /// # Errors
    /// INTERNAL if the catalog is unreadable, or the data directory cannot be marked with a new
    /// feature level.
    pub async fn refresh(&self) -> Result<(), Failure> {
        let Some(replica) = self.path.replication.shard(CATALOG_SHARD) else {
            return Ok(());
        };
        if applied_index(&replica) <= self.path.cluster.read_at() {
            return Ok(());
        }

        let records = CatalogRecords::read(&replica)?;
        // Take the rights as the replica has them now, without waiting for any entry.
        self.path.evaluators.rights().refresh(0, Duration::ZERO)?;

        let stored_level = ClusterLevel::from_number(records.feature_level);
        if let ClusterLevel::Known(level) = stored_level
            && !self.path.replication.feature_level().has_reached(level)
        {
            // Mark the data directory first, so that no older program opens it after the node has
            // used the new level.
            self.identity.store_feature_level(level).await?;
            self.path.replication.raise_feature_level(level);
            tracing::info!(
                feature_level = level,
                "the cluster has reached a feature level"
            );
        }

        // The map comes first, so that it is never older than the layout.
        self.path.router.notice_splits(&records.snapshot.layout);
        self.path.cluster.advance(records.snapshot);
        Ok(())
    }
}

/// What the catalog held at one index of its log.
struct CatalogRecords {
    snapshot: ClusterSnapshot,
    feature_level: u32,
}

impl CatalogRecords {
    /// Reads the records. Only each single read is consistent, so this begins again if the replica
    /// has applied an entry in the meantime.
    fn read(replica: &Shard) -> Result<CatalogRecords, Failure> {
        loop {
            let read_at = applied_index(replica);
            let view = replica.view();
            let cluster = catalog::cluster(&view)?.unwrap_or_default();
            let snapshot = ClusterSnapshot {
                layout: Arc::new(catalog::layout(&view)?),
                backups: Arc::new(catalog::backups(&view)?),
                read_at,
                nodes: Arc::new(catalog::nodes(&view)?),
                history_id: cluster.history_id,
            };

            if applied_index(replica) == read_at {
                return Ok(CatalogRecords {
                    snapshot,
                    feature_level: cluster.feature_level,
                });
            }
        }
    }
}

/// Returns the index of the last entry that a replica has applied; 0 if there is none.
fn applied_index(replica: &Shard) -> u64 {
    let log_id = replica.state().applied().log_id;
    log_id.map_or(0, |log_id| log_id.index)
}

struct Watch {
    watcher: Arc<CatalogWatcher>,
    /// The last entry whose arrival has woken the task.
    woken_for: u64,
}

impl Task for Watch {
    const NAME: &str = "applying the cluster's configuration";
    const CADENCE: Cadence = Cadence::every_ms(200).backoff_ms(5000);

    async fn run(&mut self) -> Result<Next, Failure> {
        let refreshed = self.watcher.refresh().await;

        // Calls leave their snapshots of the catalog behind, which keep old entries on the disk.
        if let Some(replica) = self.watcher.path.replication.shard(CATALOG_SHARD) {
            replica.reclaim_snapshots();
        }

        // The new shard of a running split can appear without any change in the catalog.
        let layout = self.watcher.path.cluster.layout();
        self.watcher.path.router.notice_splits(&layout);
        refreshed.map(|()| Next::Period)
    }

    /// New entries are noticed at once. The period is for a replica that is started or replaced.
    async fn wait(&mut self, until: Instant) {
        let next_index = self.watcher.path.cluster.read_at() + 1;
        if next_index == self.woken_for {
            // The entry has arrived but was not read, so waiting for it would return at once.
            tokio::time::sleep_until(until).await;
        } else if self
            .watcher
            .path
            .cluster
            .await_catalog(next_index, until)
            .await
        {
            self.woken_for = next_index;
        }
    }
}
