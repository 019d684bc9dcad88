//! On the catalog's leader: surveys the nodes, advances the layout, and raises the feature level.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_evaluator::catalog::{self, CATALOG_SHARD};
use cirrus_proto::v1::NodeDetails;
use cirrus_proto::{Advice, Failure, feature_level};
use tokio::time::Instant;

use super::layout;
use crate::node::ClusterNode;
use crate::planning::Draft;

const TICK: Duration = Duration::from_millis(250);
/// The time between two surveys while nothing moves, and the catalog does not change.
const QUIET_INTERVAL: Duration = Duration::from_secs(2);
/// It is longer by this much for each shard, since a survey visits all replicas.
const QUIET_PER_SHARD: Duration = Duration::from_millis(10);
const COMMAND_BOUND: Duration = Duration::from_secs(5);

/// Plans whenever this node leads the catalog, until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    // A new leader begins to count anew, so that a restart of the whole cluster declares no node dead.
    let mut silent_since = BTreeMap::new();
    let (mut due, mut seen) = (Instant::now(), 0);
    loop {
        tokio::time::sleep(TICK).await;
        let Some(applied) = leading(&node) else {
            silent_since.clear();
            continue;
        };
        if applied == seen && Instant::now() < due {
            continue;
        }
        (due, seen) = (Instant::now() + QUIET_INTERVAL + QUIET_PER_SHARD * node.shard_count(), applied);
        match plan(&node, &mut silent_since).await {
            Ok(true) => due = Instant::now(),
            Ok(false) => {}
            Err(failure) if matches!(failure.advice(), Advice::Report | Advice::FixRequest) => {
                tracing::error!(%failure, "planning failed")
            }
            Err(failure) => tracing::debug!(%failure, "planning put off"),
        }
    }
}

/// Returns how far the catalog is applied, if this node leads it and the cluster has been created.
fn leading(node: &ClusterNode) -> Option<u64> {
    let shard = node.replication.shard(CATALOG_SHARD).filter(|shard| shard.leads())?;
    (!matches!(catalog::cluster(&shard.view()), Ok(None))).then(|| shard.applied_next())
}

/// Returns whether moves or a split are running.
async fn plan(node: &ClusterNode, silent_since: &mut BTreeMap<u64, Instant>) -> Result<bool, Failure> {
    // Read the layout first, so that all reports are newer than it.
    layout::learn(node).await?;
    let before = node.layout();
    let survey = node.survey().await;
    let level = node.replication.feature_level();
    if level < feature_level::MAX {
        let agrees =
            |details: &NodeDetails| details.feature_level_max >= feature_level::MAX && !details.preserve_downgrade;
        if survey.merged().nodes.iter().all(|node| node.details.as_ref().is_some_and(agrees)) {
            node.raise_feature_level(Instant::now() + COMMAND_BOUND).await?;
        }
    }
    if level < feature_level::LAYOUT {
        return Ok(false);
    }
    let mut observed = node.observe(&survey);
    silent_since.retain(|id, _| observed.nodes.get(id).is_some_and(|facts| facts.silent_for.is_some()));
    for (node_id, facts) in &mut observed.nodes {
        facts.silent_for =
            facts.silent_for.map(|_| silent_since.entry(*node_id).or_insert_with(Instant::now).elapsed());
    }
    let mut draft = Draft::new((*before).clone(), observed);
    draft.advance();
    if draft.layout != *before {
        node.store_layout(&draft, Instant::now() + COMMAND_BOUND, false).await?;
    }
    Ok(draft.running().next().is_some() || draft.layout.running_split().is_some())
}
