//! Deletes a replica that its shard no longer uses.
//!
//! A leader just stops talking to a replica that it has removed. The replica's node deletes the
//! data only once another replica has shown that the removal is committed. The log keeps the
//! replica's id, so that a late message cannot begin it again without its vote.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1 as pb;

use super::Replication;
use crate::raft::log::until_durable;
use crate::raft::replica_ids::added_at;

impl Replication {
    /// Whether this node has a replica of the shard on its disk, whether or not it runs.
    pub fn stores_replica(&self, shard_id: u32) -> bool {
        let log = &self.context.log;
        let has_had_replica = log.replica_id(shard_id) > 0;
        has_had_replica && (!log.is_removed(shard_id) || self.files.is_undeleted(shard_id))
    }

    /// Deletes this node's replica if the description of another replica proves that it was removed
    /// from the shard.
    ///
    /// # Errors
    /// INTERNAL if the replica is still being read, or the disk fails.
    pub async fn remove_if_excluded(
        &self,
        shard_id: u32,
        other: &pb::DescribeReplicaResponse,
    ) -> Result<(), Failure> {
        let _one_at_a_time = self.files.lock_replica(shard_id).await;
        if !self.stores_replica(shard_id) {
            return Ok(());
        }
        if self.context.log.is_removed(shard_id) {
            // An earlier attempt has recorded the removal, but failed to delete the files.
            return self.files.remove_state(shard_id).await;
        }

        let log = self.context.log.shard(shard_id);
        let is_leaderless = match self.shard(shard_id) {
            Some(shard) => shard.leader().borrow().is_overdue,
            None => true,
        };
        // A later term elsewhere proves nothing while a leader still talks to this replica.
        let last_term = if is_leaderless {
            Some(log.vote().map_or(0, |vote| vote.term))
        } else {
            None
        };
        if !excludes(other, log.replica_id(), last_term) {
            return Ok(());
        }

        if let Some(shard) = self.shard(shard_id) {
            self.retire(shard).await;
        }
        self.files.close_retired(shard_id).await?;
        until_durable(|done| log.remove_replica(done))
            .await
            .map_err(Failure::internal)?;

        self.groups.forget(shard_id);
        metrics::counter!("cirrus_replicas_removed_total").increment(1);
        tracing::info!(
            shard = shard_id,
            replica = log.replica_id(),
            "deletes a replica that has moved away"
        );
        self.files.remove_state(shard_id).await
    }
}

/// Whether the description of another replica proves that `replica_id` is no member of the shard,
/// and will never become one. It is not enough that the other replica's membership lacks it, since
/// that replica may lag. The membership must also be newer than the entry that added `replica_id`.
/// If a leader was deposed before it could commit that entry, there may be no newer membership. The
/// proof is then that the other replica has applied an entry from a term after `last_term`, the
/// last term that `replica_id` has seen. `last_term` is `None` if `replica_id` may still have a
/// leader.
fn excludes(other: &pb::DescribeReplicaResponse, replica_id: u64, last_term: Option<u64>) -> bool {
    let Some(pb::StoredMembership {
        log_id: Some(changed),
        membership: Some(members),
    }) = &other.membership
    else {
        return false;
    };
    if members.nodes.contains_key(&replica_id) {
        return false;
    }

    let has_later_membership = changed.index > added_at(replica_id);
    let has_later_term = match (last_term, other.applied) {
        (Some(last_term), Some(applied)) => applied.term > last_term,
        _ => false,
    };
    has_later_membership || has_later_term
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(term: u64, changed_at: u64, members: &[u64]) -> pb::DescribeReplicaResponse {
        let nodes = members
            .iter()
            .map(|id| (*id, pb::MemberNode::default()))
            .collect();
        let membership = Some(pb::Membership {
            nodes,
            configurations: Vec::new(),
        });
        pb::DescribeReplicaResponse {
            applied: Some(pb::LogId { term, index: 900 }),
            membership: Some(pb::StoredMembership {
                log_id: Some(pb::LogId {
                    term: 1,
                    index: changed_at,
                }),
                membership,
            }),
            replica: None,
        }
    }

    #[test]
    fn only_a_committed_removal_lets_a_node_delete_a_replica() {
        assert!(excludes(&applied(2, 60, &[1, 2]), 1050, None));
        assert!(excludes(&applied(2, 60, &[1, 2]), 3, None));
        assert!(
            !excludes(&applied(9, 60, &[1, 1050]), 1050, Some(2)),
            "it is a member"
        );
        assert!(
            !excludes(&applied(2, 40, &[1, 2]), 1050, Some(2)),
            "the other replica lags"
        );
        assert!(
            excludes(&applied(3, 40, &[1, 2]), 1050, Some(2)),
            "its addition was never committed"
        );
        assert!(
            !excludes(&pb::DescribeReplicaResponse::default(), 1050, Some(0)),
            "the other node knows nothing"
        );
    }
}
