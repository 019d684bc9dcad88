//! Whether the disk with a node's log works. Nodes report this in their pings, so that a node with
//! a broken disk leads no shard.

use std::time::Duration;

use cirrus_storage::NodeLog;

/// How long the disk may take for a write. A healthy disk may take seconds if it is overloaded.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// The condition of the disk with a node's log.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskHealth {
    /// How long the log has been waiting for the disk.
    pub wait: Duration,
    /// How long an fsync of the log typically takes. Zero if the node does not report it.
    pub sync_latency: Duration,
    /// Whether a write has failed. The log then refuses all writes until the node is restarted.
    pub has_failed: bool,
}

impl DiskHealth {
    pub(crate) fn of(log: &NodeLog) -> DiskHealth {
        DiskHealth {
            wait: log.waits_for(),
            sync_latency: log.sync_latency(),
            has_failed: log.failure().is_some(),
        }
    }

    /// Whether the disk has not responded for too long.
    pub fn hangs(&self) -> bool {
        self.wait > WAIT_MAX
    }

    /// Whether the disk stores nothing at present, because it hangs or has failed.
    pub fn is_unavailable(&self) -> bool {
        self.hangs() || self.has_failed
    }
}
