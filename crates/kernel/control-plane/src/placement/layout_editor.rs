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
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_routing::RequestPath;
use tokio::time::Instant;

use super::nodes::{EXPECTED_NODES_MAX, check_address};
use super::settings::VERSIONS_KEPT;
use crate::catalog_watcher::CatalogWatcher;
use crate::planning::{Draft, SPLIT_REASON_BYTES_MAX, check_zone};
use crate::status::survey::Surveyor;

/// A restore stores about 40 bytes for each old shard.
const BRANCH_BYTES_MAX: usize = 96 * 1024;
const RETRY: RetryPolicy =
    RetryPolicy::fixed(Duration::from_millis(100)).with_margin(Duration::from_secs(1));

/// What happens to an edited layout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EditMode {
    /// The catalog stores it.
    Store,
    /// It is dropped.
    DryRun,
}

impl EditMode {
    /// Returns the mode for a request's field `dry_run`.
    pub(crate) fn of_request(dry_run: bool) -> EditMode {
        if dry_run {
            EditMode::DryRun
        } else {
            EditMode::Store
        }
    }
}

/// Whether a change may go to another node that leads the catalog.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forwarding {
    Allowed,
    /// The change is one that only the catalog's leader may make.
    Forbidden,
}

/// The only way in which this node changes the layout.
pub struct LayoutEditor {
    path: RequestPath,
    surveyor: Arc<Surveyor>,
    watcher: Arc<CatalogWatcher>,
    /// Locked while a plan is computed for a request, so that such requests use at most one
    /// processor.
    forecasting: Arc<tokio::sync::Mutex<()>>,
}

impl LayoutEditor {
    /// Creates an editor that sends its changes to the catalog's leader.
    pub fn new(
        path: &RequestPath,
        surveyor: &Arc<Surveyor>,
        watcher: &Arc<CatalogWatcher>,
    ) -> Arc<Self> {
        Arc::new(LayoutEditor {
            path: path.clone(),
            surveyor: surveyor.clone(),
            watcher: watcher.clone(),
            forecasting: Arc::default(),
        })
    }

    pub(crate) async fn raise_feature_level(
        &self,
        feature_level: u32,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let events = vec![format!("the feature level has risen to {feature_level}")];
        let change = ChangeLayout {
            layout: Some((*self.path.cluster.layout()).clone()),
            events,
            feature_level,
        };
        self.submit_change(change, deadline, Forwarding::Allowed)
            .await
    }

    pub(crate) async fn store_layout(
        &self,
        draft: &Draft,
        deadline: Instant,
        forwarding: Forwarding,
    ) -> Result<(), Failure> {
        let change = ChangeLayout {
            layout: Some(draft.layout.clone()),
            events: draft.events.clone(),
            // This leaves the level as it is.
            feature_level: 0,
        };
        self.submit_change(change, deadline, forwarding).await
    }

    /// Commits a change in the catalog, and logs its events.
    async fn submit_change(
        &self,
        change: ChangeLayout,
        deadline: Instant,
        forwarding: Forwarding,
    ) -> Result<(), Failure> {
        let events = change.events.clone();
        let command = Command::own(Kind::ChangeLayout(Box::new(change)));
        let may_forward = forwarding == Forwarding::Allowed;
        self.path
            .router
            .command(CATALOG_SHARD, command, deadline, may_forward)
            .await?;

        for event in events {
            tracing::info!("{event}");
        }
        Ok(())
    }

    /// Checks a change that another node has sent. Only the planner on the catalog's leader may
    /// move replicas and complete removals, since it acts on what the shards' leaders have reported
    /// to it.
    pub(crate) fn check_forwarded_change(&self, change: &ChangeLayout) -> Result<(), Failure> {
        let replica = self.path.replication.shard(CATALOG_SHARD);
        let Some(replica) = replica.filter(|replica| replica.leads()) else {
            return Err(self.path.router.elsewhere(CATALOG_SHARD));
        };
        let before = catalog::layout(&replica.view())?;

        let after = change
            .layout
            .as_ref()
            .ok_or_else(|| Failure::invalid_internal_field("layout", "is missing"))?;
        check_sizes(after).map_err(|problem| Failure::invalid_field("layout", problem))?;
        if after.version != before.version {
            return Err(Failure::new(
                Reason::NotReady,
                "the cluster configuration changed concurrently; retry the command",
            ));
        }

        let moves_replicas = after.shards != before.shards;
        let removes_nodes = after.removed_node_ids != before.removed_node_ids;
        let runs_splits =
            after.splits != before.splits || after.running_split() != before.running_split();
        if moves_replicas || removes_nodes || runs_splits {
            return Err(Failure::invalid_field(
                "layout",
                "nothing was changed, because of a bug in Cirrus; please report that an \
                 operator's change tried to move replicas, run a split or remove a node directly",
            ));
        }
        Ok(())
    }

    /// Lets `change` edit the current layout, and stores the result unless this is a dry run.
    /// Begins again if another change came first.
    pub(crate) async fn change_layout<T: Send + 'static>(
        &self,
        mode: EditMode,
        deadline: Instant,
        change: impl Fn(&mut Draft) -> Result<T, Failure> + Clone + Send + 'static,
    ) -> Result<T, Failure> {
        let mut retries = RETRY.start_until(deadline);
        loop {
            let survey = self.surveyor.survey_and_catch_up(deadline).await?;
            let before = self.path.cluster.layout();
            let mut draft = Draft::new((*before).clone(), survey.observed());
            let change = change.clone();

            // A forecast for many shards takes too long for the runtime's thread, so it gets
            // another one.
            let permit = self.forecasting.clone().lock_owned().await;
            let changing = threads::spawn_blocking(move || {
                let _permit = permit;
                change(&mut draft).map(|answer| (answer, draft))
            });
            let changed = changing.await?;

            let result = match changed {
                Err(failure) => Err(failure),
                Ok((answer, _)) if mode == EditMode::DryRun => Ok(answer),
                // Store even a layout that has not changed. Only the catalog's leader can confirm
                // that it is the current one.
                Ok((answer, mut draft)) => {
                    // In a new cluster, leave it to the planner to enter the shards.
                    draft.layout.shards.clone_from(&before.shards);
                    let storing = self.store_layout(&draft, deadline, Forwarding::Allowed);
                    storing.await.map(|()| answer)
                }
            };
            match result {
                Err(failure) if survey.may_pass(&failure) && retries.can_retry() => {
                    retries.pause().await
                }
                result => return result,
            }
        }
    }

    /// Lets `change` edit the current layout, and stores the result if it differs. Only works on
    /// the catalog's leader, and so allows changes that other nodes may not make, such as removing
    /// nodes.
    pub(crate) async fn redraft(
        &self,
        deadline: Instant,
        change: impl FnOnce(&mut Draft),
    ) -> Result<(), Failure> {
        let catalog = self.path.router.local_replica(CATALOG_SHARD)?;
        catalog.read_barrier(deadline).await?;
        self.watcher.refresh().await?;

        let before = self.path.cluster.layout();
        let survey = self.surveyor.survey().await;
        let mut draft = Draft::new((*before).clone(), survey.observed());
        change(&mut draft);
        if draft.layout == *before {
            return Ok(());
        }
        self.store_layout(&draft, deadline, Forwarding::Forbidden)
            .await
    }
}

/// Checks a forwarded layout against the size limits that operators' requests have. A layout that
/// somebody has filled to its maximum size could never be changed again.
fn check_sizes(layout: &StoredLayout) -> Result<(), String> {
    let expected_nodes = layout.expected_nodes.len();
    check_limit(expected_nodes, "expected nodes", EXPECTED_NODES_MAX)?;

    let versions = layout.settings.len();
    check_limit(versions, "versions of the settings", VERSIONS_KEPT)?;

    let branch = layout.branch.as_ref();
    let branch_bytes = branch.map_or(0, prost::Message::encoded_len);
    check_limit(branch_bytes, "bytes about restores", BRANCH_BYTES_MAX)?;

    let splits = layout.planned_splits.iter();
    let reason_bytes = splits.map(|split| split.reason.len()).max().unwrap_or(0);
    check_limit(
        reason_bytes,
        "bytes in the reason for a split",
        SPLIT_REASON_BYTES_MAX,
    )?;

    for address in layout.expected_nodes.values() {
        check_address(address).map_err(|problem| format!("an address {problem}"))?;
    }
    for node in layout.nodes.values() {
        check_zone(&node.zone).map_err(|problem| format!("a zone {problem}"))?;
    }
    Ok(())
}

fn check_limit(count: usize, unit: &str, limit: usize) -> Result<(), String> {
    if count > limit {
        return Err(format!("has {count} {unit}, the limit is {limit}"));
    }
    Ok(())
}
