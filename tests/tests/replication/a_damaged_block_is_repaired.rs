//! A replica with a damaged block is rebuilt from an intact one, and no request fails meanwhile.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::v1::ReadConsistency;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

const KEYS: usize = 20;
const VALUE_BYTES: usize = 8000;

fn key(nth: usize) -> String {
    format!("key{nth:02}")
}

/// Starts three nodes with one shard, whose values are in table files and in no cache. Returns the
/// values, too.
async fn filled_cluster(config: &str) -> Result<(TestCluster, Vec<Vec<u8>>)> {
    let options = ClusterOptions {
        shards: 1,
        config: config.to_owned(),
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(options).await?;

    let mut values = Vec::new();
    for nth in 0..KEYS {
        let value: Vec<u8> = (0..VALUE_BYTES).map(|_| rand::random()).collect();
        cluster.node(1)?.put(&key(nth), value.clone()).await?;
        values.push(value);
    }
    cluster.identical_replicas(vec![1]).await?;

    cluster.stop_all().await?;
    for node_id in cluster.node_ids() {
        cluster.start_again(node_id)?;
    }
    cluster.wait_ready().await?;
    Ok((cluster, values))
}

/// Returns the table files below a directory, with their sizes first.
fn table_files(directory: &Path) -> Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(table_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "sst") {
            files.push((std::fs::metadata(&path)?.len(), path));
        }
    }
    Ok(files)
}

/// Overwrites some bytes in the middle of a node's largest table file.
fn damage_block(cluster: &TestCluster, node_id: u64) -> Result<()> {
    let files = table_files(&cluster.data_directory(node_id)?.join("shards/1"))?;
    let (bytes, path) = files.into_iter().max().context("there is no table file")?;
    let file = std::fs::File::options().write(true).open(path)?;
    Ok(file.write_all_at(&[0xff; 16], bytes / 2)?)
}

/// Reads each value once through a node, without retries.
async fn check_values(
    cluster: &TestCluster,
    node_id: u64,
    values: &[Vec<u8>],
    consistency: ReadConsistency,
) -> Result<()> {
    let node = cluster.node(node_id)?;
    for (nth, value) in values.iter().enumerate() {
        let found = node.get(&key(nth), consistency).await?;
        ensure!(found.value == *value, "{} has another value", key(nth));
    }
    Ok(())
}

async fn check_rebuilt(cluster: &mut TestCluster, node_id: u64) -> Result<()> {
    eventually("the replica is rebuilt", async || {
        let rebuilt = cluster.metric(node_id, "cirrus_replicas_rebuilt_total");
        ensure!(rebuilt.await? > 0.0, "node {node_id} has rebuilt nothing");
        Ok(())
    })
    .await?;
    cluster.wait_ready().await?;
    cluster.identical_replicas(vec![1]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn when_a_reader_meets_it() -> TestResult {
    let (mut cluster, values) = filled_cluster("[storage]\nscrub_kib_per_second = 0\n").await?;
    let leader = cluster.leader_of_shard(1).await?;
    damage_block(&cluster, leader)?;

    let follower = leader % 3 + 1;
    check_values(&cluster, follower, &values, ReadConsistency::Linearizable).await?;
    // These reads meet the block if the leadership has just moved for another reason.
    check_values(&cluster, leader, &values, ReadConsistency::Stale).await?;
    check_rebuilt(&mut cluster, leader).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn when_only_the_scrub_can_find_it() -> TestResult {
    let (mut cluster, values) = filled_cluster("[storage]\nscrub_interval_seconds = 1\n").await?;
    let follower = cluster.leader_of_shard(1).await? % 3 + 1;
    // From now on, the block cache hides the damage from readers.
    check_values(&cluster, follower, &values, ReadConsistency::Stale).await?;
    damage_block(&cluster, follower)?;

    check_rebuilt(&mut cluster, follower).await?;
    check_values(&cluster, follower, &values, ReadConsistency::Stale).await?;
    Ok(())
}
