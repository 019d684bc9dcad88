//! Logs failures of background work that will be tried again.

use std::fmt::Display;

use cirrus_proto::{Advice, Failure};

/// Logs a fault as an error. Other failures are normal, for example if leadership has moved or the shard is busy.
pub(crate) fn log_failure(shard_id: u32, work: impl Display, failure: &Failure) {
    match failure.advice() {
        Advice::Report => tracing::error!(shard = shard_id, %failure, "{work} failed"),
        _ => tracing::debug!(shard = shard_id, %failure, "{work} is put off"),
    }
}
