//! Leaders leave a node that is much slower than its peers, and the status names what is slow. How
//! soon they do is checked in the simulator. The benchmarks here only print what nodes achieve.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cirrus_tests::cluster::{ClusterOptions, Fault, TestCluster};
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually_with_backoff;
use futures::future::join_all;

/// It leads the catalog and one of the data shards.
const SICK_NODE: u64 = 1;
const OTHER_NODES: [u64; 2] = [2, 3];
const SHARDS: u32 = 3;

/// How long the cluster gets to adapt, before the benchmark measures again.
const ADAPTS_FOR: Duration = Duration::from_secs(15);
const MEASURES_FOR: Duration = Duration::from_secs(10);
const CLIENTS_PER_NODE: usize = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_slow_disk_is_named_and_leads_nothing() -> TestResult {
    let avoids_slow_nodes = (
        "CIRRUS_REPLICATION_AVOID_SLOW_NODES".to_owned(),
        "true".to_owned(),
    );
    let cluster = TestCluster::start(ClusterOptions {
        shards: SHARDS,
        faults: true,
        environment: vec![avoids_slow_nodes],
        ..ClusterOptions::default()
    })
    .await?;
    cluster.wait_spread().await?;
    cluster.set_fault(SICK_NODE, Fault::DiskIsSlow, true)?;

    let client = cluster.client(true).await?;
    eventually_with_backoff("the leaders have left the slow node", async || {
        // Only a disk that writes shows that it is slow.
        client.put("key", "value").await?;
        ensure!(cluster.metric(SICK_NODE, "cirrus_node_slow").await? > 0.0);
        for shard_id in 0..=SHARDS {
            ensure!(cluster.leader_of_shard(shard_id).await? != SICK_NODE);
        }

        let status = cluster.command_line().succeeds(&["status"]).await?;
        ensure!(status.contains("the disk of node 1 is slow"), "{status}");
        Ok(())
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a benchmark"]
async fn the_others_latency_beside_a_slow_disk_is_measured() -> TestResult {
    let cluster = start_with_defaults().await?;
    let clients = clients_of_others(&cluster)?;
    let before = load(&clients, MEASURES_FOR).await;

    cluster.set_fault(SICK_NODE, Fault::DiskIsSlow, true)?;
    load(&clients, ADAPTS_FOR).await;
    let after = load(&clients, MEASURES_FOR).await;

    eprintln!("1.5 s for each fsync: before, {before}; after 15 s, {after}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a benchmark"]
async fn the_others_latency_beside_a_starved_node_is_measured() -> TestResult {
    let mut cluster = start_with_defaults().await?;
    let clients = clients_of_others(&cluster)?;
    let before = load(&clients, MEASURES_FOR).await;

    let measuring = async {
        load(&clients, ADAPTS_FOR).await;
        load(&clients, MEASURES_FOR).await
    };
    let after = tokio::select! {
        after = measuring => after,
        Err(error) = starve(&mut cluster) => return Err(error.into()),
    };

    eprintln!("a tenth of the time: before, {before}; after 15 s, {after}");
    Ok(())
}

async fn start_with_defaults() -> Result<TestCluster> {
    let cluster = TestCluster::start(ClusterOptions {
        faults: true,
        worker_threads: Some(1),
        ..ClusterOptions::failover(SHARDS)
    })
    .await?;
    cluster.wait_spread().await?;
    Ok(cluster)
}

/// Lets the sick node run for a tenth of the time, as a quota would. Returns only after an error.
async fn starve(cluster: &mut TestCluster) -> Result<()> {
    loop {
        cluster.pause(SICK_NODE)?;
        tokio::time::sleep(Duration::from_millis(90)).await;
        cluster.resume(SICK_NODE)?;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn clients_of_others(cluster: &TestCluster) -> Result<Vec<NodeClient>> {
    let mut clients = Vec::new();
    for node_id in OTHER_NODES {
        for _ in 0..CLIENTS_PER_NODE {
            clients.push(cluster.node(node_id)?);
        }
    }
    Ok(clients)
}

/// How a put and a following get have gone.
struct Round {
    took: Duration,
    has_failed: bool,
}

/// Lets all clients write and read keys of all shards, and describes their latency.
async fn load(clients: &[NodeClient], duration: Duration) -> String {
    let until = Instant::now() + duration;
    let working = clients.iter().map(|client| work(client, until));
    let mut rounds: Vec<Round> = join_all(working).await.into_iter().flatten().collect();

    rounds.sort_by_key(|round| round.took);
    let count = rounds.len();
    let p99 = rounds[count * 99 / 100].took;
    let failures = rounds.iter().filter(|round| round.has_failed).count();
    format!("a p99 of {p99:.1?} for a put and a get ({count} of them, {failures} failed)")
}

/// Makes at least one round.
async fn work(client: &NodeClient, until: Instant) -> Vec<Round> {
    let mut rounds = Vec::new();
    while rounds.is_empty() || Instant::now() < until {
        let key = format!("key-{}", rounds.len() % 100);
        let began = Instant::now();
        let put = client.put(&key, "value").await;
        let get = client.value(&key).await;
        rounds.push(Round {
            took: began.elapsed(),
            has_failed: put.is_err() || get.is_err(),
        });
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    rounds
}
