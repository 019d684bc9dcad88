//! What a node says about the cluster's settings, events and backups includes every acknowledged
//! change, even while the catalog elects a leader. A node that has long had no leader says so.

use anyhow::{Context as _, ensure};
use cirrus_proto::v1::GetSettingsRequest;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::command_line::CommandLine;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_draws_conclusions_from_a_node_that_has_lost_its_leader() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions::default()).await?;
    let cirrus = CommandLine {
        endpoints: cluster.endpoint(1)?,
        ..cluster.command_line()
    };
    let wait_for_status = async |is_outdated: bool| {
        eventually("the status says whether it is current", async || {
            let shown = cirrus.run(&["backup", "status"]).await?.output;
            ensure!(shown.contains("archive"), "{shown}");
            ensure!(shown.contains("has no leader") == is_outdated, "{shown}");
            Ok(())
        })
        .await
    };
    wait_for_status(false).await?;

    cluster.kill9(2).await?;
    cluster.kill9(3).await?;
    wait_for_status(true).await?;

    let listed = cirrus.run(&["backup", "list"]).await?;
    assert!(listed.errors.contains("has no leader"), "{listed:?}");
    assert!(!listed.errors.contains("no backup archive"), "{listed:?}");

    for command in [["cluster", "settings"], ["cluster", "events"]] {
        let shown = cirrus.run(&command).await?;
        assert!(!shown.output.is_empty(), "{shown:?}");
        assert!(shown.errors.contains("has no leader"), "{shown:?}");
    }
    Ok(())
}
