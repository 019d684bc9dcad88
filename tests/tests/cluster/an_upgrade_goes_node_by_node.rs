//! The last release and this version work in one cluster, so that nodes can be upgraded and
//! downgraded one at a time.

mod secure_cluster;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Batch;
use cirrus_proto::Reason;
use cirrus_proto::feature_level::MAX as NEW_LEVEL;
use cirrus_tests::cluster::{ClusterOptions, TestCluster, cirrus_binary};
use cirrus_tests::command_line::{finish, provided_by};
use cirrus_tests::node_client::call_request;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::steady_load::SteadyLoad;
use cirrus_tests::wait::eventually;

use crate::replication::a_stop_loses_nothing::pinned;
use crate::sql::double_quotes_name_columns::{
    SPHIVEDB_INI, WITH_STRINGS, check_maintenance, check_reads_and_writes, check_sphivedb_example,
};

const OLD_LEVEL: u32 = NEW_LEVEL - 1;

/// Starts a cluster of the last release, and returns it with that binary.
async fn old_cluster(config: &str) -> Result<(TestCluster, PathBuf)> {
    let old = provided_by("build-previous").await?;
    let mut cluster = TestCluster::prepare(ClusterOptions {
        config: config.to_owned(),
        ..ClusterOptions::failover(4)
    })?;
    for node_id in cluster.node_ids() {
        cluster.set_program(node_id, &old, &[])?;
    }
    cluster.start_all().await?;
    Ok((cluster, old))
}

/// Restarts all nodes in turn, as the documentation describes it.
async fn roll(
    cluster: &mut TestCluster,
    load: &SteadyLoad,
    binary: &Path,
    flags: &[&str],
) -> Result<()> {
    for node_id in cluster.node_ids() {
        eventually("a node may be restarted", async || {
            let run = cluster.command_line().run(&["upgrade", "check"]).await?;
            ensure!(run.code == 0, "{run:?}");
            Ok(())
        })
        .await?;
        cluster.stop(node_id).await?;
        cluster.set_program(node_id, binary, flags)?;
        cluster.restart(node_id).await?;
        load.goes_on().await?;
    }
    Ok(())
}

/// Moves money between two shards, in a batch and in a call. Returns the reasons for which they
/// were refused.
async fn transfer_across_shards(cluster: &TestCluster) -> Result<[Option<Reason>; 2]> {
    let client = cluster.client(true).await?;
    ensure!(cluster.shard_of("foo").await? != cluster.shard_of("bar").await?);
    client
        .admin()
        .upload_library(
            "money",
            "function move(from, to) kv.incr(from, -1) return kv.incr(to, 1) end",
        )
        .await?;
    let batch = client
        .batch(Batch::new().increment("foo", -1).increment("bar", 1))
        .await
        .map(drop);
    let call = client
        .raw()
        .send(call_request("money.move", "foo", &["bar"]))
        .await
        .map(drop);
    let reasons = [batch, call].map(|outcome| {
        outcome
            .err()
            .map(|error| error.reason().unwrap_or(Reason::Internal))
    });
    let moved = reasons.iter().filter(|reason| reason.is_none()).count() as i64;
    ensure!(
        (
            client.increment("foo", 0).await?,
            client.increment("bar", 0).await?
        ) == (-moved, moved),
        "{reasons:?}"
    );
    Ok(reasons)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_cross_shards_only_once_the_upgrade_is_final() -> TestResult {
    let mut cluster = TestCluster::prepare(ClusterOptions {
        nodes: 1,
        ..Default::default()
    })?;
    cluster.set_program(1, &cirrus_binary()?, &["--preserve-downgrade"])?;
    cluster.start_all().await?;
    assert_eq!(
        transfer_across_shards(&cluster).await?,
        [Some(Reason::CrossShard); 2]
    );
    let client = cluster.client(true).await?;
    let set_timer = call_request("later.set", "foo", &[]);
    client
        .admin()
        .upload_library(
            "later",
            "function set() timer.set('t', now() + 1e9, 'later.set') return 1 end",
        )
        .await?;
    assert_eq!(
        client
            .raw()
            .send(set_timer.clone())
            .await
            .err()
            .and_then(|error| error.reason()),
        Some(Reason::ChangeRefused)
    );
    cluster
        .command_line()
        .succeeds(&["upgrade", "finalize"])
        .await?;
    wait_for_level(&cluster, NEW_LEVEL).await?;
    assert_eq!(transfer_across_shards(&cluster).await?, [None; 2]);
    client.raw().send(set_timer).await?;
    Ok(())
}

async fn wait_for_level(cluster: &TestCluster, level: u32) -> Result<()> {
    eventually("all nodes are at the level", async || {
        for node in cluster.all_nodes()? {
            ensure!(node.status().await?.feature_level == level);
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: builds the previous release"]
async fn up_and_down_and_up_again_without_a_failed_request() -> TestResult {
    let (mut cluster, old) = old_cluster("").await?;
    let new = cirrus_binary()?;
    let cirrus = cluster.command_line();
    let load = SteadyLoad::start(&cluster).await?;
    let ends = Arc::new(AtomicBool::new(false));
    let pinned: Vec<_> = cluster
        .all_nodes()?
        .into_iter()
        .zip(1..)
        .map(|(node, nth)| pinned(node, nth, ends.clone()))
        .collect();
    roll(&mut cluster, &load, &new, &["--preserve-downgrade"]).await?;
    assert!(
        cirrus
            .succeeds(&["upgrade", "status"])
            .await?
            .contains("The old version can still return")
    );
    wait_for_level(&cluster, OLD_LEVEL).await?;
    assert_eq!(
        transfer_across_shards(&cluster).await?,
        [Some(Reason::CrossShard); 2]
    );
    roll(&mut cluster, &load, &old, &[]).await?;
    roll(&mut cluster, &load, &new, &[]).await?;
    wait_for_level(&cluster, NEW_LEVEL).await?;
    assert_eq!(transfer_across_shards(&cluster).await?, [None; 2]);
    roll(&mut cluster, &load, &new, &[]).await?;
    load.check(&cluster).await?;
    ends.store(true, Ordering::Relaxed);
    for found in futures::future::try_join_all(pinned).await? {
        eprintln!(
            "a client of one node: refused {:?}, unknown {:?}",
            found.refused, found.unknown
        );
        for (key, times) in found.acknowledged {
            let surplus = cluster.client(true).await?.increment(key, 0).await? - times;
            assert!(
                (0..=found.unknown.len() as i64).contains(&surplus),
                "{surplus} more than were acknowledged"
            );
        }
    }
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: builds the previous release"]
async fn either_version_refills_the_other_until_the_upgrade_is_final() -> TestResult {
    let (mut cluster, old) =
        old_cluster("[replication]\nsnapshot_log_entries = 10\nkeep_log_entries = 1").await?;
    let new = cirrus_binary()?;
    let cirrus = cluster.command_line();
    let client = cluster.client(true).await?;
    for number in 0..200 {
        client.put(format!("key-{number}"), "value").await?;
    }
    let preserving: &[&str] = &["--preserve-downgrade"];
    for (node_id, binary, flags) in [
        (1, &new, preserving),
        (2, &new, preserving),
        (3, &old, &[]),
        (3, &new, preserving),
    ] {
        assert!(
            cirrus
                .fails(&["upgrade", "finalize"])
                .await?
                .contains(&format!("restart node {node_id}"))
        );
        cluster.stop(node_id).await?;
        assert_eq!(cirrus.run(&["upgrade", "check"]).await?.code, 1);
        cluster.wipe(node_id)?;
        cluster.set_program(node_id, binary, flags)?;
        cluster.start_again(node_id)?;
        cluster.wait_ready().await?;
        assert!(
            cluster
                .metric(node_id, "cirrus_state_installs_total")
                .await?
                > 0.0
        );
        eventually("the replicas are identical", async || {
            cluster.identical_replicas(vec![]).await
        })
        .await?;
    }
    cirrus.succeeds(&["upgrade", "finalize"]).await?;
    wait_for_level(&cluster, NEW_LEVEL).await?;

    // Old clients keep working, but old nodes do not return, with their data or without.
    let mut old_client = tokio::process::Command::new(&old);
    old_client.args(["get", "key-7", "--endpoints", &cirrus.endpoints]);
    assert_eq!(finish(old_client, "").await?.output, "value\n");
    let mut old_client = tokio::process::Command::new(&old);
    old_client.args([
        "cluster",
        "split",
        "1",
        "--accept-cross-shard",
        "--dry-run",
        "--endpoints",
        &cirrus.endpoints,
    ]);
    assert_eq!(finish(old_client, "").await?.code, 0);
    cluster.stop(3).await?;
    cluster.set_program(3, &old, &[])?;
    assert!(
        cluster
            .refuses_to_start(3)
            .await?
            .contains("install a newer version")
    );
    cluster.wipe(3)?;
    cluster.start_again(3)?;
    eventually("the old node is refused", async || {
        let (_, why) = cluster.http_get(3, "/readyz").await?;
        ensure!(
            why.contains(&format!(
                "supports feature level {OLD_LEVEL}, but the cluster is at {NEW_LEVEL}"
            )),
            "{why}"
        );
        Ok(())
    })
    .await?;
    Ok(())
}

/// Has the last release store double-quoted strings: in the database `ada/tasks`, in the schema of
/// the dbname `planned`, and in the library `old`. Also configures SPHiveDB's protocol.
async fn store_double_quoted_strings(cluster: &TestCluster, old: &Path) -> Result<()> {
    let write = |name: &str, text: &str| -> Result<String> {
        let path = cluster.directory()?.join(name);
        std::fs::write(&path, text)?;
        Ok(path.to_str().context("a path that is text")?.to_owned())
    };
    let ini = write("sphivedbsvr.ini", SPHIVEDB_INI)?;
    let seed = write("1-seed.sql", r#"INSERT INTO log VALUES ("seed")"#)?;
    let library = write(
        "old.lua",
        r#"function f() return sql.query('tasks', 'SELECT "text" AS v')[1].v end"#,
    )?;
    let ddl = WITH_STRINGS.join(";");

    let endpoints = cluster.command_line().endpoints;
    for arguments in [
        vec!["sql", "schema", "import", &ini],
        vec![
            "sql",
            "schema",
            "set",
            "planned",
            &ddl,
            "--migration-on-new",
            &seed,
        ],
        [&["sql", "exec", "ada/tasks"][..], &WITH_STRINGS[..]].concat(),
        vec!["proc", "upload", &library],
    ] {
        let mut old_client = tokio::process::Command::new(old);
        old_client
            .args(&arguments)
            .env("CIRRUS_ENDPOINTS", &endpoints);
        let run = finish(old_client, "").await?;
        ensure!(run.code == 0, "{arguments:?}: {run:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: builds the previous release"]
async fn double_quoted_strings_that_the_last_release_has_stored_keep_working() -> TestResult {
    let (mut cluster, old) = old_cluster("").await?;
    let new = cirrus_binary()?;
    let cirrus = cluster.command_line();
    store_double_quoted_strings(&cluster, &old).await?;

    for node_id in cluster.node_ids() {
        cluster.stop(node_id).await?;
        cluster.set_program(node_id, &new, &[])?;
        cluster.restart(node_id).await?;
        eventually("the cluster has recovered", async || {
            let run = cirrus.run(&["upgrade", "check"]).await?;
            ensure!(run.code == 0, "{run:?}");
            Ok(())
        })
        .await?;

        check_sphivedb_example(&cluster).await?;
        check_reads_and_writes(&cluster, "ada/tasks").await?;
        // A new user's database is created from the stored DDL and migration.
        check_reads_and_writes(&cluster, &format!("user-{node_id}/planned")).await?;
        let result = cirrus
            .succeeds(&["proc", "call", "old.f", "--key", "ada"])
            .await?;
        assert_eq!(result.trim(), "text");
    }

    wait_for_level(&cluster, NEW_LEVEL).await?;
    check_maintenance(&cluster, "ada/tasks", "ada/copy").await?;
    check_maintenance(&cluster, "user-1/planned", "user-1/copy").await?;

    let misspelt = r#"SELECT "missing" FROM tasks"#;
    let error = cirrus
        .fails(&["sql", "exec", "ada/tasks", misspelt])
        .await?;
    assert!(error.contains("no such column"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_with_tls_or_encryption_serves_although_it_preserves_the_way_back()
-> TestResult {
    for (nodes, secure, encrypted) in [(3, true, false), (1, false, true)] {
        let options = ClusterOptions {
            nodes,
            shards: 1,
            secure,
            encrypted,
            ..Default::default()
        };
        let mut cluster = TestCluster::prepare(options)?;
        for node_id in 1..=nodes {
            cluster.set_program(node_id, &cirrus_binary()?, &["--preserve-downgrade"])?;
        }
        cluster.start_all().await?;
        cluster.client(true).await?.put("key", "value").await?;
        cluster
            .command_line()
            .succeeds(&["upgrade", "finalize"])
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: builds the previous release"]
async fn a_cluster_that_gets_tls_too_early_can_still_be_finalized() -> TestResult {
    let mut cluster = TestCluster::prepare(ClusterOptions {
        nodes: 1,
        shards: 1,
        encrypted: false,
        ..Default::default()
    })?;
    // Only the last release still creates a cluster at the first level, which has no roles.
    cluster.set_program(
        1,
        &provided_by("build-previous").await?,
        &["--preserve-downgrade"],
    )?;
    cluster.start_all().await?;
    let mut cirrus = cluster.command_line();
    let certificates = cluster.certificates("")?.display().to_string();
    cirrus.succeeds(&["put", "key", "value"]).await?;
    cirrus
        .succeeds(&[
            "cert",
            "init",
            &certificates,
            "--cluster",
            &cluster.status().await?.cluster_id,
        ])
        .await?;
    cluster.stop(1).await?;
    cluster.set_program(
        1,
        &cirrus_binary()?,
        &[
            "--preserve-downgrade",
            "--tls-dir",
            &format!("{certificates}node-1"),
        ],
    )?;
    cluster.start_again(1)?;
    eventually("the node names the remedy", async || {
        ensure!(
            cluster
                .http_get(1, "/readyz")
                .await?
                .1
                .contains("cirrus upgrade finalize")
        );
        Ok(())
    })
    .await?;
    cirrus.environment.push((
        "CIRRUS_CREDENTIALS".to_owned(),
        format!("{certificates}admin"),
    ));
    cirrus.succeeds(&["upgrade", "finalize"]).await?;
    assert_eq!(cirrus.succeeds(&["get", "key"]).await?, "value\n");
    Ok(())
}
