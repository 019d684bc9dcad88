//! `[log]`: the filter and format of the node's log.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[log]`: the filter and format of the node's log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LogSection {
    /// The log level, as a filter in the syntax of the Rust library `tracing`. With
    /// "info,openraft=error,cirrus_gateway=debug", each request has a span with its shard and
    /// request id.
    pub filter: String,
    /// The format of the log: text or JSON.
    pub format: LogFormat,
    /// The file to which the log is appended. SIGHUP reopens the file, for example after logrotate
    /// has renamed it. Empty: standard error.
    pub file: String,
    /// The duration from which a request is logged as slow, in milliseconds. The node logs up to
    /// ten slow requests a second, without their keys and values. 0: every request counts as slow.
    pub slow_request_ms: u64,
}

/// The format of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One line of text.
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for LogSection {
    fn default() -> Self {
        // These two modules report an error for each message that arrives while a group stops. A
        // group that fails is logged anyway.
        let filter =
            "info,openraft=error,openraft::raft::raft_inner=off,openraft::raft::stream_append=off";
        LogSection {
            filter: filter.to_owned(),
            format: LogFormat::Text,
            file: String::new(),
            slow_request_ms: 50,
        }
    }
}
