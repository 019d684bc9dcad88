//! Checks the conditions that nodes record for their alerts.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::cluster::{Cluster, NODES};
use crate::progress::PATIENCE;
use crate::time;

const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// A leader is overdue after three seconds of silence.
const RAISED_WITHIN: Duration = Duration::from_secs(6);

/// Returns the names of the critical conditions that a node sees; none if it does not run.
fn critical_at(cluster: &mut Cluster, id: usize) -> Result<Vec<String>> {
    let Some(node) = cluster.node(id) else {
        return Ok(Vec::new());
    };
    let mut findings =
        cluster.block_on_node(id, async move { node.control().status.own_findings() })?;
    findings.retain(|finding| finding.is_critical());
    Ok(findings.into_iter().map(|found| found.condition).collect())
}

/// Starts a node that has stopped. Fails if any node sees a critical condition until it is ready.
pub(super) fn start_without_alarm(cluster: &mut Cluster, returning: usize) -> Result<()> {
    let deadline = time::now() + PATIENCE;
    cluster.switch_on(&[returning])?;
    while cluster.not_ready(returning).is_some() {
        for id in NODES {
            let critical = critical_at(cluster, id)?;
            ensure!(critical.is_empty(), "node {id} raises {critical:?}");
        }
        ensure!(time::now() < deadline, "node {returning} is not ready");
        cluster.run_for(LOOK_INTERVAL)?;
    }
    cluster.start_again(&[])
}

/// Checks that a node which has just lost its majority raises that as critical.
pub(super) fn check_raises_no_leader(cluster: &mut Cluster, id: usize) -> Result<()> {
    cluster.run_for(RAISED_WITHIN)?;
    let critical = critical_at(cluster, id)?;
    ensure!(critical == ["no_leader"], "node {id} raises {critical:?}");
    Ok(())
}
