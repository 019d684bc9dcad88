//! If one shard's files on a node are damaged or missing, the node still serves its other shards,
//! and gets the damaged shard's data again from the shard's leader.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use cirrus_proto::v1::{ReadConsistency, VerifyOutcome};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::replicas::verify;
use cirrus_tests::shards::{keys_of_shard, shard_status};
use cirrus_tests::wait::eventually;

/// Keeps the log so short that a shard's files cannot be rebuilt from it.
const SHORT_LOG: &str = "[replication]\nsnapshot_log_entries = 50\nkeep_log_entries = 10\n";

fn manifest(directory: &Path) -> anyhow::Result<PathBuf> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            return manifest(&path);
        }
        if path
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("MANIFEST"))
        {
            return Ok(path);
        }
    }
    None.context("there is no MANIFEST")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn its_node_serves_on_and_its_leader_fills_it() -> TestResult {
    let options = ClusterOptions {
        shards: 2,
        config: SHORT_LOG.to_owned(),
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    let status = cluster.status().await?;
    let keys = [
        keys_of_shard(&status, 1, "one", 300),
        keys_of_shard(&status, 2, "two", 300),
    ]
    .concat();
    for key in &keys {
        cluster.node(1)?.put(key, "value").await?;
    }
    for damage in ["a damaged MANIFEST", "no files"] {
        cluster.stop(3).await?;
        let shard = cluster.data_directory(3)?.join("shards/1");
        match damage {
            "no files" => std::fs::remove_dir_all(&shard)?,
            _ => std::fs::write(manifest(&shard)?, "this is no manifest")?,
        }
        // If the other nodes do not answer, the node reports the problem, and leaves its files
        // unchanged.
        for other in [1, 2] {
            cluster.pause(other)?;
        }
        cluster.start_again(3)?;
        eventually("the node says what is wrong", async || {
            let (code, reason) = cluster.http_get(3, "/readyz").await?;
            ensure!(code == 503, "{code} {reason}");
            let status = cluster.node(3)?.status().await?;
            let lost = shard_status(&status, 1)?;
            let sound = shard_status(&status, 2)?;
            ensure!(
                lost.role == "lost" && !lost.problem.is_empty() && sound.role != "none",
                "{lost:?} {sound:?}"
            );
            Ok(())
        })
        .await?;
        for other in [1, 2] {
            cluster.resume(other)?;
        }
        cluster
            .wait_ready()
            .await
            .with_context(|| damage.to_owned())?;
        cluster
            .identical_replicas(vec![])
            .await
            .with_context(|| damage.to_owned())?;
    }
    Ok(())
}

/// Operators may remove the data of one node after another, as long as `cluster verify` succeeds in
/// between. Therefore the command must fail while a shard has only one copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_with_one_copy_left_is_not_called_whole() -> TestResult {
    let options = ClusterOptions {
        shards: 2,
        config: SHORT_LOG.to_owned(),
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    let keys = keys_of_shard(&cluster.status().await?, 1, "one", 300);
    for key in &keys {
        cluster.node(1)?.put(key, "value").await?;
    }
    for node_id in [1, 2] {
        cluster.stop(node_id).await?;
        std::fs::remove_dir_all(cluster.data_directory(node_id)?.join("shards/1"))?;
    }
    for node_id in [1, 2] {
        cluster.start_again(node_id)?;
    }
    eventually("node 3 knows that its copy is the last", async || {
        let lost = shard_status(&cluster.node(3)?.status().await?, 1)?
            .lost_voters
            .clone();
        ensure!(lost == [1, 2], "{lost:?}");
        Ok(())
    })
    .await?;
    let found = verify(&cluster.client(false).await?, vec![1])
        .await?
        .remove(0);
    assert_eq!(found.outcome(), VerifyOutcome::Incomplete, "{found:?}");
    let without: Vec<u64> = found
        .replicas
        .iter()
        .filter(|replica| !replica.problem.is_empty())
        .map(|replica| replica.node_id)
        .collect();
    assert_eq!(without, [1, 2], "{found:?}");
    let copy = cluster
        .node(3)?
        .get(&keys[0], ReadConsistency::Stale)
        .await?;
    assert_eq!(copy.value, "value");
    Ok(())
}
