//! On the catalog's leader: surveys the nodes, and advances the layout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_routing::RequestPath;
use tokio::time::Instant;

use super::layout_editor::{Forwarding, LayoutEditor};
use crate::catalog_watcher::CatalogWatcher;
use crate::planning::{Draft, Observed};
use crate::status::survey::Surveyor;

/// The time between two surveys while nothing moves, and the catalog does not change.
const QUIET_INTERVAL: Duration = Duration::from_secs(2);
/// It is longer by this much for each shard, since a survey visits all replicas.
const QUIET_PER_SHARD: Duration = Duration::from_millis(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that plans whenever this node leads the catalog.
pub(crate) struct Planner {
    path: RequestPath,
    surveyor: Arc<Surveyor>,
    watcher: Arc<CatalogWatcher>,
    editor: Arc<LayoutEditor>,
    /// A new leader begins to count anew, so that a restart of the whole cluster declares no node
    /// dead.
    silent_since: BTreeMap<u64, Instant>,
    /// Since when this planner has seen nodes for which there are too few shards.
    spare_since: Option<Instant>,
    /// When the next survey follows if the catalog does not change.
    next_survey_at: Instant,
    /// How far the catalog was applied at the last survey.
    applied_at_survey: u64,
}

impl Planner {
    /// Creates the task. It does nothing until it is started.
    pub(crate) fn new(
        path: &RequestPath,
        surveyor: &Arc<Surveyor>,
        watcher: &Arc<CatalogWatcher>,
        editor: &Arc<LayoutEditor>,
    ) -> Self {
        Planner {
            path: path.clone(),
            surveyor: surveyor.clone(),
            watcher: watcher.clone(),
            editor: editor.clone(),
            silent_since: BTreeMap::new(),
            spare_since: None,
            next_survey_at: Instant::now(),
            applied_at_survey: 0,
        }
    }

    /// Returns how far the catalog is applied, if this node leads it and the cluster has been
    /// created.
    fn applied_as_leader(&self) -> Option<u64> {
        let shard = self.path.replication.shard(CATALOG_SHARD)?;
        if !shard.leads() {
            return None;
        }

        // If the catalog is unreadable, go on, so that planning reports the failure.
        let is_not_created = matches!(catalog::cluster(&shard.view()), Ok(None));
        if is_not_created {
            return None;
        }
        Some(shard.applied_next())
    }

    /// Surveys the nodes, and then advances the layout as far as possible. Returns whether moves or
    /// a split are running.
    async fn plan(&mut self) -> Result<bool, Failure> {
        // Read the layout first, so that all reports are newer than it.
        self.watcher.refresh().await?;
        let before = self.path.cluster.layout();
        let survey = self.surveyor.survey().await;

        let mut observed = survey.observed();
        self.measure_silence(&mut observed);
        let mut draft = Draft::new((*before).clone(), observed);
        self.measure_spare_time(&mut draft);
        let now_ms = self.path.cluster.now_ms();
        for (node_id, node) in self.path.cluster.members() {
            draft.note_presence(node_id, node.starts, now_ms);
        }
        draft.advance();
        if draft.layout != *before {
            let deadline = Instant::now() + COMMAND_TIMEOUT;
            self.editor
                .store_layout(&draft, deadline, Forwarding::Forbidden)
                .await?;
        }
        Ok(draft.running().next().is_some() || draft.layout.running_split().is_some())
    }

    /// Sets `silent_for` of each silent node to the time since this planner first found it silent.
    /// A single survey only shows whether a node is silent, not for how long.
    fn measure_silence(&mut self, observed: &mut Observed) {
        let previous = std::mem::take(&mut self.silent_since);
        for (node_id, facts) in &mut observed.nodes {
            if facts.silent_for.is_none() {
                continue;
            }
            let since = previous.get(node_id).copied().unwrap_or_else(Instant::now);
            self.silent_since.insert(*node_id, since);
            facts.silent_for = Some(since.elapsed());
        }
    }

    /// Sets `spare_for` to the time since which this planner has found spare nodes in each survey.
    fn measure_spare_time(&mut self, draft: &mut Draft) {
        if draft.spare_nodes() == 0 {
            self.spare_since = None;
            return;
        }
        let since = self.spare_since.get_or_insert_with(Instant::now);
        draft.observed.spare_for = since.elapsed();
    }
}

impl Task for Planner {
    const NAME: &str = "planning the placement of replicas";
    const CADENCE: Cadence = Cadence::every_ms(250);

    async fn run(&mut self) -> Result<Next, Failure> {
        let Some(applied) = self.applied_as_leader() else {
            self.silent_since.clear();
            self.spare_since = None;
            return Ok(Next::Period);
        };
        let has_catalog_changed = applied != self.applied_at_survey;
        if !has_catalog_changed && Instant::now() < self.next_survey_at {
            return Ok(Next::Period);
        }

        let quiet_interval = QUIET_INTERVAL + QUIET_PER_SHARD * self.path.router.shard_count();
        self.next_survey_at = Instant::now() + quiet_interval;
        self.applied_at_survey = applied;

        let is_moving = self.plan().await?;
        if is_moving {
            self.next_survey_at = Instant::now();
        }
        Ok(Next::Period)
    }
}
