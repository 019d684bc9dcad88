//! The section `[procedures]` of a node's configuration. A field's name is the key that operators
//! write, and `cirrus config` prints its comment.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[procedures]`: suspension of harmful procedures, and the log lines of procedures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ProcedureSettings {
    /// Number of killed calls after which a node suspends a procedure. The node considers only the
    /// procedure's latest calls: twice this number. 0: the node never suspends a procedure.
    pub suspend_after_kills: u32,
    /// Length of the period in which killed calls count, in milliseconds. Calls that were killed
    /// earlier are ignored.
    pub suspend_window_ms: u64,
    /// How long a procedure is suspended before the node runs one call as a test, in milliseconds.
    /// The time doubles whenever the test call is killed, too.
    pub suspend_ms: u64,
    /// Maximum length of a suspension, in milliseconds.
    pub suspend_max_ms: u64,
    /// Number of log lines from procedure calls that the node keeps in memory.
    pub log_lines_kept: usize,
    /// Maximum number of procedures' log lines that this node sends per second to each client that
    /// follows them.
    pub log_lines_per_second: u32,
    /// Maximum number of clients that may follow the log lines of procedures on this node. Clients
    /// that are connected to other nodes count, too.
    pub log_followers: usize,
}

impl ProcedureSettings {
    /// The default settings, which the documentation lists.
    pub const DEFAULT: ProcedureSettings = ProcedureSettings {
        suspend_after_kills: 5,
        suspend_window_ms: 60_000,
        suspend_ms: 10_000,
        suspend_max_ms: 300_000,
        log_lines_kept: 1000,
        log_lines_per_second: 1000,
        log_followers: 64,
    };

    /// Returns how long a killed call counts.
    pub(crate) fn suspend_window(&self) -> Duration {
        Duration::from_millis(self.suspend_window_ms)
    }

    /// Returns the length of a suspension's first pause.
    pub(crate) fn first_pause(&self) -> Duration {
        Duration::from_millis(self.suspend_ms)
    }

    /// Returns the length beyond which a pause does not grow.
    pub(crate) fn longest_pause(&self) -> Duration {
        Duration::from_millis(self.suspend_max_ms)
    }
}

impl Default for ProcedureSettings {
    fn default() -> Self {
        Self::DEFAULT
    }
}
