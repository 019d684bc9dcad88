//! The methods about the history, each with the right that it needs.

mod backups;
mod changes;
mod past;

use std::sync::Arc;

use cirrus_gateway::Gateway;
use cirrus_limiter::Limiter;

use crate::History;
use crate::changes::watchers::Watchers;

/// Each read of the past may hold hundreds of megabytes in memory.
const READS_OF_THE_PAST_MAX: usize = 4;
const RESTORES_MAX: usize = 8;

/// The work of which a node runs only so much at a time.
pub(crate) struct Capacity {
    past: Limiter,
    restores: Limiter,
}

impl Capacity {
    pub(crate) fn new() -> Capacity {
        Capacity {
            past: Limiter::with_metric("reads of the past", READS_OF_THE_PAST_MAX),
            restores: Limiter::with_metric("restores", RESTORES_MAX),
        }
    }
}

impl History {
    /// Registers the methods about backups, restores, recoveries, the past, and changes.
    pub fn register(self: &Arc<Self>, gateway: &mut Gateway) {
        backups::register(gateway, self);
        past::register(gateway, self);

        let service = changes::Service {
            watchers: Watchers::new(gateway, &self.changes),
            capacity: self.watchers.clone(),
        };
        changes::register(gateway, &Arc::new(service));

        // A cancelled restore must first empty the cluster.
        gateway.await_at_stop(&self.capacity.restores);
    }
}
