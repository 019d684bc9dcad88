//! A setting without effect, which configurations of version 0.3 may have (docs/decisions/0153).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How version 0.3 had the kernel schedule the node's threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Scheduling {
    /// The node's threads are scheduled like those of any other process.
    #[default]
    Normal,
    /// The same, but the node logs a warning.
    Batch,
}
