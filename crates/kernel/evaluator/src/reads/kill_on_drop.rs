//! Stops a query on another thread once nobody waits for its result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Sets a flag when it is dropped. Each query has its own, so a late drop cannot stop the next
/// query on the same database.
#[derive(Default)]
pub struct KillOnDrop {
    killed: Arc<AtomicBool>,
}

impl KillOnDrop {
    /// Returns the flag, which the query must poll.
    pub fn flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.killed)
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.killed.store(true, Ordering::Relaxed);
    }
}
