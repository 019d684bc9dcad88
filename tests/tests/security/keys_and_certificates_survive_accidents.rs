//! A kill, a full disk, a lost disk or a wrong clock neither loses a key or a certificate, nor
//! keeps one that should be gone.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use cirrus_proto::v1::ForgetClusterKeyRequest;
use cirrus_tests::backups::files_below;
use cirrus_tests::cluster::{ClusterOptions, Fault, TestCluster};
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

/// Plays a key management service that all nodes share.
const KEY_SERVICE: &str = r#"#!/bin/sh
set -e
cd "$(dirname "$0")/service"
random() { od -An -N"$1" -tx1 -v /dev/urandom | tr -d ' \n'; }
case $1 in
    create) id=$(random 8); random 32 >"$id.key"; echo "$id $(cat "$id.key")" ;;
    get) cat "$2.key" ;;
    destroy) rm -f "$2.key" ;;
esac
"#;

fn keys_in(directory: &Path) -> Result<Vec<String>> {
    let name = |file: &PathBuf| {
        Some(
            file.file_name()?
                .to_str()?
                .trim_end_matches(".key")
                .to_owned(),
        )
    };
    Ok(files_below(directory)?.iter().filter_map(name).collect())
}

/// Creates a key service in a directory. Returns the options of a cluster that uses it, and the
/// directory with its keys.
pub(crate) fn with_key_service(directory: &Path) -> Result<(ClusterOptions, PathBuf)> {
    let program = directory.join("keys");
    let service = directory.join("service");
    std::fs::create_dir(&service)?;
    std::fs::write(&program, KEY_SERVICE)?;
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o700))?;
    let config = format!("[encryption]\nkey_command = {program:?}\n");
    // `encrypted` would give the nodes key directories instead.
    Ok((
        ClusterOptions {
            shards: 1,
            config,
            faults: true,
            encrypted: false,
            ..Default::default()
        },
        service,
    ))
}

/// The warning comes with the critical condition `keys_unavailable`, which lasts too briefly to be
/// polled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healthy_first_start_raises_no_alarm_about_keys() -> TestResult {
    let directory = tempfile::tempdir()?;
    let (options, _service) = with_key_service(directory.path())?;
    let options = ClusterOptions {
        nodes: 1,
        ..options
    };
    let cluster = TestCluster::start(options).await?;
    let cirrus = cluster.command_line();
    cirrus.succeeds(&["put", "{bob}.value", "kept"]).await?;

    let log = cluster.log_of(1)?;
    assert!(!log.contains("cannot update this node's key ring"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_destroys_the_key_of_a_removed_node() -> TestResult {
    let directory = tempfile::tempdir()?;
    let (options, service) = with_key_service(directory.path())?;
    let mut cluster = TestCluster::start(options).await?;
    cluster.add_node(4, &[]).await?;
    let cirrus = cluster.command_line();
    cirrus.succeeds(&["put", "{bob}.value", "kept"]).await?;
    eventually("all four nodes have a key", async || {
        ensure!(cirrus.current_keys().await?.len() == 4);
        Ok(())
    })
    .await?;
    cluster.change(&["remove", "4"]).await?;
    cluster.discard(4).await?;
    cirrus.current_keys().await?;
    assert_eq!(
        keys_in(&service)?.len(),
        4,
        "a copy of the key ring may still need the removed node's key"
    );
    let erased = cirrus.run(&["erase-user", "ada", "--yes"]).await?;
    let current = cirrus.current_keys().await?;
    assert_eq!(
        (current.len(), keys_in(&service)?),
        (3, current),
        "{erased:?}"
    );
    assert_eq!(
        cirrus.succeeds(&["get", "{bob}.value"]).await?.trim(),
        "kept"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_service_keeps_only_the_current_keys() -> TestResult {
    let directory = tempfile::tempdir()?;
    let (options, service) = with_key_service(directory.path())?;
    let mut cluster = TestCluster::start(options).await?;
    let cirrus = cluster.command_line();
    cirrus.succeeds(&["put", "{bob}.value", "kept"]).await?;
    let first = cirrus.current_keys().await?;

    // The keys of a lost file and of a lost disk stay as long as a copy of the key ring may need
    // them.
    cluster.kill9(1).await?;
    std::fs::remove_file(cluster.data_directory(1)?.join("KEYRING"))?;
    cluster.restart(1).await?;
    cluster.kill9(2).await?;
    cluster.wipe(2)?;
    cluster.restart(2).await?;
    cirrus.current_keys().await?;
    assert!(
        first
            .iter()
            .all(|id| service.join(format!("{id}.key")).exists())
    );
    cirrus.run(&["erase-user", "ada", "--yes"]).await?;
    assert_eq!(
        cirrus.current_keys().await?,
        keys_in(&service)?,
        "an old key is left"
    );

    // A node that cannot store its key ring says so, and has its old key and one new key meanwhile.
    cluster.set_fault(3, Fault::SmallFilesFail, true)?;
    let erased = cirrus.run(&["erase-user", "eve", "--yes"]).await?;
    assert!(
        erased.code == 1 && erased.output.contains("Node 3 STILL HAS"),
        "{erased:?}"
    );
    eventually(
        "node 3 names the problem, and the others have replaced their keys",
        async || {
            let status = cirrus.run(&["key", "status", "-o", "json"]).await?;
            ensure!(status.output.contains("No space"), "{status:?}");
            let keys = keys_in(&service)?;
            ensure!(keys.len() == 4, "{keys:?}");
            Ok(())
        },
    )
    .await?;
    cluster.set_fault(3, Fault::SmallFilesFail, false)?;
    assert_eq!(cirrus.current_keys().await?, keys_in(&service)?);
    assert_eq!(
        cirrus.succeeds(&["get", "{bob}.value"]).await?.trim(),
        "kept"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_destroys_a_key_that_a_lost_disk_has_sent_to_the_backups() -> TestResult {
    let directory = tempfile::tempdir()?;
    let (options, service) = with_key_service(directory.path())?;
    let place = |name| directory.path().join(name).to_string_lossy().into_owned();
    let [backups, away] = ["backups", "away"].map(place);
    let mut cluster = TestCluster::start(options).await?;
    let cirrus = cluster.command_line();
    cirrus.succeeds(&["put", "{ada}.value", "secret"]).await?;
    cirrus
        .json(&["backup", "create", &backups, "--once"])
        .await?;

    // A store that reports a failure may still have the key ring under the node's new key.
    std::fs::rename(&backups, &away)?;
    cirrus.run(&["key", "rotate"]).await?;
    eventually("node 2 tries to back its new key ring up", async || {
        ensure!(cluster.log_of(2)?.contains("cannot store the key ring"));
        Ok(())
    })
    .await?;
    cluster.kill9(2).await?;
    cluster.wipe(2)?;
    std::fs::rename(&away, &backups)?;
    cluster.restart(2).await?;
    cirrus.current_keys().await?;

    cirrus.run(&["erase-user", "ada", "--yes"]).await?;
    assert_eq!(
        cirrus.current_keys().await?,
        keys_in(&service)?,
        "an old key is left"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_names_the_key_of_a_lost_machine() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        encrypted: true,
        ..Default::default()
    })
    .await?;
    let cirrus = cluster.command_line();
    let keys = cluster.key_directory(2)?;
    cirrus.current_keys().await?;
    cluster.kill9(2).await?;
    let lost = keys_in(&keys)?.concat();
    cluster.wipe(2)?;
    std::fs::remove_dir_all(&keys)?;
    cluster.restart(2).await?;
    let erased = cirrus.run(&["erase-user", "ada", "--yes"]).await?;
    assert!(
        erased.code == 1
            && erased
                .output
                .contains(&format!("`cirrus key forget {lost}`")),
        "{erased:?}"
    );
    eventually("the key is forgotten", async || {
        let run = cirrus.run(&["key", "forget", &lost]).await?;
        ensure!(run.code < 2, "{run:?}");
        Ok(())
    })
    .await?;
    let in_use = cirrus.current_keys().await?.remove(0);
    assert!(
        cirrus
            .fails(&["key", "forget", "mistyped"])
            .await?
            .contains("is not an abandoned")
    );
    let refused = cluster
        .client(true)
        .await?
        .admin()
        .forget_cluster_key(ForgetClusterKeyRequest {
            cluster_key_id: in_use,
        })
        .await;
    assert!(
        format!("{refused:?}").contains("is not abandoned"),
        "{refused:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kill_while_a_file_is_replaced_loses_nothing() -> TestResult {
    // The node is alone, so no other one could give it the key ring.
    let options = ClusterOptions {
        nodes: 1,
        shards: 1,
        secure: true,
        encrypted: true,
        faults: true,
        ..Default::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    let cirrus = cluster.command_line();
    for user in ["ada", "bob"] {
        cirrus.succeeds(&["put", user, "value"]).await?;
    }
    let steps = [
        ("KEYRING", &["erase-user", "ada", "--yes"][..]),
        ("keys-1/", &["key", "rotate"]),
        ("node-1/tls.crt", &["cert", "rotate"]),
    ];
    for (file, command) in steps {
        let before = cirrus.current_keys().await?;
        cluster.kill_at(file)?;
        tokio::select! {
            killed = cluster.killed() => drop(killed?),
            ended = cirrus.run(command) => drop((ended?, cluster.killed().await?)),
        }
        cluster.restart(1).await?;
        if command[0] != "cert" {
            cirrus.current_keys().await?;
            assert!(
                !keys_in(&cluster.key_directory(1)?)?.contains(&before[0]),
                "after a kill at {file}"
            );
        }
        assert_eq!(
            (
                cirrus.run(&["get", "ada"]).await?.code,
                cirrus.succeeds(&["get", "bob"]).await?.trim()
            ),
            (1, "value")
        );
    }
    // Repeating the commands completes the rotation, and a repetition after that changes nothing.
    cirrus.succeeds(&["cert", "rotate"]).await?;
    for _ in 0..2 {
        let status = cirrus.json(&["cert", "rotate", "--finish"]).await?;
        assert_eq!(
            (&status["authority"], &status["rotating"]),
            (&2.into(), &false.into())
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_clock_neither_ends_nor_extends_a_token() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        secure: true,
        faults: true,
        ..Default::default()
    })
    .await?;
    let cirrus = cluster.command_line();
    let leader = cluster.leader_of_shard(1).await?;
    let earlier = cirrus.token(&["--ttl", "1h"]).await?;
    cluster.set_fault(leader, Fault::ClockIsADayAhead, true)?;
    eventually("the cluster notices the wrong clock", async || {
        ensure!(cluster.log_of(leader)?.contains("clock differs"));
        Ok(())
    })
    .await?;
    let endpoints = cluster.endpoint(leader)?;
    let brief = CommandLine {
        endpoints,
        ..cluster.command_line()
    }
    .token(&["--ttl", "1s"])
    .await?;
    let earlier = cluster.command_line_with(&[("CIRRUS_TOKEN", &earlier)])?;
    let brief = cluster.command_line_with(&[("CIRRUS_TOKEN", &brief)])?;
    eventually("the brief token expires", async || {
        ensure!(
            brief
                .run(&["put", "key", "value"])
                .await?
                .errors
                .contains("expired")
        );
        Ok(())
    })
    .await?;
    earlier.succeeds(&["put", "key", "value"]).await?;
    Ok(())
}
