//! Refuses nodes that were removed from the cluster, and nodes whose program is too old for it.
//! Reports nodes of other clusters.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cirrus_proto::feature_level::{self, ClusterLevel};
use cirrus_proto::internal::v1 as pb;
use tokio::time::Instant;

use super::Peers;
use crate::node::Node;

/// The message that refuses a removed node. That node recognises this text, and stops its groups.
pub(super) const REMOVED: &str = "was removed from the cluster. Stop it, and delete its data \
                                  directory. To use the machine again, get a new id from `cirrus \
                                  cluster add`";

/// How long a node of another cluster is reported after its last greeting.
const FOREIGNER_REPORTED_FOR: Duration = Duration::from_secs(10);

/// A node of another cluster that has greeted this one.
pub(super) struct Foreigner {
    greeted_at: Instant,
    description: String,
}

impl Peers {
    /// Remembers the caller if it belongs to another cluster.
    pub(crate) fn note_if_foreign(&self, greeting: &pb::Greeting) {
        let (Some(own_cluster), Some(node)) = (self.cluster_id.get(), &greeting.node) else {
            return;
        };
        // A caller with an empty id belongs to no cluster yet.
        if greeting.cluster_id.is_empty() || greeting.cluster_id == *own_cluster {
            return;
        }

        // The caller chooses the address, so limit its length.
        let description = format!("node {} at {:.300}", node.node_id, node.address);
        *self.foreigner.lock() = Some(Foreigner {
            greeted_at: Instant::now(),
            description,
        });
    }

    /// Names a node of another cluster that has recently greeted this one.
    pub(crate) fn foreigner(&self) -> Option<String> {
        let last_foreigner = self.foreigner.lock();
        let foreigner = last_foreigner.as_ref()?;
        let is_recent = foreigner.greeted_at.elapsed() < FOREIGNER_REPORTED_FOR;
        is_recent.then(|| foreigner.description.clone())
    }

    /// Returns the cluster's feature level, as far as this node knows.
    pub(crate) fn feature_level(&self) -> ClusterLevel {
        ClusterLevel::from_number(self.feature_level.load(Ordering::Relaxed))
    }

    pub(crate) fn raise_feature_level(&self, level: u32) {
        self.feature_level.fetch_max(level, Ordering::Relaxed);
    }

    pub(crate) fn is_removed(&self, node_id: u64) -> bool {
        self.removed.lock().contains(&node_id)
    }

    /// Records that a node was removed, and drops what it has reported. It may be this node.
    pub(crate) fn remove(&self, node_id: u64) {
        let is_newly_removed = self.removed.lock().insert(node_id);
        if !is_newly_removed {
            return;
        }
        if node_id == self.own.node_id {
            self.outdated
                .send_replace(Some(format!("{} {REMOVED}", self.own)));
        }
        self.forget(node_id);
    }

    /// Drops everything that a removed node has reported.
    pub(crate) fn forget(&self, node_id: u64) {
        self.known.lock().remove(&node_id);
        self.space.note_peer(node_id, false);
        self.clock.forget(node_id);
        self.contacts().forget(node_id);
    }

    /// Checks that a node was not removed, and that its program supports the cluster's feature
    /// level.
    pub(crate) fn check_may_take_part(
        &self,
        node: &Node,
        greeting: &pb::Greeting,
    ) -> Result<(), String> {
        if self.is_removed(node.node_id) {
            return Err(format!("{node} {REMOVED}"));
        }

        let supported = greeting.feature_level_max;
        let level = match self.feature_level() {
            ClusterLevel::Unknown => feature_level::MIN,
            ClusterLevel::Known(level) => level,
        };
        if supported < level {
            return Err(format!(
                "{node} supports feature level {supported}, but the cluster is at {level}: \
                 install a newer version"
            ));
        }
        Ok(())
    }
}
