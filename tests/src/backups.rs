//! Backs test clusters up, and compares their contents.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use serde_json::Value;

use crate::cluster::{ClusterOptions, TestCluster};
use crate::placement::set;
use crate::wait::eventually_with_backoff;

/// Returns a time after all acknowledged changes, and before all later ones, in Unix milliseconds.
pub async fn moment() -> Result<u64> {
    const APART: Duration = Duration::from_millis(3);
    tokio::time::sleep(APART).await;
    let now_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)?
        .as_millis()
        .try_into()?;
    tokio::time::sleep(APART).await;
    Ok(now_ms)
}

/// Waits until the archive has all acknowledged changes, and its file END says so.
pub async fn wait_archived(cluster: &TestCluster) -> Result<()> {
    let now_ms = moment().await?;
    eventually_with_backoff("the archive reaches the present", async || {
        let run = cluster
            .command_line()
            .run(&["backup", "list", "-o", "json"])
            .await?;
        let listed: Value = serde_json::from_str(&run.output).context(run.errors)?;
        ensure!(listed["until_ms"].as_u64() > Some(now_ms), "{listed}");
        Ok(())
    })
    .await
}

/// Returns the paths of all files below a directory, sorted.
pub fn files_below(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        files.extend(if path.is_dir() {
            files_below(&path)?
        } else {
            vec![path]
        });
    }
    files.sort();
    Ok(files)
}

impl TestCluster {
    /// Starts a cluster of any size, and returns it with a client that uses request ids.
    pub async fn with_shape(nodes: u64, shards: u32) -> Result<(TestCluster, Client)> {
        let mut cluster = TestCluster::start(ClusterOptions {
            nodes: nodes.min(3),
            shards,
            ..Default::default()
        })
        .await?;
        for node_id in 4..=nodes {
            cluster.add_node(node_id, &[]).await?;
        }
        let client = cluster.client(true).await?;
        Ok((cluster, client))
    }

    /// Makes a directory the cluster's archive, which follows quickly, and returns its path.
    pub async fn begin_archive(&self) -> Result<String> {
        let url = self
            .directory()?
            .join("archive")
            .to_string_lossy()
            .into_owned();
        set(&self.client(true).await?, "archive_interval_ms", 200).await?;
        self.command_line()
            .json(&["backup", "create", &url])
            .await?;
        Ok(url)
    }

    /// Returns the lines of an export in an order that does not depend on the shards, without its
    /// first line.
    pub async fn contents(&self) -> Result<Vec<String>> {
        self.command_line().contents().await
    }
}
