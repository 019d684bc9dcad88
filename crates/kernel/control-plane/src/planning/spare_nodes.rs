//! Splits a shard if the cluster has more nodes than replicas, so that every node gets data.
//!
//! A split cannot be undone, and one or two further nodes are often about to replace others. They
//! therefore wait for `split_spare_seconds`. Nodes that can hold all replicas of a further shard
//! get one at once. The transactions that such a split would cut do not count against it, nor
//! against a split for size: a shard that cannot be moved or stored is worse than slower requests.

use cirrus_proto::counted;
use cirrus_proto::settings::SPLIT_SPARE_SECONDS;
use cirrus_proto::v1::Split;

use super::Draft;

impl Draft {
    /// Returns how many nodes could take a replica, but get none even if no node has two.
    pub(crate) fn spare_nodes(&self) -> usize {
        let replicas = self.data_shards().count() * self.layout.replicas_wanted();
        // The shards of a new cluster enter the layout one by one.
        if replicas == 0 || self.leaderless().is_some() {
            return 0;
        }

        let usable = self.observed.nodes.iter().filter(|(node_id, node)| {
            self.is_active(**node_id) && self.works(**node_id) && !node.refuses_replicas
        });
        usable.count().saturating_sub(replicas)
    }

    /// Returns a split for the spare nodes, if one is due and can begin now.
    pub(super) fn split_for_spare_nodes(&self) -> Option<Split> {
        let wait_seconds = self.spare_wait_seconds()?;
        let spare_nodes = self.spare_nodes();
        let fill_a_shard = spare_nodes >= self.layout.replicas_wanted();
        let have_waited = self.observed.spare_for.as_secs() >= wait_seconds;
        if spare_nodes == 0 || !(fill_a_shard || have_waited) {
            return None;
        }

        let mut map = self.map_after_complete_splits().ok()?;
        let shard_id = self.widest_shard(&map)?;
        if self.split_obstacle(shard_id).is_some() {
            return None;
        }

        // At the limit on the number of shards, further nodes stay empty.
        let split = map.split(shard_id).ok()?;
        Some(Split {
            reason: format!("{} would hold no data", counted(spare_nodes, "node")),
            ..split
        })
    }

    /// Says that some nodes get no data for now, if that is so.
    pub(super) fn lack_of_shards(&self) -> Option<String> {
        let spare_nodes = self.spare_nodes();
        if spare_nodes == 0 {
            return None;
        }

        let remedy = match self.spare_wait_seconds() {
            Some(seconds) => format!("a shard splits automatically after {seconds} s"),
            None => "create more shards with `cirrus cluster split`".to_owned(),
        };
        let nodes = counted(spare_nodes, "node");
        Some(format!(
            "too few shards leave {nodes} without data: {remedy}"
        ))
    }

    /// Returns how long a few spare nodes wait; `None` if no shard is split for spare nodes.
    fn spare_wait_seconds(&self) -> Option<u64> {
        let seconds = self.layout.setting(&SPLIT_SPARE_SECONDS);
        if seconds == 0 {
            return None;
        }
        Some(seconds)
    }
}
