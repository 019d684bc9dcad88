//! Whether the disk with a node's log works. Nodes report this in their pings, so that a node with a broken disk leads no shard.

use std::sync::Weak;
use std::time::Duration;

use cirrus_storage::NodeLog;

use crate::replication::groups::Groups;

/// How long the disk may take for a write. A healthy disk may take seconds if it is overloaded.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// How often to check whether the log has failed.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// The condition of the disk with a node's log.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskHealth {
    /// How long the log has been waiting for the disk.
    pub wait: Duration,
    /// Whether a write has failed. The log then refuses all writes until the node is restarted.
    pub has_failed: bool,
}

impl DiskHealth {
    pub(crate) fn of(log: &NodeLog) -> DiskHealth {
        DiskHealth { wait: log.waits_for(), has_failed: log.failure().is_some() }
    }

    /// Whether the disk has not responded for too long.
    pub fn hangs(&self) -> bool {
        self.wait > WAIT_MAX
    }
}

/// Stops every group once the log has failed. An idle group would not notice the failure, and would keep its leadership.
pub(crate) async fn stop_groups_if_log_fails(groups: Weak<Groups>) {
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Some(groups) = groups.upgrade() else { return };
        if groups.has_log_failed() {
            futures::future::join_all(groups.all().values().map(|shard| shard.stop())).await;
            return;
        }
    }
}
