//! Follows the layout, the rights and the feature level in this node's replica of the catalog, and puts them into force.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cirrus_evaluator::catalog::{self, CATALOG_SHARD};
use cirrus_machine::threads;
use cirrus_proto::internal::v1::{NodeIdentity, StoredBackups, StoredLayout};
use cirrus_proto::settings::TRANSFER_MIB_PER_SECOND;
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

use super::identity;
use crate::node::ClusterNode;
use crate::planning::SpreadSchedule;

/// How often to check whether the catalog's replica was started or replaced. New entries are noticed at once.
const TICK: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The newest layout that this node has read.
#[derive(Clone, Default)]
pub(crate) struct KnownLayout {
    pub(crate) layout: Arc<StoredLayout>,
    backups: Arc<StoredBackups>,
    /// The last entry that the catalog had applied then.
    pub(crate) read_at: u64,
    /// The ids of the nodes that the catalog listed then.
    pub(crate) member_ids: BTreeSet<u64>,
    /// The id that the cluster's history had then.
    history_id: u64,
    /// The schedules that splits must take into account.
    pub(crate) schedules: Arc<[SpreadSchedule]>,
}

impl ClusterNode {
    /// Returns the newest layout that this node knows. It is empty at the first feature level.
    pub fn layout(&self) -> Arc<StoredLayout> {
        self.layout.read().layout.clone()
    }

    /// Returns the newest record of backups that this node knows.
    pub(crate) fn backups(&self) -> Arc<StoredBackups> {
        self.layout.read().backups.clone()
    }

    /// Whether the node has put a catalog into force that lists it: its feature level, its rights and its layout.
    pub(crate) fn has_read_catalog(&self) -> bool {
        self.layout.read().member_ids.contains(&self.config.node_id)
    }

    /// Returns the id of the cluster's history, and the number of its recoveries. Log indexes only have a meaning together with these.
    pub(crate) fn history_id_and_recoveries(&self) -> Result<(u64, u64), Failure> {
        if !self.has_read_catalog() {
            return Err(Failure::new(Reason::NotReady, "this node does not have the catalog yet"));
        }
        let known = self.layout.read();
        Ok((known.history_id, known.layout.recoveries()))
    }
}

/// Reads the layout whenever the catalog has changed, until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    loop {
        let (next, until) = (node.layout.read().read_at + 1, Instant::now() + TICK);
        let has_changed = match node.replication.shard(CATALOG_SHARD) {
            Some(catalog) => catalog.wait_applied(next, until).await.is_ok(),
            None => false,
        };
        if has_changed && let Err(failure) = learn(&node).await {
            tracing::error!(%failure, "cannot put the cluster's layout into force");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        node.notice_splits(&node.layout());
        if node.layout.read().read_at < next {
            tokio::time::sleep_until(until).await;
        }
    }
}

/// Reads the layout now.
pub(crate) async fn learn(node: &ClusterNode) -> Result<(), Failure> {
    let Some(catalog) = node.replication.shard(CATALOG_SHARD) else { return Ok(()) };
    let applied = || catalog.state().applied().log_id.map_or(0, |applied| applied.index);
    if applied() <= node.layout.read().read_at {
        return Ok(());
    }
    let (read_at, layout, backups, member_ids, cluster) = loop {
        let (before, layout) = (applied(), catalog::layout(&catalog.view())?);
        let backups = Arc::new(catalog::backups(&catalog.view())?);
        let member_ids = catalog::nodes(&catalog.view())?.into_keys().collect();
        let cluster = catalog::cluster(&catalog.view())?.unwrap_or_default();
        if applied() == before {
            break (before, layout, backups, member_ids, cluster);
        }
    };
    node.evaluators.rights().refresh(0, Duration::ZERO)?;
    let (level, history_id) = (cluster.feature_level, cluster.history_id);
    if level > node.replication.feature_level() {
        raise_feature_level(node, level).await?;
    }
    let schedules = catalog::schedules(&catalog.view())?.into_iter().filter_map(SpreadSchedule::of).collect();
    // The map comes first, so that it is never older than the layout.
    node.notice_splits(&layout);
    let mut known = node.layout.write();
    // A replica of the catalog that is filled again passes through earlier layouts.
    if read_at > known.read_at {
        node.restore_token.store(layout.restore_token(), Ordering::Relaxed);
        node.limits.set(layout.limits(node.config.limits));
        node.replication.set_transfer_rate(layout.setting(&TRANSFER_MIB_PER_SECOND) << 20);
        layout.removed_node_ids.iter().for_each(|node_id| node.replication.exclude_node(*node_id));
        *known = KnownLayout { layout: Arc::new(layout), backups, read_at, member_ids, history_id, schedules };
    }
    Ok(())
}

/// Marks the data directory first, so that no older program opens it after the node has used the new level.
async fn raise_feature_level(node: &ClusterNode, feature_level: u32) -> Result<(), Failure> {
    let _one_at_a_time = node.joining.lock().await;
    let (disk, data_dir) = (node.config.machine.disk.clone(), node.config.data_dir.clone());
    let store = move || {
        let stored =
            identity::load(&*disk, &data_dir)?.ok_or_else(|| Failure::internal("the file IDENTITY is missing"))?;
        identity::store(&*disk, &data_dir, &NodeIdentity { feature_level, ..stored })
    };
    threads::spawn_blocking(store).await.map_err(Failure::internal)??;
    node.replication.raise_feature_level(feature_level);
    tracing::info!(feature_level, "the cluster has reached a feature level");
    Ok(())
}
