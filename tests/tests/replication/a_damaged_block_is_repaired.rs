//! A replica with a damaged block is rebuilt from an intact one, and no request fails meanwhile.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::v1::ReadConsistency;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use serde_json::json;

const KEYS: usize = 20;
const VALUE_BYTES: usize = 8000;
const NO_SCRUB: &str = "[storage]\nscrub_kib_per_second = 0\n";

fn key(nth: usize) -> String {
    format!("key{nth:02}")
}

/// Starts three nodes with one shard.
async fn start(config: &str) -> Result<TestCluster> {
    let options = ClusterOptions {
        shards: 1,
        config: config.to_owned(),
        ..ClusterOptions::default()
    };
    TestCluster::start(options).await
}

/// Starts a cluster whose values are in table files and in no cache. Returns the values, too.
async fn filled_cluster(config: &str) -> Result<(TestCluster, Vec<Vec<u8>>)> {
    let mut cluster = start(config).await?;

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

    // The group restarts only after its old lease, and the probe may not show that yet.
    eventually("the replicas are identical", async || {
        cluster.identical_replicas(vec![1]).await
    })
    .await?;
    cluster.wait_ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn when_a_reader_meets_it() -> TestResult {
    let (mut cluster, values) = filled_cluster(NO_SCRUB).await?;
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
async fn when_a_query_over_all_users_meets_it() -> TestResult {
    const DAMAGED_NODE: u64 = 1;
    const USERS: usize = 5;
    const BLOB_BYTES: usize = 200_000;

    let mut cluster = start(NO_SCRUB).await?;
    let cirrus = CommandLine::at(cluster.endpoint(DAMAGED_NODE)?);
    let create = format!("CREATE TABLE t AS SELECT randomblob({BLOB_BYTES}) AS b");
    for nth in 0..USERS {
        let database = format!("user{nth}/notes");
        cirrus.json(&["sql", "exec", &database, &create]).await?;
    }
    cluster.identical_replicas(vec![1]).await?;

    // A running node may be about to replace the file with a compacted one.
    cluster.stop(DAMAGED_NODE).await?;
    damage_block(&cluster, DAMAGED_NODE)?;
    cluster.start_again(DAMAGED_NODE)?;
    cluster.wait_ready().await?;

    // Unlike `length` alone, `hex` reads all pages of the blob. A stale query meets the block
    // although another node leads.
    let statement = "SELECT length(hex(b)) FROM t";
    let query = [
        "sql",
        "query",
        "--all-users",
        "--consistency=stale",
        "notes",
        statement,
    ];
    let answer = cirrus.json(&query).await?;
    let rows = answer["results"][0]["rows"].as_array();
    let lengths: Vec<_> = rows.into_iter().flatten().map(|row| &row[1]).collect();
    assert_eq!(lengths, [&json!(2 * BLOB_BYTES); USERS], "{answer}");
    check_rebuilt(&mut cluster, DAMAGED_NODE).await?;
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
