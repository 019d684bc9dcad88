//! Backups are made while the cluster serves, and a cluster of any shape takes them.

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{IncrementRequest, PutRequest, RequestId};
use cirrus_tests::backups::{files_below, moment, wait_archived};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::placement::check_replicated;
use cirrus_tests::replicas::verify;
use cirrus_tests::sql::{database, execute_request, integer, statement};
use cirrus_tests::tier::{seeded, size};
use cirrus_tests::wait::{eventually, eventually_with_backoff};
use cirrus_tests::writers::Writers;
use rand::RngExt as _;

use super::a_restore_belongs_to_the_cluster::restore_job;

/// Stores some of everything.
pub(crate) async fn fill(cluster: &TestCluster, client: &Client) -> Result<()> {
    let cirrus = cluster.command_line();
    for version in 1..=3 {
        client
            .admin()
            .upload_library(
                "base",
                format!("return {{ number = function() return {version} end }}"),
            )
            .await?;
    }
    client.admin().delete_library("base", 1).await?;
    let source = "local old, new = require('base@2'), require('base')
                  return { sum = function(key) return old.number() + new.number() end }";
    client.admin().upload_library("above", source).await?;
    client
        .admin()
        .release_stored_version("base", 2, 10, "test")
        .await?;
    cirrus
        .succeeds(&["proc", "limit", "above", "--concurrency", "3"])
        .await?;
    cirrus
        .succeeds(&[
            "proc",
            "schedule",
            "above.sum",
            "--key",
            "sum",
            "--every",
            "1h",
        ])
        .await?;
    let migration = cluster.directory()?.join("1-first.sql");
    std::fs::write(&migration, "INSERT INTO notes VALUES (-1)")?;
    let ddl = "CREATE TABLE notes (number)";
    cirrus
        .succeeds(&[
            "sql",
            "schema",
            "set",
            "notes",
            ddl,
            "--migration-on-new",
            &migration.to_string_lossy(),
        ])
        .await?;
    client.admin().put_sphivedb_settings(3, 9).await?;
    for number in 0..40 {
        let insert = statement("INSERT INTO notes VALUES (?)", [integer(number)]);
        client
            .raw()
            .send(execute_request(
                database(&format!("user{number}"), "notes"),
                vec![insert],
            ))
            .await?;
        let key = vec![0xff, number as u8].into();
        let value = vec![number as u8; 3000].into();
        client
            .raw()
            .send(PutRequest {
                key,
                value,
                flags: 7,
                ..Default::default()
            })
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_3_nodes_into_5_with_more_shards() -> TestResult {
    let (mut old, client) = TestCluster::with_shape(3, size(2, 8)).await?;
    fill(&old, &client).await?;
    client
        .raw()
        .send(PutRequest {
            key: "expiring".into(),
            ttl_ms: 3_600_000,
            ..Default::default()
        })
        .await?;
    let sent_at_ms = moment().await?;
    let once = |number: u64| IncrementRequest {
        key: format!("once{number}").into(),
        delta: 1,
        request_id: Some(RequestId {
            client_id: "patient".into(),
            sequence: number,
            sent_at_ms,
            ..Default::default()
        }),
        ..Default::default()
    };
    for number in 1..=10 {
        client.raw().send(once(number)).await?;
    }
    let writing = client.clone();
    let writers = Writers::start(4, move |_, number| {
        let client = writing.clone();
        async move {
            Ok(client
                .increment(format!("counter{}", number % 50), 1)
                .await
                .map(drop)?)
        }
    });
    writers.wait_for(100).await?;
    let url = old.begin_archive().await?;
    writers.wait_for(100).await?;
    writers.end().await?;
    for number in 11..=20 {
        client.raw().send(once(number)).await?;
    }
    let highest = client.put("deleted", "").await?;
    client.delete("deleted").await?;
    wait_archived(&old).await?;
    let contents = old.contents().await?;
    old.kill9_all().await?;

    let (new, client) = TestCluster::with_shape(5, size(5, 16)).await?;
    let origin = new.command_line().json(&["restore", &url]).await?;
    assert_eq!(origin["backup_number"], 1);
    assert_eq!(new.contents().await?, contents);
    for number in 1..=20 {
        assert_eq!(
            client.raw().send(once(number)).await?.value,
            1,
            "request {number} has taken effect twice"
        );
    }
    assert_eq!(new.contents().await?, contents);
    assert!(client.put("deleted", "").await? > highest);
    assert_eq!(
        new.command_line()
            .succeeds(&["call", "above.sum", "--key", "any"])
            .await?,
        "5\n"
    );
    assert!(
        new.command_line()
            .fails(&["restore", &url])
            .await?
            .contains("this cluster has keys")
    );
    assert!(
        new.command_line()
            .fails(&["backup", "create", &url])
            .await?
            .contains("has the backups of cluster")
    );
    eventually_with_backoff("the replicas have spread", async || {
        check_replicated(&client, &[1, 2, 3, 4, 5]).await
    })
    .await?;
    assert_eq!(verify(&client, vec![]).await?.len(), size(6, 17));
    new.command_line().succeeds(&["cluster", "verify"]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_backup_ships_only_the_changes_and_pruning_keeps_what_it_needs() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 2).await?;
    let cirrus = cluster.command_line();
    let noise = || {
        std::iter::repeat_with(rand::random)
            .take(10_000)
            .collect::<Vec<u8>>()
    };
    for number in 0..200 {
        client.put(format!("key{number}"), noise()).await?;
    }
    let url = cluster.begin_archive().await?;
    let first = moment().await?.to_string();
    client.put("key0", noise()).await?;
    client.put("key1", noise()).await?;
    let second = cirrus.json(&["backup", "create"]).await?;
    assert!(
        (20_000..100_000).contains(&second["new_bytes"].as_u64().unwrap_or(0)),
        "{second}"
    );
    assert_eq!(
        cirrus
            .json(&["backup", "prune", "--keep", "1", "--dry-run"])
            .await?["backups"][0],
        1
    );
    cirrus.json(&["get", "key7", "--at", &first]).await?;
    assert_eq!(
        cirrus.json(&["backup", "prune", "--keep", "1"]).await?["backups"][0],
        1
    );
    assert_eq!(
        cirrus.json_error(&["get", "key7", "--at", &first]).await?["reason"],
        "HISTORY_PURGED"
    );
    cirrus.json(&["backup", "verify", &url]).await?;

    assert!(
        cirrus.json(&["backup", "create", "--full"]).await?["new_bytes"].as_u64() > Some(2_000_000)
    );
    let chunk = files_below(format!("{url}/bases/1").as_ref())?
        .pop()
        .context("a chunk of the new copy")?;
    let whole = std::fs::read(&chunk)?;
    std::fs::write(&chunk, "damaged")?;
    assert_eq!(
        cirrus
            .json_error(&["backup", "prune", "--keep", "1"])
            .await?["reason"],
        "ARCHIVE_DAMAGED"
    );
    std::fs::write(&chunk, whole)?;
    std::fs::write(
        files_below(format!("{url}/backups").as_ref())?.remove(0),
        "damaged",
    )?;
    assert_eq!(
        cirrus.json(&["backup", "prune", "--keep", "5"]).await?["backups"][0],
        2
    );
    cirrus.json(&["backup", "verify"]).await?;
    cirrus
        .json(&["backup", "schedule", "--every", "1s", "--keep", "2"])
        .await?;
    eventually("scheduled backups replace the old ones", async || {
        let listed = cirrus.json(&["backup", "list"]).await?;
        ensure!(
            listed["backups"][0]["number"].as_u64() > Some(3),
            "{listed}"
        );
        Ok(())
    })
    .await?;
    cirrus.json(&["backup", "stop"]).await?;
    let bytes: u64 = files_below(url.as_ref())?
        .iter()
        .flat_map(std::fs::metadata)
        .map(|file| file.len())
        .sum();
    assert!(
        bytes < 2_300_000,
        "the first copy of the data is still there: {bytes}"
    );
    let (new, _) = TestCluster::with_shape(1, 1).await?;
    new.command_line().json(&["restore", &url]).await?;
    assert_eq!(new.contents().await?, cluster.contents().await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_byte_in_any_file_is_found_and_refused() -> TestResult {
    let (mut old, client) = TestCluster::with_shape(1, 1).await?;
    fill(&old, &client).await?;
    let url = old.begin_archive().await?;
    client.put("later", "in the log").await?;
    // An export adds log entries, and the file END must name every segment.
    let contents = old.contents().await?;
    wait_archived(&old).await?;
    old.stop(1).await?;
    let (new, _) = TestCluster::with_shape(1, 2).await?;
    let cirrus = new.command_line();
    let empty = new.contents().await?;
    let files = files_below(url.as_ref())?;
    assert!(files.len() >= 8, "{files:?}");
    let mut random = seeded("flips");
    for path in files {
        let whole = std::fs::read(&path)?;
        let name = path.strip_prefix(&url)?.to_string_lossy();
        let mut flipped = whole.clone();
        flipped[random.random_range(0..whole.len())] ^= 1 << random.random_range(0..8);
        std::fs::write(&path, flipped)?;
        let verified = cirrus.run(&["backup", "verify", &url]).await?;
        assert!(
            verified.code != 0 && format!("{verified:?}").contains(&*name),
            "{name}: {verified:?}"
        );
        assert_eq!(
            cirrus.json_error(&["restore", &url]).await?["reason"],
            "ARCHIVE_DAMAGED",
            "{name}"
        );
        // Some damage is found before the cluster closes.
        if let Some(job) = restore_job(&new).await? {
            cirrus.json(&["jobs", "cancel", &job]).await?;
        }
        assert_eq!(new.contents().await?, empty, "{name}");
        std::fs::remove_file(&path)?;
        assert_ne!(
            cirrus.run(&["backup", "verify", &url]).await?.code,
            0,
            "{name} is missing"
        );
        // This one stays unfinished, so the next restore must continue or replace it.
        cirrus.fails(&["restore", &url]).await?;
        // The next restore would continue this one, and not read the loaded files again.
        if let Some(job) = restore_job(&new).await? {
            cirrus.json(&["jobs", "cancel", &job]).await?;
        }
        std::fs::write(&path, whole)?;
    }
    cirrus.json(&["backup", "verify", &url]).await?;
    cirrus.json(&["restore", &url]).await?;
    assert_eq!(new.contents().await?, contents);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_has_everything() -> TestResult {
    let (old, client) = TestCluster::with_shape(1, 4).await?;
    let (new, _) = TestCluster::with_shape(1, 3).await?;
    fill(&old, &client).await?;
    let export = old.command_line().succeeds(&["export"]).await?;
    let cirrus = new.command_line();
    for kind in [
        "key",
        "database",
        "schema",
        "sphivedb",
        "library_version",
        "library",
        "schedule",
    ] {
        assert!(export.contains(&format!(r#""type":"{kind}""#)), "{kind}");
    }
    for _ in 0..2 {
        let imported = cirrus
            .run_with_input(&["import", "json", "-"], &export)
            .await?;
        assert_eq!(imported.code, 0, "{imported:?}");
    }
    // A cluster assigns its own versions, and rewrites the files.
    let comparable = |lines: Vec<String>| -> Result<Vec<String>> {
        let without = |line: &String| {
            let mut line: serde_json::Value = serde_json::from_str(line)?;
            let field = if line["type"] == "key" {
                "version"
            } else {
                "file_base64"
            };
            line[field].take();
            Ok(line.to_string())
        };
        let mut lines = lines.iter().map(without).collect::<Result<Vec<_>>>()?;
        lines.sort();
        Ok(lines)
    };
    assert_eq!(
        comparable(new.contents().await?)?,
        comparable(old.contents().await?)?
    );
    cirrus
        .json(&[
            "sql",
            "exec",
            "user7/notes",
            "INSERT INTO notes VALUES (100)",
        ])
        .await?;
    let rows = cirrus
        .json(&[
            "sql",
            "query",
            "user7/notes",
            "SELECT group_concat(number) FROM notes",
        ])
        .await?;
    assert!(
        rows.to_string().contains("-1,7,100"),
        "the migration must not run again: {rows}"
    );
    assert_eq!(
        cirrus
            .succeeds(&["call", "above.sum", "--key", "any"])
            .await?,
        "5\n"
    );

    // In a cluster with other code under the same numbers, the import must not activate that code.
    let (other, client) = TestCluster::with_shape(1, 1).await?;
    for _ in 1..=4 {
        client
            .admin()
            .upload_library("base", "return { number = function() return 0 end }")
            .await?;
    }
    for flag in ["--if-absent", "--keep-going"] {
        other
            .command_line()
            .run_with_input(&["import", "json", "-", flag], &export)
            .await?;
        assert_eq!(
            client
                .admin()
                .list_library_versions("base")
                .await?
                .activation
                .unwrap_or_default()
                .active_version,
            4,
            "{flag}"
        );
    }
    Ok(())
}
