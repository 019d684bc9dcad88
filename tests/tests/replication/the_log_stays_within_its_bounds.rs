//! The configured limits keep the log small, even if large values are overwritten again and again.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use anyhow::{Result, ensure};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use futures::{StreamExt as _, TryStreamExt as _};

const SHORT_LOG: &str = "
[replication]
snapshot_log_mib = 4
keep_log_mib = 4
";
const VALUE_BYTES: usize = 1_000_000;
const WRITES: usize = 300;
/// Maximum size of the log. It allows a few files of 16 MiB, and those that are kept for reuse.
const LOG_BYTES_MAX: u64 = 160 << 20;

fn size_of(directory: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        // The node may rename or remove a file before its size is read.
        bytes += entry?.metadata().map_or(0, |metadata| metadata.len());
    }
    Ok(bytes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: large data"]
async fn large_values_that_replace_each_other_leave_little_log() -> TestResult {
    let options = ClusterOptions {
        shards: 1,
        config: SHORT_LOG.to_owned(),
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    futures::stream::iter(0..WRITES)
        .map(|nth| {
            let client = &client;
            async move {
                client
                    .put(format!("key-{}", nth % 4), vec![nth as u8; VALUE_BYTES])
                    .await
            }
        })
        .buffer_unordered(4)
        .try_collect::<Vec<_>>()
        .await?;

    for node_id in cluster.node_ids() {
        let directory = cluster.directory()?.join(format!("node-{node_id}"));
        eventually(&format!("node {node_id} has little log"), async || {
            let bytes = size_of(&directory.join("log"))?;
            ensure!(
                bytes <= LOG_BYTES_MAX,
                "{bytes} bytes after {WRITES} writes of {VALUE_BYTES}"
            );
            // A snapshot has files on disk only while it is being sent to a follower.
            let snapshots = std::fs::read_dir(directory.join("snapshots/1"))?.count();
            ensure!(snapshots == 0, "{snapshots} snapshots on disk");
            Ok(())
        })
        .await?;
        let failures = cluster
            .metric(node_id, "cirrus_group_failures_total")
            .await?;
        assert!(
            failures == 0.0,
            "{failures} groups of node {node_id} failed"
        );
    }
    cluster.identical_replicas(vec![1]).await?;
    Ok(())
}
