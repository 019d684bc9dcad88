//! On the catalog's leader: surveys the nodes, advances the layout, and raises the feature level.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::v1::NodeDetails;
use cirrus_proto::{CATALOG_SHARD, Failure, feature_level};
use cirrus_replication::Replication;
use cirrus_routing::{ClusterView, Router};
use tokio::time::Instant;

use super::layout_editor::LayoutEditor;
use crate::catalog_watcher::CatalogWatcher;
use crate::planning::Draft;
use crate::status::survey::Surveyor;

/// The time between two surveys while nothing moves, and the catalog does not change.
const QUIET_INTERVAL: Duration = Duration::from_secs(2);
/// It is longer by this much for each shard, since a survey visits all replicas.
const QUIET_PER_SHARD: Duration = Duration::from_millis(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that plans whenever this node leads the catalog.
pub struct Planner {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    surveyor: Arc<Surveyor>,
    watcher: Arc<CatalogWatcher>,
    editor: Arc<LayoutEditor>,
    /// A new leader begins to count anew, so that a restart of the whole cluster declares no node
    /// dead.
    silent_since: BTreeMap<u64, Instant>,
    /// When the next survey follows if the catalog does not change.
    due: Instant,
    /// How far the catalog was applied at the last survey.
    seen: u64,
}

impl Planner {
    /// Creates the task. It does nothing until it is started.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
        surveyor: &Arc<Surveyor>,
        watcher: &Arc<CatalogWatcher>,
        editor: &Arc<LayoutEditor>,
    ) -> Self {
        Planner {
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            surveyor: surveyor.clone(),
            watcher: watcher.clone(),
            editor: editor.clone(),
            silent_since: BTreeMap::new(),
            due: Instant::now(),
            seen: 0,
        }
    }

    /// Returns how far the catalog is applied, if this node leads it and the cluster has been
    /// created.
    fn leading(&self) -> Option<u64> {
        let shard = self
            .replication
            .shard(CATALOG_SHARD)
            .filter(|shard| shard.leads())?;
        (!matches!(catalog::cluster(&shard.view()), Ok(None))).then(|| shard.applied_next())
    }

    /// Returns whether moves or a split are running.
    async fn plan(&mut self) -> Result<bool, Failure> {
        // Read the layout first, so that all reports are newer than it.
        self.watcher.refresh().await?;
        let before = self.cluster.layout();
        let survey = self.surveyor.survey().await;
        let level = self.replication.feature_level();
        if level < feature_level::MAX {
            let agrees = |details: &NodeDetails| {
                details.feature_level_max >= feature_level::MAX && !details.preserve_downgrade
            };
            if survey
                .merged()
                .nodes
                .iter()
                .all(|node| node.details.as_ref().is_some_and(agrees))
            {
                self.editor
                    .raise_feature_level(Instant::now() + COMMAND_TIMEOUT)
                    .await?;
            }
        }
        if level < feature_level::LAYOUT {
            return Ok(false);
        }
        let mut observed = self.surveyor.observe(&survey);
        let silent_since = &mut self.silent_since;
        silent_since.retain(|id, _| {
            observed
                .nodes
                .get(id)
                .is_some_and(|facts| facts.silent_for.is_some())
        });
        for (node_id, facts) in &mut observed.nodes {
            facts.silent_for = facts.silent_for.map(|_| {
                silent_since
                    .entry(*node_id)
                    .or_insert_with(Instant::now)
                    .elapsed()
            });
        }
        let mut draft = Draft::new((*before).clone(), observed);
        draft.advance();
        if draft.layout != *before {
            self.editor
                .store_layout(&draft, Instant::now() + COMMAND_TIMEOUT, false)
                .await?;
        }
        Ok(draft.running().next().is_some() || draft.layout.running_split().is_some())
    }
}

impl Task for Planner {
    const NAME: &str = "planning";
    const CADENCE: Cadence = Cadence::every_ms(250);

    async fn run(&mut self) -> Result<Next, Failure> {
        let Some(applied) = self.leading() else {
            self.silent_since.clear();
            return Ok(Next::Period);
        };
        if applied != self.seen || Instant::now() >= self.due {
            self.due =
                Instant::now() + QUIET_INTERVAL + QUIET_PER_SHARD * self.router.shard_count();
            self.seen = applied;
            if self.plan().await? {
                self.due = Instant::now();
            }
        }
        Ok(Next::Period)
    }
}
