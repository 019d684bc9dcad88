//! A node forwards small requests on one stream, and large ones in calls of their own. Clients
//! cannot tell the difference.

use anyhow::{Result, ensure};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use futures::future::try_join_all;

const GETS: usize = 50;

/// Sends gets to a node that does not lead their shard, until they reach the leader on a stream.
async fn until_gets_are_streamed(cluster: &TestCluster, value: &[u8]) -> Result<()> {
    eventually("forwarded gets use the stream", async || {
        let leader = cluster.leader_of("key").await?;
        let follower = cluster.node(leader % 3 + 1)?;
        let name = "cirrus_streamed_requests_total";
        let before = cluster.metric(leader, name).await?;

        let found = try_join_all((0..GETS).map(|_| follower.value("key"))).await?;
        assert!(found.iter().all(|found| found.as_deref() == Some(value)));

        let streamed = cluster.metric(leader, name).await? - before;
        ensure!(streamed >= GETS as f64, "{streamed} of {GETS} gets");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_their_size_and_again_after_a_restart() -> TestResult {
    let mut cluster = TestCluster::three_nodes().await?;

    // This is too large for a streamed request, and needs several parts in a response.
    let large: Vec<u8> = (0..100_000_u32).map(|nth| (nth % 251) as u8).collect();
    for value in [large.as_slice(), b"small"] {
        for node in cluster.all_nodes()? {
            node.put("key", value).await?;
        }
        until_gets_are_streamed(&cluster, value).await?;
    }

    let leader = cluster.leader_of("key").await?;
    cluster.kill9(leader).await?;
    cluster.restart(leader).await?;
    until_gets_are_streamed(&cluster, b"small").await?;
    Ok(())
}
