//! Follows the layout, the rights and the feature level in this node's replica of the catalog, and
//! puts them into force.

use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_evaluator::Evaluators;
use cirrus_platform::tasks::{Cadence, Next, Task, Tasks};
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::Replication;
use cirrus_routing::{CatalogSnapshot, ClusterView, Router};
use tokio::time::Instant;

use crate::identity::IdentityFile;
use crate::planning::SpreadSchedule;

/// Keeps the [`ClusterView`] and the shard map as new as this node's replica of the catalog.
pub struct CatalogWatcher {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    evaluators: Arc<Evaluators>,
    identity: Arc<IdentityFile>,
}

impl CatalogWatcher {
    /// Creates a watcher that updates `cluster` and `router`.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
        evaluators: &Arc<Evaluators>,
        identity: &Arc<IdentityFile>,
    ) -> Arc<Self> {
        Arc::new(CatalogWatcher {
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            evaluators: evaluators.clone(),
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

    /// Reads the catalog now, if it has changed.
    ///
    /// # Errors
    /// INTERNAL if the catalog is unreadable, or the data directory cannot be marked with a new
    /// feature level.
    pub async fn refresh(&self) -> Result<(), Failure> {
        let Some(catalog) = self.replication.shard(CATALOG_SHARD) else {
            return Ok(());
        };
        let applied = || {
            catalog
                .state()
                .applied()
                .log_id
                .map_or(0, |applied| applied.index)
        };
        if applied() <= self.cluster.read_at() {
            return Ok(());
        }
        let (read_at, layout, backups, member_ids, cluster) = loop {
            let before = applied();
            let layout = catalog::layout(&catalog.view())?;
            let backups = Arc::new(catalog::backups(&catalog.view())?);
            let member_ids = catalog::nodes(&catalog.view())?.into_keys().collect();
            let cluster = catalog::cluster(&catalog.view())?.unwrap_or_default();
            if applied() == before {
                break (before, layout, backups, member_ids, cluster);
            }
        };
        self.evaluators.rights().refresh(0, Duration::ZERO)?;
        let level = cluster.feature_level;
        let history_id = cluster.history_id;
        if level > self.replication.feature_level() {
            // Mark the data directory first, so that no older program opens it after the node has
            // used the new level.
            self.identity.store_feature_level(level).await?;
            self.replication.raise_feature_level(level);
            tracing::info!(
                feature_level = level,
                "the cluster has reached a feature level"
            );
        }
        let schedules = match level < cirrus_proto::feature_level::TRANSACTIONS {
            true => catalog::schedules(&catalog.view())?
                .into_iter()
                .filter_map(SpreadSchedule::of)
                .collect(),
            false => Arc::default(),
        };
        // The map comes first, so that it is never older than the layout.
        self.router.notice_splits(&layout);
        self.cluster.advance(CatalogSnapshot {
            layout: Arc::new(layout),
            backups,
            read_at,
            member_ids,
            history_id,
            schedules,
        });
        Ok(())
    }
}

struct Watch {
    watcher: Arc<CatalogWatcher>,
    /// The last entry whose arrival has woken the task.
    woken_for: u64,
}

impl Task for Watch {
    const NAME: &str = "putting the cluster's layout into force";
    const CADENCE: Cadence = Cadence::every_ms(200).backoff_ms(5000);

    async fn run(&mut self) -> Result<Next, Failure> {
        let refreshed = self.watcher.refresh().await;
        self.watcher
            .router
            .notice_splits(&self.watcher.cluster.layout());
        refreshed.map(|()| Next::Period)
    }

    /// New entries are noticed at once. The period is for a replica that is started or replaced.
    async fn wait(&mut self, until: Instant) {
        let next = self.watcher.cluster.read_at() + 1;
        if next == self.woken_for {
            tokio::time::sleep_until(until).await;
        } else if self.watcher.cluster.await_catalog(next, until).await {
            self.woken_for = next;
        }
    }
}
