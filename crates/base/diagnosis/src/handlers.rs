//! Work without a client, which the gateway's log of slow requests would otherwise never see.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::Failure;

/// One call by a timer, a message or a schedule.
pub struct HandlerRun<'r> {
    /// What the log shows in place of a client's method.
    pub method: &'static str,
    /// The procedure that has run.
    pub procedure: &'r str,
    /// The key with which it was called.
    pub key: &'r Bytes,
    /// How long it has occupied its shard.
    pub took: Duration,
    /// `None` if it has succeeded.
    pub failure: Option<&'r Failure>,
}
