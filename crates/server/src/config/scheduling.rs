//! The policy by which the kernel schedules a node's threads.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How the kernel schedules the node's threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Scheduling {
    /// The node's threads are scheduled like those of any other process.
    #[default]
    Normal,
    /// A thread that wakes up does not interrupt a running one (`SCHED_BATCH` in sched(7)). For
    /// machines that run nothing but Cirrus nodes.
    Batch,
}
