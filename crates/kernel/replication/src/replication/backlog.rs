//! Tells the node's [disk reserve](crate::health::disk_space) how much space the waiting
//! compactions need.
//!
//! If writes arrive faster than RocksDB compacts them, flushed files pile up, and RocksDB merges
//! them all in one compaction. That compaction frees its input only at its end, and may be far
//! larger than any fixed reserve.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_storage::{ShardState, StorageError};

use crate::replication::groups::Groups;
use crate::transport::peers::Peers;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the groups are gone. The node runs up to `compaction_threads` compactions at a time.
pub(super) async fn watch_backlog(
    groups: Weak<Groups>,
    peers: Arc<Peers>,
    compaction_threads: usize,
) {
    let mut backlog_bytes = 0;
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Some(shards) = groups.upgrade().map(|groups| groups.all()) else {
            return;
        };

        // A sleeping shard gets no new backlog, but it may still have an old one.
        let mut states = Vec::new();
        for shard in shards.into_values() {
            if backlog_bytes > 0 || !shard.is_asleep() {
                states.push(Arc::downgrade(shard.state()));
            }
        }

        // This may block if the disk hangs.
        let measuring = threads::spawn_blocking(move || measure(&states, compaction_threads));
        let measured = measuring
            .await
            .unwrap_or_else(|error| Err(StorageError::Failed(error.to_string())));
        match measured {
            Ok(bytes) => backlog_bytes = bytes,
            Err(error) => tracing::warn!(
                %error,
                "cannot measure the waiting compactions; check this node's disk"
            ),
        }
        peers.space().note_backlog(backlog_bytes);
    }
}

/// Returns the input size of the largest waiting compactions that can run at the same time.
fn measure(states: &[Weak<ShardState>], compaction_threads: usize) -> Result<u64, StorageError> {
    let mut sizes = Vec::new();
    for state in states.iter().filter_map(Weak::upgrade) {
        sizes.push(state.compaction_backlog_bytes()?);
    }
    sizes.sort_unstable();
    Ok(sizes.iter().rev().take(compaction_threads).sum())
}
