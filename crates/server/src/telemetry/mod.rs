//! What a node tells its operator: its log, its metrics and its traces.

mod log_queue;
pub(crate) mod logging;
pub(crate) mod memory;
pub(crate) mod metrics;
pub(crate) mod process;
pub(crate) mod traces;
