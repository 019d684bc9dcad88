//! Other programs fill all disks completely, so that a flush fails on each replica. A simulated
//! store then refuses all writes for good, as RocksDB may.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;

use super::SHARD;
use super::cluster::{Cluster, NODES};
use crate::progress::PATIENCE;
use crate::time;

/// Each replica must be due for a flush at once. A follower that has noticed its full disk takes no
/// more entries, and so would never reach a higher number.
pub(super) const ENTRIES_PER_FLUSH: u64 = 1;
const KEY_COUNT: u64 = 60;
/// Longer than the attempts that a group gets after any other failure.
const FULL_TIME: Duration = Duration::from_secs(30);
/// Covers the pause between two attempts to restart a group, and an election.
const RESUMES_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    cluster.block_on(write_keys(client.clone()))??;

    cluster.fill_disks();
    // A full disk admits only deletions.
    let deleting = cluster.spawn(delete_keys(client.clone()));
    cluster.within(PATIENCE, "a quorum of replicas has failed", |cluster| {
        cluster.counter("cirrus_group_failures_total") >= 2
    })?;
    cluster.run_for(FULL_TIME)?;

    let reasons = NODES.map(|id| cluster.host(id).not_ready().unwrap_or_default());
    let is_honest = |reason: &&String| reason.contains("the disk is full");
    ensure!(
        reasons.iter().filter(is_honest).count() >= 2,
        "the nodes report {reasons:?}"
    );

    for id in NODES {
        cluster.host(id).disk.leave_free(None);
    }
    let freed_at = time::now();
    let writer = client.clone();
    cluster.block_on(async move { while writer.put("after", "").await.is_err() {} })?;
    cluster.check("writes resume", time::now() - freed_at, RESUMES_WITHIN)?;

    cluster.block_on(deleting)??;
    cluster.block_on(check_keys(client))??;
    for id in NODES {
        let node = cluster.node(id).context("the node is off")?;
        let shard = node.replication().shard(SHARD).context("no replica")?;
        cluster.block_on_node(id, async move { shard.state().flush() })??;
    }
    Ok(())
}

async fn write_keys(client: Client) -> Result<()> {
    for number in 0..KEY_COUNT {
        client.put(format!("deleted{number}"), "").await?;
    }
    client.put("kept", "before").await?;
    Ok(())
}

async fn delete_keys(client: Client) {
    for number in 0..KEY_COUNT {
        while client.delete(format!("deleted{number}")).await.is_err() {}
    }
}

async fn check_keys(client: Client) -> Result<()> {
    let kept = client.get("kept").await?;
    ensure!(kept.as_deref() == Some(b"before"), "found {kept:?}");

    for number in 0..KEY_COUNT {
        let found = client.get(format!("deleted{number}")).await?;
        ensure!(found.is_none(), "key {number} is back");
    }
    Ok(())
}
