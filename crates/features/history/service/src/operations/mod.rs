//! The methods about the history, each with the right that it needs.

mod backups;
mod changes;
mod past;

use std::sync::Arc;

use cirrus_gateway::Gateway;

use crate::History;

impl History {
    /// Registers the methods about backups, restores, recoveries, the past, and changes.
    pub fn register(self: &Arc<Self>, gateway: &mut Gateway) {
        backups::register(gateway, self);
        past::register(gateway, self);
        changes::register(gateway, self);

        // A cancelled restore must first empty the cluster.
        gateway.await_at_stop(&self.running_restores);
    }
}
