//! What Redis's clients are told about the time and about all keys is true on every node.

use anyhow::Result;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::redis::{RedisClient, show};
use cirrus_tests::wait::eventually;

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

/// Stores 3,000 keys, which is enough for the leader to keep their count.
async fn fill(redis: &mut RedisClient) -> Result<()> {
    for round in 0..6 {
        let pairs = String::from_iter((0..500).map(|number| format!(" k{round}-{number} v")));
        redis.expect(&format!("MSET{pairs}"), "OK").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dbsize_follows_writes_expiry_a_split_and_an_erasure() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        encrypted: true,
        ..Default::default()
    })
    .await?;
    let mut redis = cluster.redis(1).await?;
    fill(&mut redis).await?;
    redis.expect("DBSIZE", "3000").await?;

    redis
        .expect("SET k0-0 w\nDEL k0-1 k0-2\nPUBLISH c m\nDBSIZE", "2998")
        .await?;
    cluster.client(true).await?.put("{db0}grpc", "v").await?;
    redis.expect("DBSIZE", "2999").await?;

    redis.call("PEXPIRE grpc 200\nDBSIZE").await?;
    eventually("the key has expired", async || {
        redis.expect("EXISTS grpc", "0").await
    })
    .await?;
    redis.expect("DBSIZE", "2998").await?;

    cluster.change(&["split", "--to", "4"]).await?;
    redis.expect("MOVE k1-0 1\nDBSIZE", "2997").await?;

    let cirrus = cluster.command_line();
    cirrus.succeeds(&["erase-user", "db0", "--yes"]).await?;
    redis.expect("DBSIZE", "0").await?;
    fill(&mut redis).await?;
    Ok(redis.expect("DBSIZE", "3000").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_leave_out_what_the_caller_may_not_read() -> TestResult {
    let cluster = TestCluster::secure(1, 2, "").await?;
    let wide = cluster.account("wide", &["allow read,write"]).await?;
    let rules = ["allow read user=db0", "deny read prefix={db0}k0"];
    let narrow = cluster.account("narrow", &rules).await?;

    let mut redis = cluster.redis(1).await?;
    redis.expect(&format!("AUTH {wide}"), "OK").await?;
    fill(&mut redis).await?;
    redis.expect("COPY k1-0 k DB 1\nDBSIZE", "3000").await?;

    redis
        .expect(&format!("AUTH {narrow}\nDBSIZE"), "2500")
        .await?;
    let info = show(&redis.call("INFO keyspace").await?);
    assert!(
        info.contains("db0:keys=2500,") && !info.contains("db1"),
        "{info}"
    );
    redis.expect("SELECT 1\nDBSIZE", "-NOPERM…").await?;
    Ok(redis.expect("TIME", "[…").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_counts_the_followers_in_a_quorum() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions::failover(1)).await?;
    let mut redis = cluster.redis(1).await?;
    eventually("all replicas vote", async || {
        let replication = show(&redis.call("INFO replication").await?);
        anyhow::ensure!(!replication.contains("connected_slaves"), "{replication}");
        redis.expect("SET k v\nWAIT 1 0", "1").await
    })
    .await?;
    Ok(())
}
