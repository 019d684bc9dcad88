//! The files of the node's replicas, and who may open, replace or delete them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::{Disk, threads};
use cirrus_proto::Failure;
use cirrus_storage::{ShardState, SharedResources, StorageError, remove_directory};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::log::join_blocking;

/// How long reads may continue on a replica that is being replaced.
const RETIRED_WITHIN: Duration = Duration::from_secs(10);
const RETIRED_PAUSE: Duration = Duration::from_millis(10);

/// The directories `shards/N/` and `snapshots/N/`.
pub(super) struct ReplicaFiles {
    data_dir: PathBuf,
    disk: Arc<dyn Disk>,
    resources: SharedResources,
    /// The shards whose replicas were removed, but may still have files.
    undeleted: Mutex<BTreeSet<u32>>,
    /// The states of replicas that have stopped for good, but are still being read.
    retired: Mutex<BTreeMap<u32, Arc<ShardState>>>,
    /// Held while a replica is being started, so that no replica is started twice. A parent may
    /// wait for its child's lock.
    locks: Mutex<HashMap<u32, Arc<tokio::sync::Mutex<()>>>>,
}

impl ReplicaFiles {
    pub(super) fn new(data_dir: PathBuf, disk: Arc<dyn Disk>, resources: SharedResources) -> Self {
        ReplicaFiles {
            data_dir,
            disk,
            resources,
            undeleted: Default::default(),
            retired: Default::default(),
            locks: Default::default(),
        }
    }

    pub(super) fn reserved_files(&self) -> usize {
        self.resources.reserved_files()
    }

    pub(super) fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub(super) fn resources(&self) -> &SharedResources {
        &self.resources
    }

    pub(super) fn state_of(&self, shard_id: u32) -> PathBuf {
        self.data_dir.join("shards").join(shard_id.to_string())
    }

    /// Returns the folder for temporary copies of states, which is cleared at every start.
    pub(super) fn snapshots(&self) -> PathBuf {
        self.data_dir.join("snapshots")
    }

    pub(super) fn snapshots_of(&self, shard_id: u32) -> PathBuf {
        self.snapshots().join(shard_id.to_string())
    }

    /// Waits until nobody else starts or removes the shard's replica.
    pub(super) async fn lock_replica(&self, shard_id: u32) -> tokio::sync::OwnedMutexGuard<()> {
        let lock = self.locks.lock().entry(shard_id).or_default().clone();
        lock.lock_owned().await
    }

    /// Keeps the state of a replica that has stopped for good, until [`Self::close_retired`]
    /// succeeds.
    pub(super) fn retire(&self, shard_id: u32, state: Arc<ShardState>) {
        self.retired.lock().insert(shard_id, state);
    }

    /// Waits for the last reader of a retired replica, if there is one, and closes its files. Only
    /// then may they be deleted or replaced.
    pub(super) async fn close_retired(&self, shard_id: u32) -> Result<(), Failure> {
        let deadline = Instant::now() + RETIRED_WITHIN;
        loop {
            let Some(state) = self.retired.lock().remove(&shard_id) else {
                return Ok(());
            };
            match Arc::try_unwrap(state) {
                // Closing flushes the state. It must not hold up this thread, nor go on elsewhere
                // while the files are deleted.
                Ok(state) => {
                    return threads::spawn_blocking(move || drop(state))
                        .await
                        .map_err(Failure::internal);
                }
                // A reader still has the state, so put it back.
                Err(shared) => self.retire(shard_id, shared),
            }

            if Instant::now() > deadline {
                return Err(Failure::internal(format!(
                    "cannot close the old replica of shard {shard_id} yet, because a read is still \
                     running"
                )));
            }
            tokio::time::sleep(RETIRED_PAUSE).await;
        }
    }

    /// Deletes a shard's state. Until that has succeeded, the shard counts as undeleted.
    pub(super) async fn remove_state(&self, shard_id: u32) -> Result<(), Failure> {
        let disk = self.disk.clone();
        let directory = self.state_of(shard_id);
        self.undeleted.lock().insert(shard_id);
        let removing = threads::spawn_blocking(move || remove_directory(&*disk, &directory));
        join_blocking(removing).await.map_err(Failure::internal)?;
        self.undeleted.lock().remove(&shard_id);
        Ok(())
    }

    /// Whether deleting a state has begun, but has not succeeded.
    pub(super) fn is_undeleted(&self, shard_id: u32) -> bool {
        self.undeleted.lock().contains(&shard_id)
    }
}

/// Works with a state on a thread for blocking work. Fails with `Closed` if the state is gone.
pub(super) async fn on_state<T: Send + 'static>(
    state: &Weak<ShardState>,
    work: impl FnOnce(&ShardState) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let state = state.clone();
    let working = threads::spawn_blocking(move || {
        let state = state.upgrade().ok_or(StorageError::Closed)?;
        work(&state)
    });
    working
        .await
        .map_err(|error| StorageError::Failed(error.to_string()))?
}
