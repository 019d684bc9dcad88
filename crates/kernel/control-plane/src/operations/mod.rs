//! The control plane's methods, each with the right that it needs.

mod cluster;
mod logs;
mod procedures;
mod top;
mod verification;

use std::sync::Arc;

use cirrus_evaluator::ProcedureSettings;
use cirrus_gateway::Gateway;
use cirrus_limiter::Limiter;

use crate::ControlPlane;

/// Each of them makes all nodes work.
const READS_OF_METRICS_MAX: usize = 16;

/// The work of which a node runs only so much at a time.
pub(crate) struct Capacity {
    metrics: Limiter,
    verifications: Limiter,
    log_subscribers: Limiter,
}

impl Capacity {
    pub(crate) fn new(procedures: &ProcedureSettings) -> Capacity {
        Capacity {
            metrics: Limiter::with_metric("reads of metrics", READS_OF_METRICS_MAX),
            // More would not be faster, because a node hashes only one replica at a time.
            verifications: Limiter::with_metric("verifications", 1),
            log_subscribers: Limiter::with_metric("log followers", procedures.log_followers),
        }
    }
}

impl ControlPlane {
    /// Registers the methods about the cluster, its libraries and its schedules.
    pub fn register(self: &Arc<Self>, gateway: &mut Gateway) {
        cluster::register(gateway, self);
        procedures::register(gateway, self);
        top::register(gateway, self);
    }
}
