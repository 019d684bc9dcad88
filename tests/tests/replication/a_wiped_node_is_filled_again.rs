//! A node that lost its data restarts with the same command line. It does not vote under its old
//! identity. The others automatically send it the data again while clients write, and no
//! acknowledged write is lost.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use anyhow::{Context as _, ensure};
use cirrus_client::Client;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::placement::check_replicated;
use cirrus_tests::tier::size;
use cirrus_tests::wait::eventually;
use cirrus_tests::writers::Writers;

/// Keeps the log so short that the lost data cannot be recovered from it. The node must receive a
/// snapshot.
const SHORT_LOG: &str = "[replication]\nsnapshot_log_entries = 200\nkeep_log_entries = 50\n";

async fn put(client: &Client, number: usize) -> anyhow::Result<()> {
    client.put(format!("key{number}"), vec![7; 100]).await?;
    Ok(())
}

async fn assert_all_there(client: &Client, numbers: Vec<i64>) -> anyhow::Result<()> {
    for number in numbers {
        let found = client.get(format!("key{number}")).await?;
        ensure!(
            found.is_some(),
            "write {number} was acknowledged and is lost"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_in_turn_loses_its_disk_while_clients_write() -> TestResult {
    let options = ClusterOptions {
        shards: 2,
        config: SHORT_LOG.to_owned(),
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    let writer = client.clone();
    let writers = Writers::start(8, move |_, number| {
        let client = writer.clone();
        async move { put(&client, number).await }
    });
    // Each node loses its data once, even node 1, which chose the cluster's id.
    for node_id in cluster.node_ids() {
        writers.wait_for(500).await?;
        cluster.kill9(node_id).await?;
        cluster.wipe(node_id)?;
        writers.wait_for(size(50, 200)).await?;
        cluster.start_again(node_id)?;
        eventually("the node is ready", async || {
            let (code, reason) = cluster.http_get(node_id, "/readyz").await?;
            ensure!(code == 200, "{reason}");
            Ok(())
        })
        .await?;
        // Once a node is ready, operators may stop another one, so this node must vote again.
        for shard in cluster.node(node_id)?.status().await?.shards {
            assert!(
                shard.voters.contains(&node_id),
                "node {node_id} has no vote in shard {}",
                shard.shard_id
            );
        }
        cluster.wait_ready().await?;
    }
    let made = writers.end().await?;
    eventually("all replicas are the same", async || {
        cluster.identical_replicas(vec![]).await
    })
    .await?;
    assert_all_there(&client, made.numbers_of(|_| true)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_wiped_nodes_never_make_a_quorum_that_has_forgotten() -> TestResult {
    // With these timeouts, a wrong quorum would have time to form during the pauses below.
    let mut cluster = TestCluster::start(ClusterOptions::failover(1)).await?;
    let is_kept = async |cluster: &TestCluster| {
        let stale = cluster
            .node(1)?
            .get("key", cirrus_proto::v1::ReadConsistency::Stale)
            .await?;
        ensure!(stale.value == "kept", "{stale:?}");
        Ok(())
    };
    cluster.client(true).await?.put("key", "kept").await?;
    // A stop flushes the value to node 1's state. Otherwise, it could not serve the value after its
    // restart, without a majority.
    eventually("node 1 has the value", async || is_kept(&cluster).await).await?;
    cluster.stop(1).await?;
    // After two of three disks are lost, one node has the only copy of the data, but cannot know
    // that.
    cluster.kill9_all().await?;
    cluster.wipe(2)?;
    cluster.wipe(3)?;
    for node_id in [2, 3] {
        cluster.start_again(node_id)?;
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    for node_id in [2, 3] {
        let answer = cluster.node(node_id)?.put("key", "replaced").await;
        assert!(answer.is_err(), "node {node_id} took a write: {answer:?}");
    }
    cluster.start_again(1)?;
    eventually("node 1 serves its copy", async || is_kept(&cluster).await).await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    is_kept(&cluster)
        .await
        .context("the last copy is left alone")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_that_a_shard_needs_is_not_given_up_while_a_disk_is_unmounted() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        ..ClusterOptions::default()
    })
    .await?;
    // With five nodes, the catalog keeps its majority, and could admit the two empty nodes.
    cluster.add_node(4, &[]).await?;
    cluster.add_node(5, &[]).await?;
    let client = cluster.client(true).await?;
    let status = eventually("nothing moves", async || {
        check_replicated(&client, &[1, 2, 3, 4, 5]).await
    })
    .await?;
    client.put("key", "kept").await?;
    let mut disks = Vec::new();
    for &node_id in &status.shards[1].voters[1..] {
        cluster.kill9(node_id).await?;
        let mount = cluster.data_directory(node_id)?.to_owned();
        std::fs::rename(&mount, mount.with_extension("disk"))?;
        disks.push((node_id, mount));
    }
    for (node_id, mount) in &disks {
        cluster.start_again(*node_id)?;
        eventually("the node is refused", async || {
            let (_, why) = cluster.http_get(*node_id, "/readyz").await?;
            ensure!(
                why.contains("no quorum in shard 1. Mount the node's disk"),
                "{why}"
            );
            Ok(())
        })
        .await?;
        cluster.kill9(*node_id).await?;
        cluster.wipe(*node_id)?;
        std::fs::rename(mount.with_extension("disk"), mount)?;
    }
    for (node_id, _) in disks {
        cluster.start_again(node_id)?;
    }
    assert_eq!(client.get("key").await?, Some("kept".into()));
    Ok(())
}
