//! Which nodes have damaged replicas of which shards, as they report in their pings.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::SHARDS_MAX;
use parking_lot::Mutex;

/// The last report of each node, including this one. A report outlasts its node's link, since the
/// damage does, too.
#[derive(Default)]
pub(crate) struct DamageReports {
    /// The shards with damaged replicas, by node id. Nodes without damage are left out.
    shards: Mutex<BTreeMap<u64, BTreeSet<u32>>>,
}

impl DamageReports {
    /// Replaces a node's report.
    pub(crate) fn note(&self, node_id: u64, shard_ids: &[u32]) {
        // Ids that no shard can have would only take up memory.
        let damaged: BTreeSet<u32> = shard_ids
            .iter()
            .copied()
            .filter(|shard_id| *shard_id <= SHARDS_MAX)
            .collect();

        let mut shards = self.shards.lock();
        if damaged.is_empty() {
            shards.remove(&node_id);
        } else {
            shards.insert(node_id, damaged);
        }
    }

    /// Returns the shards whose replicas on a node are damaged.
    pub(crate) fn shards_of(&self, node_id: u64) -> Vec<u32> {
        let shards = self.shards.lock();
        shards
            .get(&node_id)
            .into_iter()
            .flatten()
            .copied()
            .collect()
    }

    /// Returns the nodes whose replicas of a shard are damaged.
    pub(crate) fn nodes_with(&self, shard_id: u32) -> BTreeSet<u64> {
        self.shards
            .lock()
            .iter()
            .filter(|(_, damaged)| damaged.contains(&shard_id))
            .map(|(node_id, _)| *node_id)
            .collect()
    }
}
