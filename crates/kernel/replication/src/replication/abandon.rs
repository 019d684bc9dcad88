//! Abandons a replica whose node has no room for both its old state and the snapshot that it needs.
//!
//! The replica counts as lost from then on, and is replaced like any other lost one:
//!
//! 1. It stops, and its node answers that it is gone. Nothing changes on the disk, so a restart of
//!    the node brings the replica back.
//! 2. The leader commits an entry without it, and adds a learner with a new id on the same node.
//! 3. The node begins that learner. Only this deletes the old state.
//! 4. The learner gets a snapshot, and takes the old replica's place.
//!
//! Deleting only the state would leave a voter without one, which would be a new case for
//! elections, restarts, reads and recoveries. Replicas share no files, so the state cannot be
//! replaced file by file either.

use std::collections::BTreeSet;
use std::sync::Arc;

use cirrus_proto::CATALOG_SHARD;
use tonic::Status;

use super::Replication;
use super::install::{apply_split, has_yet_to_apply, log_id_at, stopped};
use crate::raft::quorum::is_quorum;
use crate::raft::types::StoredMembership;
use crate::shard::Shard;
use crate::snapshot::transfer::{Header, Purpose};
use crate::transport::link::Target;

impl Replication {
    /// Abandons the replica for which a snapshot is announced, unless its shard may need it.
    pub(super) async fn abandon_if_dispensable(
        self: &Arc<Self>,
        shard: Arc<Shard>,
        header: &Header,
    ) -> Result<(), Status> {
        // The node serves nothing without its catalog. A replica that is only damaged has the whole
        // log, and counts for the quorum.
        if shard.id() == CATALOG_SHARD || header.purpose == Purpose::Rebuild {
            return Ok(());
        }
        // A later leader may still have the entries that the replica lacks.
        let is_sender_deposed = header.vote.leader_id().term < shard.term();
        if is_sender_deposed || !others_have_majority(&shard, &header.meta.last_membership) {
            return Ok(());
        }

        // The new shard of a split may depend on this replica, so the split comes first.
        if let Some(split) = header.last_split {
            shard.lease().renew();
            apply_split(&shard, header.vote, split).await?;
            if has_yet_to_apply(&shard, split).await? {
                return Ok(());
            }
        }
        if !lacks_last_entry(&shard, header).await? {
            return Ok(());
        }

        // This stops the group, so it must go on even if the sender gives up.
        let abandoning = tokio::spawn(self.clone().abandon(shard, header.total_bytes));
        abandoning.await.map_err(stopped)
    }

    async fn abandon(self: Arc<Self>, shard: Arc<Shard>, snapshot_bytes: u64) {
        let _one_at_a_time = self.files.lock_replica(shard.id()).await;
        // A group that has resigned belongs to a stopping node.
        if !shard.takes_part() || shard.has_resigned() || shard.believes_to_lead() {
            return;
        }

        let problem = format!(
            "the replica has fallen behind, and the disk has no room for both its old data and a \
             snapshot of {snapshot_bytes} bytes, so the shard's leader replaces it"
        );
        tracing::warn!(
            shard = shard.id(),
            problem,
            "abandoning a replica, which the leader will replace"
        );
        self.retire_because(shard, problem).await;
    }
}

/// Whether the replica lacks the last entry of the announced snapshot. That entry is committed, so
/// a majority has it, and only a minority of the voters can ever abandon their replicas.
async fn lacks_last_entry(shard: &Shard, header: &Header) -> Result<bool, Status> {
    let Some(last) = header.meta.last_log_id else {
        return Ok(false);
    };
    let is_in_log = log_id_at(shard, last.index).await? == Some(last);
    Ok(!is_in_log && shard.applied_next() <= last.index)
}

/// Whether the voters on other nodes that are reachable, and not known to be lost or damaged, are a
/// majority. Otherwise no leader could replace this replica, and reads may still need its answers.
fn others_have_majority(shard: &Shard, members: &StoredMembership) -> bool {
    let links = shard.links();
    let own_id = links.peers().own().node_id;
    let damaged_nodes = links.peers().damage().nodes_with(shard.id());

    let mut intact = BTreeSet::new();
    for (&replica_id, node) in members.membership().nodes() {
        let target = Target {
            shard_id: shard.id(),
            replica_id,
        };
        let is_reached = node.node_id != own_id && links.is_connected(node.node_id);
        if is_reached && !links.is_gone(target, node) && !damaged_nodes.contains(&node.node_id) {
            intact.insert(replica_id);
        }
    }

    let voters = members.membership().get_joint_config();
    is_quorum(voters, |replica_id| intact.contains(replica_id))
}
