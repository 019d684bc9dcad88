//! Idle shards send no heartbeats of their own, and still serve requests and replace their leaders.

use anyhow::{Result, ensure};
use cirrus_proto::v1::ReadConsistency;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

async fn wait_asleep(cluster: &TestCluster) -> Result<()> {
    eventually("all replicas sleep", async || {
        for node_id in cluster.node_ids() {
            let asleep = cluster.metric(node_id, "cirrus_replicas_asleep").await?;
            ensure!(asleep == 5.0, "{asleep} on node {node_id}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_wake_for_a_request_or_a_silent_leader() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions::failover(4)).await?;
    cluster.wait_spread().await?;
    wait_asleep(&cluster).await?;
    cluster.client(true).await?.put("key", "value").await?;
    wait_asleep(&cluster).await?;
    for consistency in [ReadConsistency::Linearizable, ReadConsistency::Lease] {
        let read = eventually("a read is answered", async || {
            Ok(cluster.node(1)?.get("key", consistency).await?)
        });
        assert!(read.await?.found);
    }
    let leader = cluster.leader_of_shard(1).await?;
    cluster.pause(leader)?;
    cluster.next_leader_of_shard(1, leader).await?;
    cluster.resume(leader)?;
    cluster.wait_ready().await?;
    wait_asleep(&cluster).await?;
    Ok(())
}
