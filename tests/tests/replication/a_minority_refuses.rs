//! Without a majority, a node refuses writes and linearizable reads. It serves only reads that
//! accept stale data.
#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cirrus_proto::v1::ReadConsistency;
use cirrus_proto::{Advice, Reason};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::{NodeClient, reason};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

/// Deadline for the requests that the node must refuse. That it answers by then is tested in the
/// simulator.
const DEADLINE: Duration = Duration::from_secs(3);

/// Whether a node without a majority may answer a request with this error.
fn refuses_as_it_should(status: &tonic::Status) -> bool {
    match reason(status) {
        Some(
            Reason::OutcomeUnknown
            | Reason::NoLeader
            | Reason::NotLeader
            | Reason::DeadlineExceeded,
        ) => true,
        Some(other) => other.advice() == Advice::RetryElsewhere,
        // The client's own timer may end the request just before the node's answer arrives.
        None => matches!(
            status.code(),
            tonic::Code::Cancelled | tonic::Code::DeadlineExceeded
        ),
    }
}

async fn assert_refuses(node: &NodeClient, key: &str) -> Result<()> {
    let node = NodeClient::new(&node.address, DEADLINE)?;
    let started = Instant::now();
    let (put, read) = tokio::join!(
        node.put(key, "never"),
        node.get(key, ReadConsistency::Linearizable)
    );
    let took = started.elapsed();
    let put = put.expect_err("a minority acknowledged a write");
    let read = read.expect_err("a minority answered a linearizable read");
    eprintln!(
        "a minority answers after {took:?}: put {:?} {}; get {:?} {}",
        put.code(),
        put.message(),
        read.code(),
        read.message()
    );
    ensure!(refuses_as_it_should(&put), "the put failed with {put:?}");
    ensure!(refuses_as_it_should(&read), "the read failed with {read:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_survivor_of_three_serves_stale_reads_only() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions::failover(1)).await?;
    let client = cluster.client(true).await?;
    client.put("kept", "value").await?;
    // The survivor is a follower in the first round and the leader in the second, because the two
    // refuse requests for different reasons.
    for leader_survives in [false, true] {
        let leader = cluster.leader_of_shard(1).await?;
        let survivor = match leader_survives {
            true => leader,
            false => cluster
                .node_ids()
                .into_iter()
                .find(|&node_id| node_id != leader)
                .unwrap(),
        };
        let node = cluster.node(survivor)?;
        eventually("the survivor-to-be has the value", async || {
            let found = node.get("kept", ReadConsistency::Stale).await?;
            ensure!(found.value == "value", "found {found:?}");
            Ok(())
        })
        .await?;
        let killed: Vec<u64> = cluster
            .node_ids()
            .into_iter()
            .filter(|&node_id| node_id != survivor)
            .collect();
        for &node_id in &killed {
            cluster.kill9(node_id).await?;
        }
        assert_refuses(&node, "kept").await?;
        // By now, a surviving leader has noticed that it has lost its followers. It must still
        // refuse.
        assert_refuses(&node, "kept").await?;
        let stale = node.get("kept", ReadConsistency::Stale).await?;
        assert_eq!(stale.value, "value", "a stale read needs no majority");
        for &node_id in &killed {
            cluster.start_again(node_id)?;
        }
        cluster.wait_ready().await?;
        // The refused put may have taken effect later. The key must have one of the two values, and
        // accept writes.
        let value = eventually("the survivor reads again", async || {
            Ok(node.value("kept").await?)
        })
        .await?;
        assert!(
            value == Some(b"value".to_vec()) || value == Some(b"never".to_vec()),
            "found {value:?}"
        );
        client.put("kept", "value").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_refuses_while_the_others_go_on() -> TestResult {
    let options = ClusterOptions {
        network: true,
        ..ClusterOptions::failover(1)
    };
    let cluster = TestCluster::start(options).await?;
    cluster.wait_spread().await?;
    let leader = cluster.leader_of_shard(1).await?;
    let cut_off = cluster.node(leader)?;
    eventually("the leader has the value", async || {
        cut_off.put("split", "before").await?;
        ensure!(cut_off.get("split", ReadConsistency::Stale).await?.found);
        Ok(())
    })
    .await?;

    cluster.network()?.isolate(leader);
    let cut_at = Instant::now();
    let other = cluster
        .node_ids()
        .into_iter()
        .find(|&node_id| node_id != leader)
        .unwrap();
    let majority = cluster.node(other)?;
    // This node's connection to the old leader is cut, so it must find the new leader.
    eventually("the majority takes writes", async || {
        Ok(majority.put("split", "after").await?)
    })
    .await?;
    eprintln!(
        "the majority took a write {:?} after its leader, node {leader}, was cut off",
        cut_at.elapsed()
    );

    assert_refuses(&cut_off, "split").await?;
    let stale = cut_off.get("split", ReadConsistency::Stale).await?;
    assert_eq!(stale.value, "before", "what the cut-off node knew");
    assert_eq!(majority.value("split").await?, Some(b"after".to_vec()));

    cluster.network()?.heal();
    Ok(eventually(
        "the node that was cut off serves current reads",
        async || {
            let value = cut_off.value("split").await?;
            ensure!(value == Some(b"after".to_vec()), "it reads {value:?}");
            Ok(())
        },
    )
    .await?)
}
