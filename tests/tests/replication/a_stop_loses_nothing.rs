//! A node that receives SIGTERM hands over the leadership of its shards, answers the requests that
//! are still running, and exits. No request is lost, and none has an unknown outcome. How soon it
//! exits is tested in the simulator (crates/tools/simulator/tests/timing.rs).
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::{Failure, Reason};
use cirrus_tests::cluster::{ClusterOptions, Fault, TestCluster};
use cirrus_tests::node_client::{NodeClient, certainly_refused, reason};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::tier::size;
use cirrus_tests::wait::eventually;
use cirrus_tests::writers::Writers;
use tokio::task::JoinHandle;

/// Number of clients that use each node.
const PINNED: u64 = 4;
/// Number of keys. They are spread over all shards.
const KEYS: u64 = 16;

/// The outcomes of a client's writes. The client uses only one node, without request ids or
/// retries.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) acknowledged: BTreeMap<String, i64>,
    /// The number of writes that had no effect, by the node's reason.
    pub(crate) refused: BTreeMap<&'static str, usize>,
    /// Writes whose outcome is unknown.
    pub(crate) unknown: Vec<String>,
}

pub(crate) fn pinned(node: NodeClient, client: u64, ends: Arc<AtomicBool>) -> JoinHandle<Found> {
    tokio::spawn(async move {
        let mut found = Found::default();
        for number in 0.. {
            if ends.load(Ordering::Relaxed) {
                break;
            }
            let key = format!("pinned-{client}-{}", number % KEYS);
            match node.increment(&key, 1, None).await {
                Ok(_) => *found.acknowledged.entry(key).or_default() += 1,
                Err(status) if certainly_refused(&status) => {
                    *found
                        .refused
                        .entry(reason(&status).map_or("no connection", Reason::as_str))
                        .or_default() += 1
                }
                Err(status) => found.unknown.push(format!("{status:?}")),
            }
            tokio::time::sleep(Duration::from_millis(size(40, 4))).await;
        }
        found
    })
}

/// Waits until the shards have applied some more of the pinned clients' writes.
async fn wait_for_writes(cluster: &TestCluster) -> Result<()> {
    let applied = async || cluster.metric(1, "cirrus_proposals_applied_total").await;
    let before = applied().await?;
    eventually("the clients write", async || {
        ensure!(applied().await? >= before + 60.0);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_that_node_alone_know_what_became_of_each_request() -> TestResult {
    let mut cluster = TestCluster::three_nodes().await?;
    let ends = Arc::new(AtomicBool::new(false));
    let mut clients = Vec::new();
    for client in 0..PINNED * 3 {
        clients.push(pinned(cluster.node(client % 3 + 1)?, client, ends.clone()));
    }
    let mut took = Vec::new();
    for node_id in [1, 2, 3].repeat(size(1, 2)) {
        cluster.wait_ready().await?;
        wait_for_writes(&cluster).await?;
        let told = Instant::now();
        let exit = cluster.stop(node_id).await?;
        took.push(told.elapsed());
        assert!(exit.success(), "node {node_id} ended with {exit}");
        assert!(
            !cluster.log_of(node_id)?.contains("failed to send RaftMsg"),
            "a normal stop is no error"
        );
        cluster.start_again(node_id)?;
    }
    cluster.wait_ready().await?;
    ends.store(true, Ordering::Relaxed);
    let mut acknowledged = BTreeMap::new();
    let mut refused = 0;
    let mut unknown = Vec::new();
    for client in clients {
        let found = client.await?;
        acknowledged.extend(found.acknowledged);
        refused += found.refused.values().sum::<usize>();
        unknown.extend(found.unknown);
    }
    took.sort_unstable();
    let sum: i64 = acknowledged.values().sum();
    eprintln!(
        "the stops took {took:?}; {sum} requests acknowledged, {refused} refused, {} unknown",
        unknown.len()
    );
    assert!(
        unknown.is_empty(),
        "{} requests have an unknown outcome, the first: {}",
        unknown.len(),
        unknown[0]
    );
    for (key, times) in acknowledged {
        let value = cluster.node(1)?.increment(&key, 0, None).await?;
        assert_eq!(
            value, times,
            "{key}: what was acknowledged took effect, and nothing else"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_fails_no_request() -> TestResult {
    let mut cluster = TestCluster::three_nodes().await?;
    // Without request ids, a client resends a request only if the first attempt certainly had no
    // effect.
    for request_ids in [false, true] {
        let client = cluster.client(request_ids).await?;
        let name = format!("rolling-{request_ids}");
        let writers = Writers::start(8, {
            let client = client.clone();
            let name = name.clone();
            move |of, number| {
                let client = client.clone();
                let key = format!("{name}-{}", number as u64 % KEYS);
                async move {
                    client
                        .increment(key, 1)
                        .await
                        .with_context(|| format!("increment {number} of client {of}"))?;
                    Ok(())
                }
            }
        });
        for node_id in [1, 2, 3] {
            writers.wait_for(size(50, 200)).await?;
            let told = Instant::now();
            assert!(cluster.stop(node_id).await?.success());
            eprintln!("node {node_id} stopped in {:?}", told.elapsed());
            writers.wait_for(size(50, 200)).await?;
            cluster.start_again(node_id)?;
            cluster.wait_ready().await?;
        }
        let made = writers.end().await?.count();
        let mut sum = 0;
        for key in 0..KEYS {
            sum += client.increment(format!("{name}-{key}"), 0).await?;
        }
        assert_eq!(sum, i64::try_from(made)?, "each write happened once");
    }
    Ok(())
}

/// Starts `count` concurrent writes to a node that is about to stop. Each returns its answer.
fn hopeful(node: &NodeClient, count: u64) -> Vec<JoinHandle<Result<(), tonic::Status>>> {
    let put = |number| {
        let node = node.clone();
        tokio::spawn(async move {
            node.put(&format!("hopeful-{number}"), "value")
                .await
                .map(drop)
        })
    };
    (0..count).map(put).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_of_three_nodes_answers_every_request_before_it_stops() -> TestResult {
    let mut cluster = TestCluster::three_nodes().await?;
    let last = cluster.leader_of_shard(1).await?;
    let others: Vec<u64> = cluster
        .node_ids()
        .into_iter()
        .filter(|&node_id| node_id != last)
        .collect();
    let node = cluster.node(last)?;
    node.put("hopeful-0", "value").await?;
    for node_id in others {
        cluster.kill9(node_id).await?;
    }
    let hopeful = hopeful(&node, 2 * KEYS);
    eventually("all writes have arrived", async || {
        let answered = hopeful.iter().filter(|put| put.is_finished()).count();
        let waiting = cluster
            .metric(last, r#"cirrus_requests_in_flight{kind="requests"}"#)
            .await? as usize;
        ensure!(
            answered + waiting >= hopeful.len(),
            "{answered} are answered, and {waiting} wait"
        );
        Ok(())
    })
    .await?;
    let told = Instant::now();
    assert!(cluster.stop(last).await?.success());
    let took = told.elapsed();
    eprintln!("the last node stopped in {took:?}");
    for put in hopeful {
        let refused = put.await?.expect_err("a single node of three took a write");
        assert!(
            Failure::from_status(&refused).is_some(),
            "not answered by the node: {refused:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_stop_together_and_lose_nothing() -> TestResult {
    let mut cluster = TestCluster::three_nodes().await?;
    let ends = Arc::new(AtomicBool::new(false));
    let mut clients = Vec::new();
    for client in 0..PINNED * 3 {
        clients.push(pinned(cluster.node(client % 3 + 1)?, client, ends.clone()));
    }
    wait_for_writes(&cluster).await?;
    let took = cluster.stop_all().await?;
    eprintln!("three nodes stopped in {took:?}");
    ends.store(true, Ordering::Relaxed);
    for node_id in cluster.node_ids() {
        cluster.start_again(node_id)?;
    }
    cluster.wait_ready().await?;
    for client in clients {
        let found = client.await?;
        // Each client has at most one running request when the nodes lose their majority, so at
        // most one of its outcomes is unknown.
        assert!(found.unknown.len() <= 1, "{:?}", found.unknown);
        let acknowledged: i64 = found.acknowledged.values().sum();
        let mut sum = 0;
        for key in found.acknowledged.keys() {
            sum += cluster.node(1)?.increment(key, 0, None).await?;
        }
        assert!(
            (0..=1).contains(&(sum - acknowledged)),
            "{sum} in the cluster, {acknowledged} acknowledged"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_disk_hangs_still_exits() -> TestResult {
    const SICK_NODE: u64 = 3;
    let mut cluster = TestCluster::start(ClusterOptions {
        faults: true,
        ..ClusterOptions::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    // The node must have something to flush.
    for number in 0..KEYS {
        client.put(format!("key-{number}"), "before").await?;
    }

    cluster.set_fault(SICK_NODE, Fault::DiskHangs, true)?;
    let exit = cluster.stop(SICK_NODE).await?;
    assert!(exit.success(), "the node ended with {exit}");

    cluster.set_fault(SICK_NODE, Fault::DiskHangs, false)?;
    cluster.start_again(SICK_NODE)?;
    cluster.wait_ready().await?;
    Ok(())
}
