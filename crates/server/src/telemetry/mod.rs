//! What a node tells its operator: its log, its metrics and its traces.

pub(crate) mod debugging;
mod log_filter;
mod log_queue;
mod log_ring;
pub(crate) mod logging;
pub(crate) mod memory;
pub(crate) mod metrics;
mod process;
pub(crate) mod traces;
