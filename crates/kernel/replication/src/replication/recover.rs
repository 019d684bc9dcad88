//! Makes a shard go on with a minority of its replicas, after an operator has declared the others
//! lost.

use std::sync::Arc;

use cirrus_kv::{ShardHead, revisions};
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::entry::Payload;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{EncodedEntry, ShardLog};
use prost::Message as _;

use super::Replication;
use crate::raft::convert::membership_from_pb;
use crate::raft::log::until_durable;
use crate::shard::Shard;
use crate::timing::Timing;

impl Replication {
    /// Recovers a shard that has lost a majority: appends `members` to the log of this node's
    /// replica without a quorum, and restarts its group. The replica must have the most complete
    /// log of all survivors. The entry has a new term, so that only this replica can win the next
    /// election. Another entry before it raises the shard's versions, so that later leaders do not
    /// reuse the versions of lost writes.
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
        let shard = self.shard(shard_id).ok_or_else(|| {
            refused(
                "the shard's replica is not running on this node; check `cirrus status` and the \
                 node's log",
            )
        })?;

        if !is_leaderless(&shard, &self.config.timing).await {
            return Err(refused(
                "the shard still has a leader, so it may not need recovery; check `cirrus status`",
            ));
        }
        if !are_valid_survivors(&shard, &members) {
            return Err(refused(
                "the nodes that should keep the shard do not match the shard's replicas as this \
                 node knows them; run `cirrus recover` again, which makes a new plan",
            ));
        }
        membership_from_pb(members.clone()).map_err(|error| refused(&error.to_string()))?;
        let leap = leap_over_lost_versions(&shard)?;

        shard.stop().await;
        let last = shard.survivor().last_log_id.unwrap_or_default();
        append_in_new_term(shard.log(), last, leap, members).await?;
        tracing::warn!(
            shard = shard_id,
            last_index = last.index,
            "recovered the shard, which continues without the lost replicas"
        );

        self.run_shard(shard_id, shard.state().clone()).await?;
        self.restarts.forget(shard_id);
        Ok(())
    }
}

/// Waits until a replica concludes that its leader is gone. One that has stopped follows no leader.
/// It stops if the others have lost committed entries, and is then the one to go on with.
async fn is_leaderless(shard: &Shard, timing: &Timing) -> bool {
    if !shard.takes_part() {
        return true;
    }

    // A leader that has only just gone is overdue after half of this time.
    let pace = shard.elections().pace();
    let bound = 2 * timing.silence_limits().leaderless_max(pace);

    let mut leader = shard.leader();
    let overdue = leader.wait_for(|view| view.is_overdue);
    matches!(tokio::time::timeout(bound, overdue).await, Ok(Ok(_)))
}

/// Whether all new members are present members, and have one set of voters, which includes this
/// replica.
fn are_valid_survivors(shard: &Shard, members: &pb::Membership) -> bool {
    let present = shard.survivor().membership.unwrap_or_default();
    let [voters] = &members.configurations[..] else {
        return false;
    };
    let are_all_present = members
        .nodes
        .iter()
        .all(|(replica_id, node)| present.nodes.get(replica_id) == Some(node));
    voters.replica_ids.contains(&shard.replica_id()) && are_all_present
}

/// Lets a stopped replica vote for itself in a new term, and appends the proposal and the
/// membership in that term, after the entry `last`.
async fn append_in_new_term(
    log: &ShardLog,
    last: pb::LogId,
    leap: pb::Proposal,
    members: pb::Membership,
) -> Result<(), Failure> {
    let voted_term = log.vote().map_or(0, |vote| vote.term);
    let term = voted_term.max(last.term) + 1;
    let vote = pb::Vote {
        term,
        replica_id: log.replica_id(),
        committed: false,
    };
    until_durable(|done| log.save_vote(vote, done))
        .await
        .map_err(Failure::internal)?;

    let proposal = pb::Proposal { term, ..leap }.encode_to_vec();
    let entries = vec![
        encode_entry(term, last.index + 1, Payload::Proposal(proposal.into()))?,
        encode_entry(term, last.index + 2, Payload::Membership(members))?,
    ];
    until_durable(|done| log.append(entries, done))
        .await
        .map_err(Failure::internal)
}

fn encode_entry(term: u64, index: u64, payload: Payload) -> Result<Arc<EncodedEntry>, Failure> {
    let entry = pb::Entry {
        log_id: Some(pb::LogId { term, index }),
        payload: Some(payload),
    };
    let encoded = EncodedEntry::encode(&entry).map_err(Failure::internal)?;
    Ok(Arc::new(encoded))
}

/// Returns a proposal that raises the shard's versions above any that lost writes can have had. It
/// is the first proposal of a term in which nobody will lead; the caller fills in that term.
fn leap_over_lost_versions(shard: &Shard) -> Result<pb::Proposal, Failure> {
    let head = ShardHead::load(&shard.view())?;
    let floor = revisions::above_lost_writes(head.revision, shard.clock().now().now_ms);
    // Keep the shard's clock, but avoid 0: readers of the log take a proposal with the time 0 for
    // one of version 0.1.
    let clock_ms = head.clock_ms.max(1);
    Ok(pb::Proposal {
        sequence: 1,
        effects: vec![revisions::floor_effect(floor)],
        clock_ms,
        ..Default::default()
    })
}
