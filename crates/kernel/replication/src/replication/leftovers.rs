//! Drops the leftovers of splits from this node's replicas, once their logs have given them up. It
//! does not involve their groups, so a sleeping shard sleeps on.
//!
//! The replicas take turns. Both shards of a split begin with the same files, and a file frees its
//! space only when both have rewritten it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::retry::Cooldown;
use cirrus_platform::tasks::throttle;
use cirrus_storage::{DropProgress, ShardState, StorageError};
use tokio::time::Instant;

use crate::raft::splits::leftovers_in;
use crate::replication::groups::Groups;
use crate::replication::replica_files::on_state;
use crate::shard::Shard;
use crate::transport::peers::Peers;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause between two steps.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The first pause for a replica whose step has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// Runs until the groups are gone.
pub(super) async fn drop_leftovers(groups: Weak<Groups>, peers: Arc<Peers>) {
    let mut failures = BTreeMap::<u32, Cooldown>::new();

    while let Some(due_states) = groups.upgrade().map(|groups| due_states(&groups)) {
        let mut has_advanced = false;
        for (shard_id, state) in due_states {
            let began = Instant::now();
            let cooldown = failures.get(&shard_id);
            if cooldown.is_some_and(|cooldown| cooldown.is_pausing(began)) {
                continue;
            }

            match take_step(state, peers.clone()).await {
                Ok(DropProgress::Advanced) => has_advanced = true,
                // In the latter case, the replica has stopped.
                Ok(DropProgress::Blocked) | Err(StorageError::Closed) => {}
                Ok(DropProgress::NoRoom { missing_bytes }) => {
                    tracing::warn!(
                        shard = shard_id,
                        missing_bytes,
                        "the cleanup after a split waits for disk space, and deleting this shard's \
                         data frees no space until the cleanup has ended; free or add disk space"
                    );
                    let cooldown = failures.entry(shard_id).or_default();
                    cooldown.fail(Instant::now(), FAILURE_PAUSE);
                }
                Ok(DropProgress::Complete) => {
                    tracing::info!(shard = shard_id, "split: has dropped the leftovers");
                    failures.remove(&shard_id);
                }
                Err(error) => {
                    tracing::warn!(
                        shard = shard_id,
                        %error,
                        "cleanup after a split failed; retrying later"
                    );
                    let cooldown = failures.entry(shard_id).or_default();
                    cooldown.fail(Instant::now(), FAILURE_PAUSE);
                }
            }
            throttle(began, PAUSE_MAX).await;
        }

        if !has_advanced {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }
}

/// Returns the states that have leftovers to drop, by shard. They are weak, since waiting for a
/// turn must not keep a replica from being closed.
fn due_states(groups: &Groups) -> BTreeMap<u32, Weak<ShardState>> {
    let mut states = BTreeMap::new();
    for (shard_id, shard) in groups.all() {
        if is_due(&shard) {
            states.insert(shard_id, Arc::downgrade(shard.state()));
        }
    }
    states
}

fn is_due(shard: &Shard) -> bool {
    // A replica whose head is unreadable is rebuilt first.
    let Ok(Some(own_slots)) = shard.own_slots() else {
        return false;
    };
    let has_given_up_leftovers = !own_slots.has_leftovers;
    has_given_up_leftovers && own_slots.kept_slots != shard.state().cleaned_slots()
}

async fn take_step(
    state: Weak<ShardState>,
    peers: Arc<Peers>,
) -> Result<DropProgress, StorageError> {
    on_state(&state, move |state| {
        // The last step may have ended after the last regular look.
        let space = peers.space();
        space.look();

        // The shard's cached slots may be ahead of the state. Only the state itself may say what it
        // has given up.
        let pinned = state.pin();
        let leftovers = leftovers_in(&pinned.snapshot())?;
        match leftovers {
            Some(leftovers) => pinned.drop_leftovers(leftovers, space.room_for_compaction()),
            None => Ok(DropProgress::Blocked),
        }
    })
    .await
}
