//! All nodes create a cluster together, and no shard accepts a write before a majority of the nodes
//! is running.
#![allow(clippy::unwrap_used)]

use anyhow::ensure;
use cirrus_tests::cluster::{ClusterOptions, TestCluster, cirrus_binary};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_of_three_waits_and_takes_no_write() -> TestResult {
    let mut cluster = TestCluster::prepare(ClusterOptions {
        shards: 1,
        ..ClusterOptions::default()
    })?;
    cluster.start_again(1)?;
    eventually("node 1 says whom it waits for", async || {
        let log = cluster.log_of(1)?;
        ensure!(log.contains("waiting for 3 nodes"), "it logged {log}");
        Ok(())
    })
    .await?;
    assert!(
        cluster.node(1)?.put("key", "value").await.is_err(),
        "it took a write that only one disk has"
    );
    cluster.start_again(2)?;
    cluster.start_again(3)?;
    cluster.wait_ready().await?;
    // The first write survives even if node 1, which chose the cluster's id, loses its disk.
    cluster.node(1)?.put("key", "value").await?;
    cluster.kill9(1).await?;
    cluster.wipe(1)?;
    eventually("the others have the write", async || {
        ensure!(
            cluster.node(2)?.value("key").await? == Some(b"value".to_vec()),
            "it is lost"
        );
        Ok(())
    })
    .await?;
    Ok(())
}

#[test]
fn a_node_without_data_founds_no_cluster_by_accident() {
    let directory = tempfile::tempdir().unwrap();
    let serve = std::process::Command::new(cirrus_binary().unwrap())
        .args([
            "serve",
            "--node-id",
            "1",
            "--listen",
            "127.0.0.1:0",
            "--http-listen",
            "127.0.0.1:0",
            "--data-dir",
        ])
        .arg(directory.path().join("data"))
        .output()
        .unwrap();
    let says = String::from_utf8_lossy(&serve.stderr);
    assert!(
        !serve.status.success() && says.contains("cluster init") && says.contains("--join"),
        "{says}"
    );
}
