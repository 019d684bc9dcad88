//! Sends the clients of a node without a quorum elsewhere.
//!
//! Readiness would be too strict for this: one shard without a leader would take all nodes out of
//! the load balancer.

use std::time::Duration;

use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::Error;

use crate::backend::Backend;
use crate::command::Command;
use crate::session::Session;

const EXPLANATION: &str = "this node has no contact with a quorum of its cluster; connect to \
                           another node";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A subscriber that is disconnected misses messages, so a slow election gets this many checks.
const FAILED_CHECKS_MAX: u32 = 3;

/// Without a quorum, refuses the commands by which load balancers and clients judge a server.
pub(crate) fn check_health(session: &Session, command: &Command) -> Result<(), Error> {
    let is_health_check = matches!(command.spec.name, "ping" | "role" | "info");
    if !is_health_check || !session.backend().is_cut_off() {
        return Ok(());
    }

    let code = if session.is_cluster() {
        "CLUSTERDOWN"
    } else {
        "MASTERDOWN"
    };
    Err(Error::Reply(format!("{code} {EXPLANATION}").into()))
}

/// Waits until the node has been without a quorum for some seconds.
pub(crate) async fn lost(backend: &dyn Backend) -> Failure {
    let mut failed_checks = 0;
    while failed_checks < FAILED_CHECKS_MAX {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if backend.is_cut_off() {
            failed_checks += 1;
        } else {
            failed_checks = 0;
        }
    }
    Failure::new(Reason::NoLeader, EXPLANATION)
}
