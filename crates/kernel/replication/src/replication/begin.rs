//! Starts replicas on this node, either from the data on disk or, if a leader asks for a new one,
//! empty.

use std::sync::Arc;

use cirrus_platform::threads;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{ShardState, StorageError};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::split::prepare_log;
use super::supervisor::supervise;
use super::{Replication, WantedReplica};
use crate::raft::lease::Lease;
use crate::raft::log::until_durable;
use crate::raft::splits::Splits;
use crate::raft::state_machine::check_startable;
use crate::shard::Shard;
use crate::transport::link::Target;

impl Replication {
    /// Starts a shard's replica from disk. Returns `None` if there is none, or if its data is
    /// unusable. In the latter case, [`Replication::lost_replicas`] returns the reason, and the
    /// shard's leader will start a new replica.
    ///
    /// # Errors
    /// INTERNAL if the group cannot be started.
    pub async fn start_shard(
        self: &Arc<Self>,
        shard_id: u32,
    ) -> Result<Option<Arc<Shard>>, Failure> {
        let _one_at_a_time = self.files.lock_replica(shard_id).await;
        if let Some(shard) = self.shard(shard_id) {
            return Ok(Some(shard));
        }
        if self.outdated().is_some() {
            return Ok(None);
        }
        // A parent that applies its split once more may ask for an abandoned replica, whose state
        // is still open.
        if self.lost_replicas().contains_key(&shard_id) {
            return Ok(None);
        }

        let replica_id = self.context.log.replica_id(shard_id);
        if replica_id == 0 {
            // This node has never had a replica of the shard.
            return Ok(None);
        }
        if self.context.log.is_removed(shard_id) {
            // A crash may have interrupted the removal.
            self.files.remove_state(shard_id).await?;
            return Ok(None);
        }

        let target = Target {
            shard_id,
            replica_id,
        };
        let Some(state) = self.open_state(target).await? else {
            return Ok(None);
        };
        let shard = self.run_shard(shard_id, state).await?;
        Ok(Some(shard))
    }

    /// Begins a new, empty replica of a shard. Removes what is left of an earlier replica, and
    /// stops a running one that the shard no longer uses. If the wanted replica already exists but
    /// is not running, starts it.
    ///
    /// # Errors
    /// NODE_CONFLICT if the node runs on an older copy of its data; INTERNAL if the replica cannot
    /// be started, or if its id is lower than that of the shard's last replica on this node.
    pub async fn begin_replica(
        self: &Arc<Self>,
        wanted: WantedReplica,
    ) -> Result<Arc<Shard>, Failure> {
        let WantedReplica(target) = wanted;
        let Target {
            shard_id,
            replica_id,
        } = target;
        let _one_at_a_time = self.files.lock_replica(shard_id).await;
        if let Some(why) = self.outdated() {
            return Err(Failure::new(Reason::NodeConflict, why));
        }

        if let Some(shard) = self.shard(shard_id) {
            if !shard.gives_way_to(replica_id) {
                return Ok(shard);
            }
            self.retire(shard).await;
        }
        self.files.close_retired(shard_id).await?;

        let log = self.context.log.shard(shard_id);
        // A removed replica also takes this branch, in which the log refuses to begin it again.
        if log.replica_id() != replica_id || self.context.log.is_removed(shard_id) {
            let begun = until_durable(|done| log.begin_replica(replica_id, done)).await;
            begun.map_err(|error| Failure::internal(format!("shard {shard_id}: {error}")))?;
            tracing::info!(
                shard = shard_id,
                replica = replica_id,
                "a new replica begins"
            );
        }

        match self.open_state(target).await? {
            Some(state) => self.run_shard(shard_id, state).await,
            None => Err(Failure::internal(format!(
                "shard {shard_id}: the replica lost its data"
            ))),
        }
    }

    /// Stops a replica that its shard no longer uses.
    pub(super) async fn retire(&self, shard: Arc<Shard>) {
        tracing::info!(
            shard = shard.id(),
            replica = shard.replica_id(),
            "stops a replica that the shard no longer uses"
        );
        let problem = "the shard no longer uses this replica".to_owned();
        self.retire_because(shard, problem).await;
    }

    /// Stops a replica, which counts as lost until it is replaced or the node restarts. Its state
    /// stays open until `ReplicaFiles::close_retired` succeeds.
    pub(super) async fn retire_because(&self, shard: Arc<Shard>, problem: String) {
        let target = Target {
            shard_id: shard.id(),
            replica_id: shard.replica_id(),
        };
        self.groups.set_lost(target, problem);
        self.files.retire(shard.id(), shard.state().clone());
        shard.stop().await;
    }

    /// Opens a replica's state. Returns `None` if its data is damaged or missing, which means that
    /// the replica is lost.
    ///
    /// # Errors
    /// INTERNAL for a temporary failure, for example if the disk is full. In that case, the replica
    /// keeps its data.
    async fn open_state(&self, target: Target) -> Result<Option<Arc<ShardState>>, Failure> {
        let Target {
            shard_id,
            replica_id,
        } = target;
        let bounds = self.context.log.shard(shard_id).state();
        let is_log_empty = bounds.last.is_none();
        let directory = self.files.state_of(shard_id);
        let resources = self.files.resources().clone();
        let opening = threads::spawn_blocking(move || {
            ShardState::open_replica(&directory, replica_id, is_log_empty, &resources)
        });
        let opened = opening
            .await
            .map_err(|error| Failure::internal(error.to_string()))?;

        let state = match opened {
            Ok(state) => state,
            Err(error) => {
                let problem = format!("{}: {error}", self.files.state_of(shard_id).display());
                if !matches!(error, StorageError::Damaged(_)) {
                    return Err(Failure::internal(problem));
                }
                self.report_lost(target, problem);
                return Ok(None);
            }
        };

        // The state must contain all entries that were purged from the log.
        let applied = state.applied().log_id;
        if let Some(purged) = bounds.last_purged
            && applied.is_none_or(|applied| applied.index < purged.index)
        {
            // Close the files before peers learn of the loss and ask for a new replica.
            drop(state);
            let problem = format!(
                "entries up to {} are in neither the log nor the state",
                purged.index
            );
            self.report_lost(target, problem);
            return Ok(None);
        }

        if let Some(problem) = fatal_damage(&state) {
            drop(state);
            self.report_lost(target, problem);
            return Ok(None);
        }
        Ok(Some(Arc::new(state)))
    }

    /// Logs, counts and records that a replica's data is unusable.
    fn report_lost(&self, target: Target, problem: String) {
        let shard_id = target.shard_id;
        tracing::error!(
            shard = shard_id,
            problem,
            "this node's replica of the shard is damaged or missing; the shard's leader sends a \
             new copy automatically. If no intact replica exists, restore a backup"
        );
        metrics::counter!("cirrus_replicas_lost_total", "shard" => shard_id.to_string())
            .increment(1);
        self.groups.set_lost(target, problem);
    }

    /// Starts a failed group again. openraft treats everything that it finds in the log as durable,
    /// so this first waits until the disk has what the failed group queued. Does nothing if the
    /// replica was removed or replaced in the meantime.
    pub(super) async fn restart_shard(
        self: &Arc<Self>,
        shard_id: u32,
        state: Arc<ShardState>,
    ) -> Result<(), Failure> {
        let _one_at_a_time = self.files.lock_replica(shard_id).await;
        if let Some(error) = self.context.log.failure() {
            return Err(Failure::internal(error));
        }

        // If the group was stopped for two reasons at once, it may run again already.
        let Some(failed) = self.shard(shard_id) else {
            return Ok(());
        };
        if !Arc::ptr_eq(failed.state(), &state) || !failed.is_stopping() {
            return Ok(());
        }

        if let Some(problem) = reopen_if_needed(state.clone()).await? {
            let target = Target {
                shard_id,
                replica_id: failed.replica_id(),
            };
            self.retire(failed).await;
            self.report_lost(target, problem);
            return Ok(());
        }

        let log = self.context.log.shard(shard_id);
        // Saving a vote waits for all earlier operations. A replica without a vote has received
        // nothing from a leader.
        if let Some(vote) = log.vote() {
            until_durable(|done| log.save_vote(vote, done))
                .await
                .map_err(Failure::internal)?;
        }

        self.run_shard(shard_id, state).await?;
        tracing::warn!(shard = shard_id, "the shard's Raft group has restarted");
        Ok(())
    }

    /// Starts a shard's group with its opened state. The future is boxed, since the supervisor that
    /// is started here calls this function again to restart the group.
    pub(super) fn run_shard(
        self: &Arc<Self>,
        shard_id: u32,
        state: Arc<ShardState>,
    ) -> BoxFuture<'_, Result<Arc<Shard>, Failure>> {
        async move {
            // If the log has failed, its memory contains votes and entries that are not durable. No
            // group may act on them.
            if let Some(error) = self.context.log.failure() {
                return Err(Failure::internal(error));
            }

            // The state may have been replaced while the group was stopped.
            let state = state.newest();
            let make = self.make_evaluator.clone();
            let make_evaluator = Arc::new(move || make(shard_id));
            let snapshots = self.files.snapshots_of(shard_id);
            let is_new = prepare_log(&self.context.log.shard(shard_id), &state)
                .await
                .map_err(Failure::internal)?;
            let lease = Lease::new(is_new);
            let splits = Splits::new(self.children_of(shard_id));
            let shard = Shard::start(
                &self.context,
                shard_id,
                state,
                snapshots,
                make_evaluator,
                lease,
                splits,
            )
            .await?;

            self.groups.insert(shard.clone());
            tokio::spawn(supervise(self.clone(), shard.clone()));

            // If the node was found to be outdated while this replica was opened, all other groups
            // are already stopped. Stop this one, too.
            if self.outdated().is_some() {
                self.groups.clear();
                shard.stop().await;
            }
            Ok(shard)
        }
        .boxed()
    }
}

/// If damage has hit the records without which no group can start, returns the problem.
fn fatal_damage(state: &ShardState) -> Option<String> {
    match check_startable(state) {
        Err(error @ StorageError::Damaged(_)) => Some(error.to_string()),
        _ => None,
    }
}

/// Reopens the state of a stopped group if it may refuse all writes until then. Returns the problem
/// if damage makes it unusable.
async fn reopen_if_needed(state: Arc<ShardState>) -> Result<Option<String>, Failure> {
    if !state.newest().needs_reopening() {
        return Ok(None);
    }
    let reopening = threads::spawn_blocking(move || match state.reopen() {
        Ok(()) => Ok(fatal_damage(&state.newest())),
        Err(error @ StorageError::Damaged(_)) => Ok(Some(error.to_string())),
        Err(error) => Err(Failure::internal(error)),
    });
    reopening.await?
}
