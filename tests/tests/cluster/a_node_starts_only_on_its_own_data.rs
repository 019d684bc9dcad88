//! A node refuses to start if part of its data is missing or is an older copy, since it would vote
//! without knowing what it has acknowledged. The error says how to continue.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::http::http_get;
use cirrus_tests::loose_node::LooseNode;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

pub(crate) fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    ensure!(
        Command::new("cp")
            .arg("-r")
            .arg(from)
            .arg(to)
            .status()?
            .success(),
        "cp failed"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_part_is_noticed_and_named() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        ..ClusterOptions::default()
    })
    .await?;
    cluster.node(1)?.put("key", "value").await?;
    for (part, says) in [("log", "is missing"), ("IDENTITY", "IDENTITY is missing")] {
        cluster.stop(2).await?;
        let part = cluster.data_directory(2)?.join(part);
        let aside = part.with_extension("aside");
        std::fs::rename(&part, &aside)?;
        let log = cluster.refuses_to_start(2).await?;
        assert!(
            log.contains(says) && log.contains("--join"),
            "{}: {log}",
            part.display()
        );
        assert!(!part.exists(), "nothing takes its place");
        std::fs::rename(&aside, &part)?;
        cluster.restart(2).await?;
    }
    // An empty folder may be the mount point of a missing disk, so the node must not start with it.
    cluster.stop(2).await?;
    let log = cluster.data_directory(2)?.join("log");
    std::fs::rename(&log, log.with_extension("aside"))?;
    std::fs::create_dir(&log)?;
    assert!(
        cluster.refuses_to_start(2).await?.contains("is empty"),
        "it starts on an empty log"
    );
    std::fs::remove_dir_all(&log)?;
    std::fs::rename(log.with_extension("aside"), &log)?;
    cluster.restart(2).await?;
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn yesterdays_copy_is_refused_by_the_others() -> TestResult {
    bring_back_yesterdays_copy(async |cluster| {
        cluster.kill9(3).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn yesterdays_copy_is_refused_after_all_nodes_were_stopped() -> TestResult {
    bring_back_yesterdays_copy(async |cluster| {
        cluster.stop_all().await?;
        Ok(())
    })
    .await
}

/// Stops node 3 with `stop`, and starts it with an old copy of its directory that lacks
/// acknowledged writes.
async fn bring_back_yesterdays_copy(
    stop: impl AsyncFnOnce(&mut TestCluster) -> anyhow::Result<()>,
) -> TestResult {
    // The test uses several shards, because the node may still open some of them after the other
    // nodes have refused it.
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 4,
        ..ClusterOptions::default()
    })
    .await?;
    cluster.stop(3).await?;
    let data = cluster.data_directory(3)?.to_owned();
    let yesterday = data.with_extension("yesterday");
    copy(&data, &yesterday)?;
    cluster.restart(3).await?;
    let writer = cluster.node(1)?;
    for nth in 0..200 {
        writer.put(&format!("key{nth}"), "value").await?;
    }
    // Waits until node 3 has reported the end of its log to the others, which happens once a
    // second. Without this report, they could not notice the old copy.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    stop(&mut cluster).await?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&yesterday, &data)?;
    for node_id in cluster.node_ids() {
        if !cluster.is_running(node_id)? {
            cluster.start_again(node_id)?;
        }
    }
    eventually("the others refuse it", async || {
        let log = cluster.log_of(3)?;
        ensure!(log.contains("older copy of its data"), "it logged {log}");
        Ok(())
    })
    .await?;
    eventually("it says that it is not ready", async || {
        let (code, reason) = cluster.http_get(3, "/readyz").await?;
        ensure!(
            code == 503 && reason.contains("older copy"),
            "{code}: {reason}"
        );
        Ok(())
    })
    .await?;
    // The operator follows the advice in the error message.
    cluster.kill9(3).await?;
    cluster.wipe(3)?;
    cluster.start_again(3)?;
    cluster.wait_ready().await?;
    let reader = cluster.node(1)?;
    for nth in 0..200 {
        assert!(
            reader.value(&format!("key{nth}")).await?.is_some(),
            "write {nth} is lost"
        );
    }
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_can_be_corrected_before_the_node_belongs_to_a_cluster() -> TestResult {
    let directory = tempfile::tempdir()?;
    let data = directory.path().join("data");
    let data = data.to_str().unwrap();
    let listen = [
        "--listen",
        "127.0.0.1:0",
        "--http-listen",
        "127.0.0.1:0",
        "--data-dir",
        data,
    ];
    // Nothing listens at this address, so the node waits for the others.
    let arguments = |node_id| {
        [
            &listen[..],
            &[
                "--node-id",
                node_id,
                "--expect",
                "2",
                "--join",
                "127.0.0.1:1",
            ],
        ]
        .concat()
    };
    for node_id in ["1", "2"] {
        let node = LooseNode::start(directory.path(), node_id, &arguments(node_id))?;
        node.until_it_logs("not in a cluster yet").await?;
        assert!(node.stop()?.success());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_started_alone_does_not_pretend_to_join_others() -> TestResult {
    let directory = tempfile::tempdir()?;
    let data = directory.path().join("data");
    let data = data.to_str().unwrap();
    let listen = [
        "--listen",
        "127.0.0.1:0",
        "--http-listen",
        "127.0.0.1:0",
        "--data-dir",
        data,
    ];
    let alone = LooseNode::start(directory.path(), "alone", &listen)?;
    let (_, http) = alone.addresses().await?;
    eventually("the node is ready", async || {
        let (code, reason) = http_get(http, "/readyz").await?;
        ensure!(code == 200, "{reason}");
        Ok(())
    })
    .await?;
    let twin = LooseNode::start(directory.path(), "twin", &listen)?;
    twin.until_it_logs("NODE_CONFLICT").await?;
    twin.until_it_logs("is in use by another process").await?;
    assert!(alone.stop()?.success());

    let others = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let join = others.endpoint(1)?;
    let start_as = |node_id: &str| {
        let arguments = [&listen[..], &["--node-id", node_id, "--join", &join]].concat();
        LooseNode::start(directory.path(), node_id, &arguments)
    };
    start_as("2")?
        .until_it_logs("use an empty data directory")
        .await?;
    start_as("1")?
        .until_it_logs("clusters cannot be merged")
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_damaged_log_returns_once_its_directory_is_removed() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        ..ClusterOptions::default()
    })
    .await?;
    cluster
        .client(true)
        .await?
        .put("key", "to be damaged")
        .await?;
    cluster.identical_replicas(vec![]).await?;
    cluster.client(true).await?.put("later", "value").await?;
    cluster.identical_replicas(vec![]).await?;
    cluster.stop(2).await?;
    let segment = cluster
        .data_directory(2)?
        .join("log/00000000000000000001.segment");
    let mut bytes = std::fs::read(&segment)?;
    let position = bytes
        .windows(13)
        .position(|window| window == b"to be damaged")
        .unwrap();
    bytes[position] ^= 1;
    std::fs::write(&segment, bytes)?;
    assert!(cluster.refuses_to_start(2).await?.contains("damaged"));
    cluster.wipe(2)?;
    cluster.start_again(2)?;
    cluster.wait_ready().await?;
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_all_stopped_nodes_restore_the_cluster() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        ..ClusterOptions::default()
    })
    .await?;
    for (value, restores) in [("in the copies", false), ("later", true)] {
        cluster.client(true).await?.put("key", value).await?;
        cluster.stop_all().await?;
        for node_id in cluster.node_ids() {
            let data = cluster.data_directory(node_id)?;
            match restores {
                false => copy(data, &data.with_extension("copy"))?,
                true => cluster
                    .wipe(node_id)
                    .and_then(|()| copy(&data.with_extension("copy"), data))?,
            }
        }
        cluster.start_all().await?;
    }
    assert_eq!(
        cluster.client(true).await?.get("key").await?,
        Some("in the copies".into())
    );
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}
