//! What Redis's clients are told about the time and about all keys is true on every node.

use anyhow::Result;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::redis::{RedisClient, show};

/// Asks for the time in one pipeline, and returns the answers in microseconds.
async fn times(mut redis: RedisClient) -> Result<Vec<u64>> {
    const COUNT: usize = 300;
    redis.send(&"TIME\n".repeat(COUNT)).await?;

    let mut times = Vec::new();
    for _ in 0..COUNT {
        let reply = redis.read().await?;
        let seconds: u64 = show(&reply.elements()[0]).parse()?;
        let microseconds: u64 = show(&reply.elements()[1]).parse()?;
        times.push(seconds * 1_000_000 + microseconds);
    }
    Ok(times)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_rises_strictly_across_nodes_and_leaders() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions::failover(1)).await?;
    let mut seen = Vec::new();
    for node_id in 1..=3 {
        seen.extend(times(cluster.redis(node_id).await?).await?);
    }

    let leader = cluster.leader_of_shard(1).await?;
    cluster.kill9(leader).await?;
    seen.extend(times(cluster.redis(leader % 3 + 1).await?).await?);
    assert!(seen.is_sorted_by(|earlier, later| earlier < later));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_on_one_master_leaves_no_key_on_any() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        config: "[redis]\ncluster = true\n".to_owned(),
        ..Default::default()
    })
    .await?;
    cluster.wait_spread().await?;
    let client = cluster.client(true).await?;
    for number in 0..30 {
        client.put(format!("key{number}"), "v").await?;
    }

    cluster.redis(1).await?.expect("FLUSHALL", "OK").await?;
    for number in 0..30 {
        assert_eq!(client.get(format!("key{number}")).await?, None);
    }
    Ok(())
}
