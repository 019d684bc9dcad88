//! A reader never gives its snapshot of the catalog back, like a call whose stack the quarantine
//! has abandoned. The replica takes it back a minute after the next one.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::Reason;

use super::cluster::Cluster;
use crate::progress::PATIENCE;

const NODE: usize = 1;
/// How long a snapshot stays readable after the next one.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Covers the upload, and the pause between two looks for overdue snapshots.
const TOLERANCE: Duration = Duration::from_secs(5);

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let node = cluster.node(NODE).context("the node is off")?;
    let borrowing = async move { node.evaluators().catalog().current() };
    let snapshot = cluster.block_on_node(NODE, borrowing)??;
    let read = || snapshot.read(|_| Ok(()));

    // A node takes the next snapshot whenever its catalog changes, to look for new rights.
    let client = cluster.client(NODE, PATIENCE)?;
    cluster.block_on(async move { client.upload("app", "function f() end").await })??;

    cluster.run_for(GRACE_PERIOD - TOLERANCE)?;
    read().context("the snapshot was taken back too early")?;

    cluster.within(2 * TOLERANCE, "the snapshot is taken back", |_| {
        read().is_err()
    })?;
    let refusal = read().err().context("the snapshot is readable again")?;
    ensure!(refusal.reason == Reason::NotReady, "{refusal:?}");
    Ok(())
}
