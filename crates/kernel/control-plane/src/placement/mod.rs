//! Decides where replicas belong, and brings them there. The decisions themselves are the pure
//! functions in `planning`.
//!
//! ```text
//! operators ─► Placement ─┐                                        each shard's leader
//!                         ├─► LayoutEditor ─► the catalog's layout ─► Reconciler ─► changes of members, hand-overs, splits
//! survey ────► Planner ───┘
//! ```

mod failed_splits;
mod hand_overs;
mod job;
pub(crate) mod layout_editor;
mod nodes;
pub(crate) mod planner;
pub(crate) mod reconciler;
mod settings;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_proto::v1::{
    FinalizeUpgradeRequest, FinalizeUpgradeResponse, ListEventsRequest, ListEventsResponse,
    NodeStatus,
};
use cirrus_proto::{Failure, feature_level, refused};
use cirrus_routing::RequestPath;
use tokio::time::Instant;

use self::layout_editor::LayoutEditor;
pub(crate) use self::nodes::check_address;
use crate::membership::registrar::Registrar;
use crate::planning::default_leader;
use crate::status::survey::{Freshness, Surveyor, local_catalog};

/// Serves operators' requests about nodes, moves, splits, settings and upgrades.
pub struct Placement {
    path: RequestPath,
    surveyor: Arc<Surveyor>,
    editor: Arc<LayoutEditor>,
    registrar: Arc<Registrar>,
}

impl Placement {
    /// Creates the service. Its changes of the layout go through the editor.
    pub fn new(
        path: &RequestPath,
        surveyor: &Arc<Surveyor>,
        editor: &Arc<LayoutEditor>,
        registrar: &Arc<Registrar>,
    ) -> Arc<Self> {
        Arc::new(Placement {
            path: path.clone(),
            surveyor: surveyor.clone(),
            editor: editor.clone(),
            registrar: registrar.clone(),
        })
    }

    /// Returns the last events.
    ///
    /// # Errors
    /// NOT_READY, DEADLINE_EXCEEDED.
    pub async fn list_events(
        &self,
        _: ListEventsRequest,
        deadline: Instant,
    ) -> Result<ListEventsResponse, Failure> {
        let freshness = self.surveyor.try_to_catch_up(deadline).await?;
        let shard = local_catalog(&self.path)?;
        Ok(ListEventsResponse {
            events: catalog::events(&shard.view())?,
            may_be_outdated: freshness == Freshness::Unknown,
        })
    }

    /// Raises the feature level. Nothing else does that, since it closes the way back.
    ///
    /// # Errors
    /// CHANGE_REFUSED if a node does not answer, or runs an older version.
    pub async fn finalize_upgrade(
        &self,
        _: FinalizeUpgradeRequest,
        deadline: Instant,
    ) -> Result<FinalizeUpgradeResponse, Failure> {
        let survey = self.surveyor.survey_and_catch_up(deadline).await?;
        if !self
            .path
            .replication
            .feature_level()
            .has_reached(feature_level::MAX)
        {
            for node in survey.merged().nodes {
                check_is_upgraded(&node)?;
            }
            self.editor
                .raise_feature_level(feature_level::MAX, deadline)
                .await?;
        }
        Ok(FinalizeUpgradeResponse {
            feature_level: feature_level::MAX,
        })
    }

    /// Hands over the leadership of every shard that has another reachable voter. This node
    /// continues as a follower.
    pub async fn hand_over(&self, bound: Duration) {
        let layout = self.path.cluster.layout();
        let preferred = |shard_id: u32, voters: &BTreeSet<u64>| match layout.shards.get(&shard_id) {
            Some(shard) => Some(shard.leader),
            None => default_leader(shard_id, voters),
        };
        self.path.replication.hand_over(bound, preferred).await;
    }
}

/// Checks that a node has answered, and supports the highest feature level.
fn check_is_upgraded(node: &NodeStatus) -> Result<(), Failure> {
    let problem = match &node.details {
        Some(details) if details.feature_level_max >= feature_level::MAX => return Ok(()),
        Some(details) => format!("still runs version {}: upgrade it first", details.version),
        None => "does not answer, so its version is unknown; start the node, if necessary with an \
                 empty data directory"
            .to_owned(),
    };
    let text = format!("node {} {problem}", node.node_id);
    Err(refused(text))
}
