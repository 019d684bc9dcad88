//! A node that gets SIGTERM waits until the cluster can spare it. Stopping all nodes on purpose
//! needs no waiting.

use anyhow::{Result, ensure};
use cirrus_proto::Reason;
use cirrus_proto::v1::StopNodeRequest;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

/// Starts three nodes that wait for the stop lease for longer than any test takes.
async fn patient_cluster() -> Result<TestCluster> {
    TestCluster::start(ClusterOptions {
        environment: vec![("CIRRUS_STOP_WAIT_MS".to_owned(), "3600000".to_owned())],
        shards: 1,
        ..ClusterOptions::default()
    })
    .await
}

async fn wait_for_log(cluster: &TestCluster, node_id: u64, text: &str) -> Result<()> {
    eventually("the log has the line", async || {
        ensure!(cluster.log_of(node_id)?.contains(text), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_node_serves_until_the_absent_one_is_back_or_a_second_signal_arrives() -> TestResult {
    let mut cluster = patient_cluster().await?;
    let client = cluster.client(true).await?;
    assert!(cluster.stop(3).await?.success());

    cluster.begin_stop(2)?;
    wait_for_log(&cluster, 2, "does not stop yet: node 3 does not answer").await?;
    client.put("key", "served").await?;
    assert_eq!(cluster.http_get(2, "/readyz").await?.0, 200);

    cluster.start_again(3)?;
    assert!(cluster.wait_gone(2).await?.success());
    client.put("key", "still served").await?;

    cluster.begin_stop(1)?;
    wait_for_log(&cluster, 1, "does not stop yet: node 2 does not answer").await?;
    assert!(cluster.stop(1).await?.success());
    Ok(())
}

#[tokio::test]
async fn one_command_stops_the_whole_cluster() -> TestResult {
    let mut cluster = patient_cluster().await?;
    let cirrus = cluster.command_line();
    let client = cluster.client(true).await?;
    client.put("key", "value").await?;
    let error = cirrus.fails(&["cluster", "stop"]).await?;
    assert!(error.contains("confirm with --yes"), "{error}");

    let answer = cirrus.json(&["cluster", "stop", "--yes"]).await?;
    assert_eq!(answer["stopped_node_ids"], serde_json::json!([1, 2, 3]));
    for node_id in cluster.node_ids() {
        assert!(cluster.wait_gone(node_id).await?.success());
    }

    // A request that was meant for an earlier process, or for another node, stops nothing.
    cluster.start_all().await?;
    let address = cluster.endpoint(1)?;
    for (node_id, starts, reason) in [(1, 1, Reason::ChangeRefused), (2, 2, Reason::InvalidField)] {
        eventually("the request is refused", async || {
            let request = StopNodeRequest { node_id, starts };
            let outcome = client.admin().stop_node(&address, request).await;
            let refusal = outcome.as_ref().err().and_then(|error| error.reason());
            ensure!(refusal == Some(reason), "{outcome:?}");
            Ok(())
        })
        .await?;
    }
    assert_eq!(cirrus.succeeds(&["get", "key"]).await?, "value\n");
    assert_eq!(cluster.http_get(1, "/readyz").await?.0, 200);
    Ok(())
}
