//! Transfers between shards are atomic and strictly serializable through faults, splits and moves,
//! and leave no lock behind.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_tests::bank::{Bank, RunningBank, key_of};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::placement::{check_replicated, check_split};
use cirrus_tests::tier::size;
use cirrus_tests::wait::{eventually, eventually_with_backoff};

/// One call reads all databases, on a machine that other tests share.
const CONFIG: &str = "[limits]\ncall_cpu_ms = 5000";

/// Waits until the clients make progress, and all locks from the time of a fault are gone.
async fn recovers(cluster: &TestCluster, bank: &RunningBank) -> Result<()> {
    let ended = bank.recorder().elapsed();
    eventually(
        "the locks from before the fault's end are gone",
        async || {
            let since = bank.recorder().elapsed() - ended;
            for node_id in cluster.awake() {
                let (_, metrics) = cluster.http_get(node_id, "/metrics").await?;
                for line in metrics
                    .lines()
                    .filter(|line| line.starts_with("cirrus_oldest_lock_seconds{"))
                {
                    let age: f64 = line.rsplit(' ').next().unwrap_or_default().parse()?;
                    ensure!(
                        age < since.as_secs_f64(),
                        "node {node_id} has {line} after {since:?}"
                    );
                }
            }
            Ok(())
        },
    )
    .await?;
    eprintln!(
        "no lock was left {:?} after the fault",
        bank.recorder().elapsed() - ended
    );
    bank.wait_for_transfers(size(20, 300)).await
}

async fn wait_unlocked(cluster: &TestCluster) -> Result<()> {
    eventually("nothing is locked", async || {
        for node_id in cluster.awake() {
            let locks = cluster.metric(node_id, "cirrus_locks").await?;
            ensure!(locks == 0.0, "node {node_id} has {locks} locks");
        }
        Ok(())
    })
    .await
}

/// The simulator checks the 5 s within which locks must be gone. This test prints the times.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn through_kills_partitions_splits_and_moves() -> TestResult {
    let shards = size(3, 8);
    let options = ClusterOptions {
        shards,
        network: true,
        config: CONFIG.to_owned(),
        ..Default::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    let pause_max = Duration::from_millis(size(50, 20));
    let mut bank = Bank {
        accounts: size(20, 1000),
        clients: size(6, 64),
        pause_max,
    }
    .start(&client)
    .await?;
    bank.wait_for_transfers(size(20, 300)).await?;

    for round in 0..size(1, 3) {
        let shard_count = shards + round as u32 + 1;
        cluster
            .change(&["split", "--to", &shard_count.to_string(), "--no-wait"])
            .await?;
        let killed = cluster.leader_of(&key_of(round)).await?;
        cluster.kill9(killed).await?;
        bank.wait_for_transfers(size(10, 100)).await?;
        cluster.restart(killed).await?;
        recovers(&cluster, &bank).await?;
        eventually_with_backoff("the split is complete", async || {
            check_split(&client, shard_count).await
        })
        .await?;

        let shard_id = cluster.shard_of(&key_of(round + 1)).await?;
        let isolated = cluster.leader_of_shard(shard_id).await?;
        cluster.network()?.isolate(isolated);
        cluster.next_leader_of_shard(shard_id, isolated).await?;
        cluster.network()?.heal();
        recovers(&cluster, &bank).await?;
    }
    cluster.add_node(4, &[]).await?;
    cluster.change(&["drain", "1"]).await?;
    eventually_with_backoff("the replicas have moved", async || {
        check_replicated(&client, &[2, 3, 4]).await
    })
    .await?;
    cluster.discard(1).await?;
    recovers(&cluster, &bank).await?;
    eventually("all accounts were read at once under load", async || {
        let counts = bank.recorder().counts();
        ensure!(counts.totals >= 3, "{counts:?}");
        Ok(())
    })
    .await?;

    bank.check().await?;
    eprintln!(
        "{:?} in {:?}",
        bank.recorder().counts(),
        bank.recorder().elapsed()
    );
    wait_unlocked(&cluster).await?;
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_answers_64_clients_on_the_same_two_users_in_time() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    assert_ne!(
        cluster.shard_of(&key_of(0)).await?,
        cluster.shard_of(&key_of(1)).await?
    );
    // On a busy machine, waiting for 63 others takes longer than the default.
    let client = cluster
        .client(true)
        .await?
        .with_timeout(Duration::from_secs(size(60, 10)));
    let mut bank = Bank {
        accounts: 2,
        clients: 64,
        pause_max: Duration::ZERO,
    }
    .start(&client)
    .await?;
    for _ in 0..size(1, 15) {
        bank.wait_for_transfers(200).await?;
    }
    bank.check().await?;
    let counts = bank.recorder().counts();
    eprintln!("{counts:?} in {:?}", bank.recorder().elapsed());
    assert_eq!(counts.failures, 0, "{counts:?}");
    wait_unlocked(&cluster).await?;
    Ok(())
}
