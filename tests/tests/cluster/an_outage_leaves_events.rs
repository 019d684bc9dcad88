//! The cluster's events say when a node went down, and when it came back.

use anyhow::{Result, ensure};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

async fn wait_for_event(cluster: &TestCluster, text: &str) -> Result<()> {
    let cirrus = cluster.command_line();
    eventually("the event is recorded", async || {
        let events = cirrus.run(&["cluster", "events"]).await?.output;
        ensure!(events.contains(text), "{events}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn even_if_the_node_has_led_the_catalog() -> TestResult {
    let mut cluster = TestCluster::three_nodes().await?;
    let leader = cluster.leader_of_shard(0).await?;

    cluster.kill9(leader).await?;
    wait_for_event(&cluster, &format!("node {leader} is down")).await?;

    cluster.restart(leader).await?;
    wait_for_event(&cluster, &format!("node {leader} is up again")).await?;
    Ok(())
}
