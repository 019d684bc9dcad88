//! `[procedures]`: suspension of harmful procedures, and the log lines of procedures.

use std::time::Duration;

use cirrus_evaluator::{LogSettings, SuspensionSettings};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[procedures]`: suspension of harmful procedures, and the log lines of procedures.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ProceduresSection {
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

impl ProceduresSection {
    /// Returns the settings for suspending procedures.
    pub fn suspension(&self) -> SuspensionSettings {
        SuspensionSettings {
            kills: self.suspend_after_kills,
            window: Duration::from_millis(self.suspend_window_ms),
            pause: Duration::from_millis(self.suspend_ms),
            pause_max: Duration::from_millis(self.suspend_max_ms),
        }
    }

    /// Returns the settings for keeping and streaming procedure logs.
    pub fn logs(&self) -> LogSettings {
        LogSettings {
            lines_kept: self.log_lines_kept,
            lines_per_second: self.log_lines_per_second,
            followers: self.log_followers,
        }
    }
}

impl Default for ProceduresSection {
    fn default() -> Self {
        let suspension = SuspensionSettings::default();
        let logs = LogSettings::default();
        ProceduresSection {
            suspend_after_kills: suspension.kills,
            suspend_window_ms: suspension.window.as_millis() as u64,
            suspend_ms: suspension.pause.as_millis() as u64,
            suspend_max_ms: suspension.pause_max.as_millis() as u64,
            log_lines_kept: logs.lines_kept,
            log_lines_per_second: logs.lines_per_second,
            log_followers: logs.followers,
        }
    }
}
