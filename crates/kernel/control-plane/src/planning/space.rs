//! Judges how full the nodes' disks are, compared with the whole cluster.
//!
//! A node is *short* of space if its free share is less than half of the cluster's. Replicas leave
//! such a node. Balancing only brings a replica to a node that stays [`MARGIN`] above that mark, so
//! the two never undo each other's moves. A fixed mark would either stop balancing in a well-used
//! cluster, or leave no room for splits.
//!
//! A larger disk earns a node no more replicas otherwise, since it says nothing about processors.

use std::collections::BTreeMap;

use cirrus_proto::CATALOG_SHARD;

use super::{Draft, NodeFacts};

/// A share of a disk. It is more than compactions and the log make the free space vary.
const MARGIN: f64 = 0.15;

/// A node's space for replicas, once the running moves are complete.
#[derive(Clone, Copy, Default)]
struct Disk {
    /// What is free, and what replicas use. The reserve, the log and other programs' files do not
    /// count, so a disk that others fill is a small disk.
    capacity_bytes: f64,
    /// Below 0 if the node has been given more than it can store.
    free_bytes: f64,
}

impl Disk {
    /// Returns a node's disk as it would be without replicas.
    fn emptied(node: &NodeFacts) -> Disk {
        let stored_bytes: f64 = node.replica_bytes.values().map(|bytes| *bytes as f64).sum();
        let capacity_bytes = node.free_bytes as f64 + stored_bytes;
        Disk {
            capacity_bytes,
            free_bytes: capacity_bytes,
        }
    }

    fn free_share_after(self, further_bytes: u64) -> f64 {
        (self.free_bytes - further_bytes as f64) / self.capacity_bytes.max(1.0)
    }
}

/// The disks of the active nodes.
pub(super) struct Space {
    /// Lacks the nodes that report no capacity. They count as empty, but not for the cluster's
    /// free share.
    disks: BTreeMap<u64, Disk>,
    /// A node with a smaller free share is short of space.
    short_share: f64,
}

impl Space {
    pub(super) fn of(draft: &Draft) -> Space {
        let mut disks = BTreeMap::new();
        for (node_id, node) in &draft.observed.nodes {
            if node.disk_bytes.is_some() && draft.is_active(*node_id) {
                disks.insert(*node_id, Disk::emptied(node));
            }
        }

        for (shard_id, shard) in draft.data_shards() {
            for node_id in &shard.voters {
                if let Some(disk) = disks.get_mut(node_id) {
                    disk.free_bytes -= draft.replica_bytes(*shard_id, *node_id) as f64;
                }
            }
        }

        let mut cluster = Disk::default();
        for disk in disks.values() {
            cluster.capacity_bytes += disk.capacity_bytes;
            cluster.free_bytes += disk.free_bytes;
        }
        Space {
            disks,
            short_share: cluster.free_share_after(0) / 2.0,
        }
    }

    /// Returns the share of a node's space that is free once it stores a further replica.
    pub(super) fn free_share_after(&self, node_id: u64, further_bytes: u64) -> f64 {
        match self.disks.get(&node_id) {
            Some(disk) => disk.free_share_after(further_bytes),
            None => 1.0,
        }
    }

    pub(super) fn free_share(&self, node_id: u64) -> f64 {
        self.free_share_after(node_id, 0)
    }

    /// Whether replicas should leave a node.
    pub(super) fn is_short(&self, node_id: u64) -> bool {
        self.free_share(node_id) < self.short_share
    }

    /// Returns how much more of a node's space should be free after it has got a replica of this
    /// size, in thousandths. It is 0 if the node stays well clear of being short.
    pub(super) fn shortfall_permille(&self, node_id: u64, bytes: u64) -> u32 {
        let shortfall = self.short_share + MARGIN - self.free_share_after(node_id, bytes);
        (shortfall.max(0.0) * 1000.0).ceil() as u32
    }

    /// Whether `to` is still clearly emptier with a replica of this size than `from` is now.
    pub(super) fn is_relief(&self, from: u64, to: u64, bytes: u64) -> bool {
        self.free_share_after(to, bytes) >= self.free_share(from) + MARGIN
    }
}

impl Draft {
    /// Records the sizes of the disks in the layout, from which the shards' leaders learn how large
    /// a shard may grow. Ignores small changes, since some file systems have no fixed size.
    pub(super) fn note_disks(&mut self) {
        for (node_id, node) in &mut self.layout.nodes {
            let facts = self.observed.nodes.get(node_id);
            let Some(disk_bytes) = facts.and_then(|facts| facts.disk_bytes) else {
                continue;
            };
            let disk_mib = disk_bytes >> 20;
            if disk_mib.abs_diff(node.disk_mib) > node.disk_mib / 10 {
                node.disk_mib = disk_mib;
            }
        }
    }

    /// Returns the space that the earlier splits on a node may still take. The two shards of a
    /// split share their files at first, and each of them then writes its own half anew.
    pub(super) fn bytes_owed_to_splits(&self, node_id: u64) -> u64 {
        let mut owed_bytes: u64 = 0;
        for (shard_id, shard) in self.data_shards() {
            if self.has_leftovers(*shard_id) && shard.voters.contains(&node_id) {
                let half_bytes = self.replica_bytes(*shard_id, node_id) / 2;
                owed_bytes = owed_bytes.saturating_add(half_bytes);
            }
        }
        owed_bytes
    }

    /// Returns the space that a replica takes on a node. One that is arriving or lags will grow to
    /// the size of the leader's.
    fn replica_bytes(&self, shard_id: u32, node_id: u64) -> u64 {
        debug_assert_ne!(shard_id, CATALOG_SHARD, "every node has the catalog");
        let node = self.observed.nodes.get(&node_id);
        let stored_bytes = node.and_then(|node| node.replica_bytes.get(&shard_id));
        let leaders_bytes = self.facts(shard_id).map_or(0, |facts| facts.bytes);
        stored_bytes.copied().unwrap_or(0).max(leaders_bytes)
    }
}
