//! Kills of leaders, of the uploading node and of the object store lose nothing.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_tests::backups::{moment, wait_archived};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::object_store::ObjectStore;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::placement::set;
use cirrus_tests::tier::{self, size};
use cirrus_tests::wait::{PATIENCE, eventually, eventually_with_backoff, within};
use cirrus_tests::writers::Writers;

use crate::cluster::a_node_starts_only_on_its_own_data::copy;

const URL: &str = "s3://bucket/cluster";

fn write(client: &Client) -> Writers {
    let client = client.clone();
    Writers::start(3, move |_, number| {
        let client = client.clone();
        async move {
            client.put(format!("key{number}"), "value").await?;
            // The outages last for many seconds. A few writes in each interval of the archive are
            // enough to show a gap.
            if !tier::is_full() {
                tokio::time::sleep(Duration::from_millis(60)).await;
            }
            Ok(())
        }
    })
}

async fn wait_for_problem(client: &Client) -> Result<()> {
    eventually_with_backoff("the nodes report the problem", async || {
        let status = client.admin().backup_status().await?;
        ensure!(!status.targets[0].problems.is_empty(), "{status:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_s3_without_conditional_writes() -> TestResult {
    let store = ObjectStore::start().await?;
    let mut environment = store.environment.clone();
    environment.push(("AWS_CONDITIONAL_PUT".to_owned(), "disabled".to_owned()));
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        environment,
        ..Default::default()
    })
    .await?;
    let cirrus = cluster.command_line();

    cirrus.json(&["backup", "create", URL]).await?;
    assert_eq!(
        cirrus.json(&["backup", "verify"]).await?["backups"].to_string(),
        "[1]"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_s3_while_nodes_and_the_store_fail() -> TestResult {
    let store = ObjectStore::start().await?;
    let options = ClusterOptions {
        shards: 2,
        environment: store.environment.clone(),
        ..Default::default()
    };
    let mut cluster = TestCluster::start(options.clone()).await?;
    let client = cluster.client(true).await?;
    let cirrus = cluster.command_line();
    set(&client, "archive_interval_ms", 200).await?;
    set(&client, "backup_mib_per_second", 1).await?;
    for number in 0..24 {
        client
            .put(format!("large{number}"), "x".repeat(500_000))
            .await?;
    }
    let writers = write(&client);
    cirrus.json(&["backup", "create", URL, "--no-wait"]).await?;
    eventually("a part of the data is copied", async || {
        ensure!(client.admin().backup_status().await?.targets[0].copied_bytes > 0);
        Ok(())
    })
    .await?;
    let uploading = cluster.leader_of_shard(1).await?;
    cluster.kill9(uploading).await?;
    store.set_up(false);
    writers.wait_for(size(30, 100)).await?;
    cluster.restart(uploading).await?;
    wait_for_problem(&client).await?;
    store.set_up(true);
    set(&client, "backup_mib_per_second", 100).await?;
    eventually_with_backoff("the backup is complete", async || {
        ensure!(client.admin().backup_status().await?.recent.len() == 1);
        Ok(())
    })
    .await?;
    writers
        .kill_leaders(&mut cluster, &[0, 2], size(30, 100))
        .await?;
    store.set_up(false);
    wait_for_problem(&client).await?;
    assert!(
        cirrus
            .succeeds(&["status"])
            .await?
            .contains("cannot write backups")
    );
    assert!(
        cluster
            .metric(
                cluster.leader_of_shard(1).await?,
                "cirrus_archive_lag_seconds"
            )
            .await?
            > 0.0
    );
    writers
        .kill_leaders(&mut cluster, &[1], size(15, 50))
        .await?;
    store.set_up(true);
    writers.end().await?;
    wait_archived(&cluster).await?;

    let verified = cirrus.json(&["backup", "verify"]).await?;
    assert_eq!(
        (
            verified["backups"].to_string(),
            verified["gaps"].to_string()
        ),
        ("[1]".into(), "[]".into())
    );
    let contents = cluster.contents().await?;
    cluster.kill9_all().await?;
    let new = TestCluster::start(ClusterOptions {
        nodes: 1,
        ..options
    })
    .await?;
    new.command_line().json(&["restore", URL]).await?;
    assert!(
        new.contents().await? == contents,
        "the restored cluster differs"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_that_outlasts_the_log_is_reported_and_a_new_backup_follows() -> TestResult {
    let config = "[replication]\n\
                  catch_up_log_mib = 2\n\
                  snapshot_log_mib = 1\n\
                  keep_log_mib = 1\n\
                  snapshot_log_entries = 50\n\
                  keep_log_entries = 10\n"
        .to_owned();
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        config,
        ..Default::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    let cirrus = cluster.command_line();
    let url = cluster.begin_archive().await?;
    let away = format!("{url}.away");
    std::fs::rename(&url, &away)?;
    client.put("first", "").await?;
    wait_for_problem(&client).await?;
    let during = moment().await?.to_string();
    eventually("the log is purged", async || {
        for _ in 0..20 {
            client.put("large", vec![7; 100_000]).await?;
        }
        ensure!(cluster.metric(1, "cirrus_archive_gaps_total").await? > 0.0);
        Ok(())
    })
    .await?;
    // The command tries again until its timeout, which may cut its last attempt short.
    eventually("the error names the mount", async || {
        let error = cirrus
            .fails(&["backup", "create", &url, "--timeout-ms", "2000"])
            .await?;
        ensure!(error.contains("check its mount"), "{error}");
        Ok(())
    })
    .await?;
    assert!(
        !std::path::Path::new(&url).exists(),
        "a missing mount must not be filled"
    );
    std::fs::rename(&away, &url)?;
    eventually_with_backoff("a new backup is made", async || {
        ensure!(
            client
                .admin()
                .backup_status()
                .await?
                .recent
                .last()
                .is_some_and(|backup| backup.automatic)
        );
        Ok(())
    })
    .await?;
    wait_archived(&cluster).await?;
    assert_ne!(
        cirrus.json(&["backup", "verify"]).await?["gaps"].to_string(),
        "[]"
    );
    let (new, _) = TestCluster::with_shape(1, 1).await?;
    assert_eq!(
        new.command_line()
            .json_error(&["restore", &url, "--at", &during])
            .await?["reason"],
        "HISTORY_PURGED"
    );
    new.command_line().json(&["restore", &url]).await?;
    assert_eq!(new.contents().await?, cluster.contents().await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_time_before_a_pause_can_still_be_restored() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 4).await?;
    let cirrus = cluster.command_line();
    let url = cluster.begin_archive().await?;
    client.put("key", "before").await?;
    let before = moment().await?.to_string();
    wait_archived(&cluster).await?;
    cirrus.json(&["backup", "stop"]).await?;
    eventually("the shards have forgotten the archive", async || {
        let indexes = async || {
            anyhow::Ok(
                cluster
                    .status()
                    .await?
                    .shards
                    .iter()
                    .map(|shard| shard.applied_index)
                    .collect::<Vec<_>>(),
            )
        };
        let earlier = indexes().await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        ensure!(indexes().await? == earlier);
        Ok(())
    })
    .await?;
    client.put("key", "during").await?;
    let during = moment().await?.to_string();
    cirrus.json(&["backup", "create", &url]).await?;
    cluster.command_line().json(&["backup", "verify"]).await?;
    let (new, restored) = TestCluster::with_shape(1, 1).await?;
    assert_eq!(
        new.command_line()
            .json_error(&["restore", &url, "--at", &during])
            .await?["reason"],
        "HISTORY_PURGED"
    );
    new.command_line()
        .json(&["restore", &url, "--at", &before])
        .await?;
    assert_eq!(restored.get("key").await?, Some("before".into()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn yesterdays_directory_does_not_continue_todays_archive() -> TestResult {
    // The second history is shorter than the first one, or longer by the time that the archive can
    // be reached.
    for writes in [3, 60] {
        let (mut cluster, client) = TestCluster::with_shape(1, 1).await?;
        let url = cluster.begin_archive().await?;
        let directory = cluster.data_directory(1)?.to_owned();
        let yesterday = directory.with_extension("yesterday");
        let away = format!("{url}.away");
        cluster.stop(1).await?;
        copy(&directory, &yesterday)?;
        cluster.restart(1).await?;
        for _ in 0..20 {
            client.increment("today", 1).await?;
        }
        wait_archived(&cluster).await?;
        cluster.stop(1).await?;
        std::fs::remove_dir_all(&directory)?;
        std::fs::rename(&yesterday, &directory)?;
        std::fs::rename(&url, &away)?;
        cluster.restart(1).await?;
        for _ in 0..writes {
            client.increment("instead", 1).await?;
        }
        std::fs::rename(&away, &url)?;
        within(PATIENCE / 4, "the status warns", async || {
            ensure!(
                cluster
                    .command_line()
                    .succeeds(&["status"])
                    .await?
                    .contains("has changes that shard 1 never had")
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}
