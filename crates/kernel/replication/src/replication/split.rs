//! Begins this node's replica of the new shard, the child, when a replica of its parent applies a
//! split.
//!
//! The child has its parent's members under the same replica ids, and its log begins after the
//! entry of the split. The steps are:
//! 1. Fork the parent's state. A crash leaves a directory that the next attempt replaces.
//! 2. Record the replica in the log. From now on, it starts like any other, and a repeated split
//!    only starts it.
//! 3. Start the group. The parent's leader stands for election at once.

use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::{Failure, SHARDS_MAX};
use cirrus_storage::{ShardLog, ShardState, StorageError};
use futures::FutureExt as _;

use super::Replication;
use crate::raft::log::{join_blocking, until_durable};
use crate::raft::splits::{BeginChild, Child};
use crate::shard::Shard;

/// The pause between two requests for votes, apart from round trips. The other replicas begin at
/// about the same time as this one.
const ELECTION_INTERVAL: Duration = Duration::from_millis(10);
/// After this many attempts, openraft's timeouts take over.
const ELECTION_ATTEMPTS: u32 = 30;

impl Replication {
    /// Returns the callback with which the state machine of `parent_id` creates and starts this
    /// node's replica of a new shard when it applies a split.
    pub(super) fn children_of(self: &Arc<Self>, parent_id: u32) -> BeginChild {
        let replication = Arc::downgrade(self);
        let replica_id = self.context.log.replica_id(parent_id);
        Box::new(move |child| {
            let replication = replication
                .upgrade()
                .ok_or_else(|| Failure::internal("the node has stopped"));
            async move { replication?.begin_child(parent_id, replica_id, child).await }.boxed()
        })
    }

    /// Creates and starts this node's replica of a new shard, by the three steps above. Does
    /// nothing if the parent's replica was no member at the time of the split.
    async fn begin_child(
        self: Arc<Self>,
        parent_id: u32,
        replica_id: u64,
        child: Child,
    ) -> Result<(), Failure> {
        let Child {
            shard_id,
            parent,
            batch,
        } = child;
        if shard_id <= parent_id || shard_id > SHARDS_MAX {
            return Err(Failure::internal(format!(
                "shard {parent_id} cannot be split into shard {shard_id}"
            )));
        }

        let one_at_a_time = self.files.lock_replica(shard_id).await;
        // A replica that was added to the parent later also passes this entry, if it is filled from
        // the log.
        let members = match &batch.membership {
            Some(changed) => changed.membership.clone(),
            None => parent.applied().membership.membership,
        };
        let is_member = members.is_some_and(|members| members.nodes.contains_key(&replica_id));
        if !is_member {
            return Ok(());
        }

        let is_recorded = self.context.log.replica_id(shard_id) > 0;
        if is_recorded {
            // The split is applied once more. `start_shard` takes the lock itself.
            drop(one_at_a_time);
            return self.start_shard(shard_id).await.map(drop);
        }

        tracing::info!(
            shard = parent_id,
            new_shard = shard_id,
            index = batch.applied.index,
            "split: forks the state"
        );
        let directory = self.files.state_of(shard_id);
        let term = batch.applied.term;
        let forking = threads::spawn_blocking(move || parent.fork(&directory, replica_id, &batch));
        let state = join_blocking(forking).await.map_err(Failure::internal)?;

        tracing::info!(new_shard = shard_id, "split: records the replica");
        let log = self.context.log.shard(shard_id);
        until_durable(|done| log.begin_replica(replica_id, done))
            .await
            .map_err(Failure::internal)?;

        tracing::info!(new_shard = shard_id, "split: starts the group");
        let shard = self.run_shard(shard_id, Arc::new(state)).await?;
        metrics::counter!("cirrus_splits_total").increment(1);

        // The child follows its parent: it avoids elections, or tries to lead at once.
        match self.shard(parent_id) {
            Some(parent) if parent.has_resigned() => shard.resign(),
            Some(parent) if parent.leads() => {
                tokio::spawn(stand_for_election(shard, term));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Initializes the log of a shard that was just split off, which has a state but no vote yet: makes
/// the log begin after the split's entry, and saves a vote in that entry's term. Without the vote,
/// the group would elect a leader in term 1, below the term of its own log. Returns false, and does
/// nothing, for any other replica.
pub(super) async fn prepare_log(log: &ShardLog, state: &ShardState) -> Result<bool, StorageError> {
    let (None, Some(split)) = (log.vote(), state.applied().log_id) else {
        return Ok(false);
    };
    log.purge(split)?;
    let vote = pb::Vote {
        term: split.term,
        replica_id: log.replica_id(),
        committed: false,
    };
    until_durable(|done| log.save_vote(vote, done)).await?;
    Ok(true)
}

/// Asks for votes again and again, until the new shard has left the term of the split.
async fn stand_for_election(shard: Arc<Shard>, term: u64) {
    let round_trips = shard
        .report()
        .voters
        .into_iter()
        .filter_map(|id| shard.links().peers().round_trip(id));
    let interval = ELECTION_INTERVAL + 2 * round_trips.min().unwrap_or_default();

    for _ in 0..ELECTION_ATTEMPTS {
        if shard.term() != term || shard.has_resigned() {
            return;
        }
        let with_pre_vote = true;
        if shard.group().trigger().elect(with_pre_vote).await.is_err() {
            // The group has failed, which its supervisor reports.
            return;
        }
        tokio::time::sleep(interval).await;
    }
}
