//! Changes the layout, and raises the feature level.
//!
//! Any node may compute a change. The catalog accepts it only if the layout is still the one on
//! which it was based. Two operators therefore cannot each remove a node that the other one counts
//! on.

use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{ChangeLayout, Command, StoredLayout};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, feature_level};
use cirrus_replication::Replication;
use cirrus_routing::{ClusterView, Router};
use tokio::time::Instant;

use super::nodes::{EXPECTED_NODES_MAX, check_address};
use super::settings::VERSIONS_KEPT;
use crate::catalog_watcher::CatalogWatcher;
use crate::planning::{Draft, SPLIT_REASON_BYTES_MAX, check_zone};
use crate::status::survey::Surveyor;

const BRANCH_BYTES_MAX: usize = 16 * 1024;
const RETRY: RetryPolicy =
    RetryPolicy::fixed(Duration::from_millis(100)).with_margin(Duration::from_secs(1));

/// The only way in which this node changes the layout.
pub struct LayoutEditor {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    surveyor: Arc<Surveyor>,
    watcher: Arc<CatalogWatcher>,
    /// Locked while a plan is computed for a request, so that such requests use at most one
    /// processor.
    forecasting: Arc<tokio::sync::Mutex<()>>,
}

impl LayoutEditor {
    /// Creates an editor that sends its changes to the catalog's leader.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
        surveyor: &Arc<Surveyor>,
        watcher: &Arc<CatalogWatcher>,
    ) -> Arc<Self> {
        Arc::new(LayoutEditor {
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            surveyor: surveyor.clone(),
            watcher: watcher.clone(),
            forecasting: Arc::default(),
        })
    }

    pub(crate) async fn raise_feature_level(&self, deadline: Instant) -> Result<(), Failure> {
        let events = vec![format!(
            "the feature level has risen to {}",
            feature_level::MAX
        )];
        let layout = Some((*self.cluster.layout()).clone());
        self.submit_change(
            ChangeLayout {
                layout,
                events,
                feature_level: feature_level::MAX,
            },
            deadline,
            true,
        )
        .await
    }

    pub(crate) async fn store_layout(
        &self,
        draft: &Draft,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<(), Failure> {
        let change = ChangeLayout {
            layout: Some(draft.layout.clone()),
            events: draft.events.clone(),
            feature_level: 0,
        };
        self.submit_change(change, deadline, may_forward).await
    }

    async fn submit_change(
        &self,
        change: ChangeLayout,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<(), Failure> {
        let events = change.events.clone();
        self.router
            .command(
                CATALOG_SHARD,
                Command::own(Kind::ChangeLayout(change)),
                deadline,
                may_forward,
            )
            .await?;
        events.iter().for_each(|event| tracing::info!("{event}"));
        Ok(())
    }

    /// Checks a change that another node has sent. Only the planner on the catalog's leader may
    /// move replicas and complete removals, since it acts on what the shards' leaders have reported
    /// to it.
    pub(crate) fn check_forwarded_change(&self, change: &ChangeLayout) -> Result<(), Failure> {
        let shard = self
            .replication
            .shard(CATALOG_SHARD)
            .filter(|shard| shard.leads());
        let before = catalog::layout(
            &shard
                .ok_or_else(|| self.router.elsewhere(CATALOG_SHARD))?
                .view(),
        )?;
        let after = change
            .layout
            .as_ref()
            .ok_or_else(|| Failure::invalid_field("layout", "is missing"))?;
        check_sizes(after).map_err(|problem| Failure::invalid_field("layout", problem))?;
        if after.version != before.version {
            return Err(Failure::new(
                Reason::NotReady,
                "another change to the cluster came first",
            ));
        }
        if after.shards != before.shards
            || after.removed_node_ids != before.removed_node_ids
            || (&after.splits, after.running_split()) != (&before.splits, before.running_split())
        {
            return Err(Failure::invalid_field(
                "layout",
                "only the catalog's leader moves replicas, runs splits and removes nodes",
            ));
        }
        Ok(())
    }

    /// Lets `change` edit the current layout, and stores the result unless this is a dry run.
    /// Begins again if another change came first.
    pub(crate) async fn change_layout<T: Send + 'static>(
        &self,
        dry_run: bool,
        deadline: Instant,
        change: impl Fn(&mut Draft) -> Result<T, Failure> + Clone + Send + 'static,
    ) -> Result<T, Failure> {
        let mut retries = RETRY.start_until(deadline);
        loop {
            let survey = self.surveyor.catch_up(deadline).await?;
            self.cluster.check_feature_level(feature_level::LAYOUT)?;
            let before = self.cluster.layout();
            let mut draft = Draft::new((*before).clone(), self.surveyor.observe(&survey));
            let change = change.clone();
            // A forecast for many shards takes too long for the runtime's thread, so it gets
            // another one.
            let permit = self.forecasting.clone().lock_owned().await;
            let changing = threads::spawn_blocking(move || {
                let _permit = permit;
                change(&mut draft).map(|answer| (answer, draft))
            });
            let result = match changing.await.map_err(Failure::internal)? {
                // Store even a layout that has not changed. Only the catalog's leader can confirm
                // that it is the current one.
                Ok((answer, mut draft)) if !dry_run => {
                    // In a new cluster, leave it to the planner to enter the shards.
                    draft.layout.shards.clone_from(&before.shards);
                    self.store_layout(&draft, deadline, true)
                        .await
                        .map(|()| answer)
                }
                other => other.map(|(answer, _)| answer),
            };
            match result {
                Err(failure) if survey.may_pass(&failure) && retries.can_retry() => {
                    retries.pause().await
                }
                result => return result,
            }
        }
    }

    /// On the catalog's leader: makes a change that no other node may make.
    pub(crate) async fn redraft(
        &self,
        deadline: Instant,
        change: impl FnOnce(&mut Draft),
    ) -> Result<(), Failure> {
        let catalog = self
            .replication
            .shard(CATALOG_SHARD)
            .ok_or_else(|| self.router.elsewhere(CATALOG_SHARD))?;
        catalog.read_barrier(deadline).await?;
        self.watcher.refresh().await?;
        let before = self.cluster.layout();
        let mut draft = Draft::new(
            (*before).clone(),
            self.surveyor.observe(&self.surveyor.survey().await),
        );
        change(&mut draft);
        if draft.layout == *before {
            Ok(())
        } else {
            self.store_layout(&draft, deadline, false).await
        }
    }
}

/// Applies the limits of operators' requests. A layout that somebody has filled to its maximum size
/// could never be changed again.
fn check_sizes(layout: &StoredLayout) -> Result<(), String> {
    let reason_bytes = layout
        .planned_splits
        .iter()
        .map(|split| split.reason.len())
        .max()
        .unwrap_or(0);
    for (what, actual, limit) in [
        (
            "expected nodes",
            layout.expected_nodes.len(),
            EXPECTED_NODES_MAX,
        ),
        (
            "versions of the settings",
            layout.settings.len(),
            VERSIONS_KEPT,
        ),
        (
            "bytes about restores",
            layout
                .branch
                .as_ref()
                .map_or(0, prost::Message::encoded_len),
            BRANCH_BYTES_MAX,
        ),
        (
            "bytes in the reason for a split",
            reason_bytes,
            SPLIT_REASON_BYTES_MAX,
        ),
    ] {
        if actual > limit {
            return Err(format!("has {actual} {what}, the limit is {limit}"));
        }
    }
    layout
        .expected_nodes
        .values()
        .try_for_each(|address| check_address(address))
        .map_err(|problem| format!("an address {problem}"))?;
    layout
        .nodes
        .values()
        .try_for_each(|node| check_zone(&node.zone))
        .map_err(|problem| format!("a zone {problem}"))
}
