//! Backfills: jobs that call a procedure for each user. The catalog has each job with its progress,
//! and the catalog's leader runs them.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod operations;
mod runner;

use std::sync::Arc;

use cirrus_gateway::Gateway;

pub use self::runner::BackfillRunner;

/// Registers the methods that start, list and change backfills.
pub fn register(gateway: &mut Gateway) {
    operations::register(gateway, &Arc::new(()));
}
