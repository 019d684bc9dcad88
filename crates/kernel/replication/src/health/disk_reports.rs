//! Combines the condition of this node's disk with what the other nodes report about theirs.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_storage::NodeLog;

use crate::health::disk_health::DiskHealth;
use crate::health::speed::too_slow_to_lead;
use crate::transport::peers::Peers;

/// Returns the condition of each reachable node's disk.
pub(crate) fn disks(log: &NodeLog, peers: &Peers) -> BTreeMap<u64, DiskHealth> {
    let mut disks = peers.disks();
    disks.insert(peers.own().node_id, DiskHealth::of(log));
    disks
}

/// Returns the nodes whose disks hang, have failed or are nearly full, and those that are slow or
/// stopping.
pub(crate) fn unfit_to_lead(log: &NodeLog, peers: &Peers) -> BTreeSet<u64> {
    let mut unfit = BTreeSet::new();
    for (node_id, disk) in disks(log, peers) {
        if disk.is_unavailable() {
            unfit.insert(node_id);
        }
    }
    unfit.extend(peers.space().low_nodes(peers.own().node_id));
    unfit.extend(too_slow_to_lead(&peers.speeds()));
    unfit.extend(peers.stopping_nodes());
    unfit
}
