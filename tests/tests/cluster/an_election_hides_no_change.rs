//! What a node says about the cluster's settings, events and backups includes every acknowledged
//! change, even while the catalog elects a leader.

use anyhow::Context as _;
use cirrus_proto::v1::GetSettingsRequest;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::placement::set;
use cirrus_tests::wait::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn not_even_from_a_node_that_has_missed_it() -> TestResult {
    // After five election timeouts without a leader, a node answers with what it has.
    let name = "CIRRUS_REPLICATION_ELECTION_MAX_MS";
    let options = ClusterOptions {
        environment: vec![(name.to_owned(), "4000".to_owned())],
        ..Default::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    let leader = cluster.leader_of_shard(0).await?;
    let laggard = cluster.node_ids().into_iter().find(|id| *id != leader);
    let laggard = laggard.context("a follower")?;

    cluster.kill9(laggard).await?;
    set(&client, "backup_mib_per_second", 7).await?;
    let acknowledged = client.admin().get_settings().await?;
    cluster.kill9(cluster.leader_of_shard(0).await?).await?;

    // The remaining node has no majority, so the election begins when this one is back.
    cluster.start_again(laggard)?;
    let mut node = cluster.node(laggard)?;
    let first_answer = eventually("the node answers", async || {
        let answer = node.cluster.get_settings(GetSettingsRequest {}).await?;
        Ok(answer.into_inner())
    })
    .await?;
    assert_eq!(first_answer, acknowledged);
    Ok(())
}
