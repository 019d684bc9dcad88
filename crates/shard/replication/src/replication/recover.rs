//! Makes a shard go on with a minority of its replicas, after an operator has declared the others
//! lost.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::{ShardHead, revisions};
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::EncodedEntry;
use prost::Message as _;

use super::Replication;
use crate::raft::convert::membership_from_pb;
use crate::raft::log::until_durable;
use crate::shard::Shard;

/// How long it may take a replica to conclude that its leader is gone.
const LEADER_BOUND: Duration = Duration::from_secs(8);

impl Replication {
    /// Appends a membership to this node's replica without asking anybody, and restarts its group.
    /// The replica must have the most complete log of all survivors. The entry has a new term, so
    /// that only this replica can win the next election. An entry before it keeps the next leaders
    /// from giving out the versions of lost writes again.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the shard has a leader, or if the members do not follow from the present
    /// ones; INTERNAL if the disk fails.
    pub async fn force_members(
        self: &Arc<Self>,
        shard_id: u32,
        members: pb::Membership,
    ) -> Result<(), Failure> {
        let refused = |why: &str| {
            Failure::new(
                Reason::ChangeRefused,
                format!("shard {shard_id} cannot be recovered: {why}"),
            )
        };
        let _one_at_a_time = self.files.lock_replica(shard_id).await;
        let shard = self
            .shard(shard_id)
            .ok_or_else(|| refused("its replica does not run"))?;
        let mut leader = shard.leader();
        if !tokio::time::timeout(LEADER_BOUND, leader.wait_for(|view| view.is_overdue))
            .await
            .is_ok_and(|seen| seen.is_ok())
        {
            return Err(refused("it has a leader"));
        }
        let present = shard.survivor().membership.unwrap_or_default();
        let votes = matches!(&members.configurations[..], [voters] if voters.replica_ids.contains(&shard.replica_id()));
        if !votes
            || members
                .nodes
                .iter()
                .any(|(id, node)| present.nodes.get(id) != Some(node))
        {
            return Err(refused("the new members must be some of the present ones"));
        }
        membership_from_pb(members.clone()).map_err(|error| refused(&error.to_string()))?;
        let leap = leap_over_lost_versions(&shard)?;
        shard.stop_to_restart().await;
        let log = shard.log();
        let last = shard.survivor().last_log_id.unwrap_or_default();
        let term = log.vote().map_or(0, |vote| vote.term).max(last.term) + 1;
        let vote = pb::Vote {
            term,
            replica_id: log.replica_id(),
            committed: false,
        };
        until_durable(|done| log.save_vote(vote, done))
            .await
            .map_err(Failure::internal)?;
        let leap =
            pb::entry::Payload::Proposal(pb::Proposal { term, ..leap }.encode_to_vec().into());
        let encode = |(payload, index)| {
            let entry = pb::Entry {
                log_id: Some(pb::LogId { term, index }),
                payload: Some(payload),
            };
            EncodedEntry::encode(&entry)
                .map(Arc::new)
                .map_err(Failure::internal)
        };
        let payloads = [leap, pb::entry::Payload::Membership(members)];
        let entries: Vec<_> = payloads
            .into_iter()
            .zip(last.index + 1..)
            .map(encode)
            .collect::<Result<_, _>>()?;
        until_durable(|done| log.append(entries, done))
            .await
            .map_err(Failure::internal)?;
        tracing::warn!(
            shard = shard_id,
            last_index = last.index,
            "goes on without the lost replicas"
        );
        self.run_shard(shard_id, shard.state().clone())
            .await
            .map(drop)
    }
}

/// Returns the first proposal for a term in which nobody will lead.
fn leap_over_lost_versions(shard: &Shard) -> Result<pb::Proposal, Failure> {
    let head = ShardHead::load(&shard.view())?;
    let floor = revisions::above_lost_writes(head.revision, shard.clock().now().now_ms);
    // The shard's clock stays as it is. Without a time, readers would take this for a proposal of
    // version 0.1.
    let clock_ms = head.clock_ms.max(1);
    Ok(pb::Proposal {
        sequence: 1,
        effects: vec![revisions::floor_effect(floor)],
        clock_ms,
        ..Default::default()
    })
}
