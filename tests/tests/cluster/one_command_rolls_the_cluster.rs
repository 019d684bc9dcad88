//! `cirrus upgrade run` restarts each node with what is installed for it, and halts at the first
//! problem while the cluster serves. `an_upgrade_goes_node_by_node` does that with two versions.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::v1::StatusScope;
use cirrus_tests::cluster::{ClusterOptions, TestCluster, cirrus_binary};
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::loose_node::LooseNode;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::ports::reserve_ports;
use cirrus_tests::steady_load::SteadyLoad;
use cirrus_tests::wait::eventually;
use serde_json::json;

/// Starts three nodes, each with an installed program and a configuration file of its own.
async fn start_cluster() -> Result<TestCluster> {
    let mut cluster = TestCluster::prepare(ClusterOptions {
        shards: 1,
        ..ClusterOptions::default()
    })?;
    for node_id in cluster.node_ids() {
        let config = configure(&cluster, node_id, "")?;
        let config = config.to_str().context("a path that is text")?;
        cluster.set_program(node_id, &cirrus_binary()?, &["--config", config])?;
        cluster.install(node_id, &cirrus_binary()?)?;
    }
    cluster.start_all().await?;
    Ok(cluster)
}

fn configure(cluster: &TestCluster, node_id: u64, settings: &str) -> Result<PathBuf> {
    let path = cluster.directory()?.join(format!("node-{node_id}.toml"));
    std::fs::write(&path, settings)?;
    Ok(path)
}

/// Returns a node's number of starts, and its zone.
async fn starts_and_zone(cluster: &TestCluster, node_id: u64) -> Result<(u64, String)> {
    let client = cluster.client(true).await?;
    let address = cluster.endpoint(node_id)?;
    let status = client
        .admin()
        .status_in(&address, StatusScope::Node)
        .await?;
    let node = status.node(node_id).context("the node lists itself")?;
    Ok((status.own_details().starts, node.zone.clone()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_configuration_reaches_all_nodes_without_a_failed_request() -> TestResult {
    let cluster = start_cluster().await?;
    let load = SteadyLoad::start(&cluster).await?;
    for node_id in cluster.node_ids() {
        configure(&cluster, node_id, &format!("zone = 'rack-{node_id}'"))?;
    }

    let answer = cluster.command_line().json(&["upgrade", "run"]).await?;
    assert_eq!(answer["restarted_node_ids"], json!([1, 2, 3]));
    assert_eq!(answer["can_finalize"], json!(false));
    for node_id in cluster.node_ids() {
        let expected = (2, format!("rack-{node_id}"));
        assert_eq!(starts_and_zone(&cluster, node_id).await?, expected);
    }

    load.goes_on().await?;
    load.check(&cluster).await?;
    Ok(())
}

#[tokio::test]
async fn a_broken_program_or_configuration_on_the_second_node_restarts_no_node() -> TestResult {
    let mut cluster = start_cluster().await?;
    let cirrus = cluster.command_line();

    for (settings, problem) in [
        ("stop_puase_ms = 0", "stop_puase_ms"),
        ("http_public_listen = '0.0.0.0:0'", "has no certificate"),
        ("encryption.key_command = '/bin/true'", "encryption"),
    ] {
        configure(&cluster, 2, settings)?;
        let error = cirrus.fails(&["upgrade", "run"]).await?;
        assert!(
            error.contains("node 2") && error.contains(problem),
            "{error}"
        );
    }
    configure(&cluster, 2, "")?;

    for (program, symptom) in [
        ("/bin/false", "does not run"),
        ("/bin/true", "printed unexpected output for `version"),
        ("/missing", "does not start"),
    ] {
        cluster.install(2, Path::new(program))?;
        let error = cirrus.fails(&["upgrade", "run"]).await?;
        assert!(
            error.contains("node 2") && error.contains(symptom),
            "{error}"
        );
    }

    for node_id in cluster.node_ids() {
        assert_eq!(starts_and_zone(&cluster, node_id).await?.0, 1);
    }
    Ok(())
}

#[tokio::test]
async fn a_node_that_does_not_return_halts_the_roll_and_the_cluster_serves() -> TestResult {
    let mut cluster = start_cluster().await?;
    let cirrus = cluster.command_line();

    // The check cannot find this mistake, since a node's own ports are in use, too.
    let taken_port = TcpListener::bind("127.0.0.1:0")?;
    let setting = format!("http_public_listen = '{}'", taken_port.local_addr()?);
    for node_id in cluster.node_ids() {
        configure(&cluster, node_id, &setting)?;
    }

    // Whichever node is first never returns, so the length of the wait does not matter for that.
    let error = cirrus.fails(&["upgrade", "run", "--wait", "10s"]).await?;
    assert!(error.contains("after restarting 0 nodes"), "{error}");
    let mut running_ids = Vec::new();
    for node_id in cluster.node_ids() {
        if !error.contains(&format!("halted at node {node_id}")) {
            running_ids.push(node_id);
        } else {
            assert!(!cluster.wait_gone(node_id).await?.success());
        }
    }

    assert_eq!(running_ids.len(), 2, "{error}");
    cirrus.succeeds(&["put", "key", "value"]).await?;
    for node_id in running_ids {
        assert_eq!(starts_and_zone(&cluster, node_id).await?.0, 1);
    }
    Ok(())
}

#[tokio::test]
async fn a_lone_node_restarts_with_its_data_but_not_into_another_directory() -> TestResult {
    let directory = tempfile::tempdir()?;
    let config = directory.path().join("cirrus.toml");
    let ([grpc, http], _reserved) = reserve_ports()?;
    let write_config = |data_dir: &str| {
        let data_dir = directory.path().join(data_dir);
        let settings =
            format!("listen = '{grpc}'\nhttp_listen = '{http}'\ndata_dir = {data_dir:?}");
        std::fs::write(&config, settings)
    };
    write_config("data")?;
    let arguments = ["--config", config.to_str().context("a path that is text")?];
    let _node = LooseNode::start(directory.path(), "node", &arguments)?;

    let cirrus = CommandLine::at(grpc.to_string());
    let health = ["health", "--address", &http.to_string()];
    eventually("the node is ready", async || {
        ensure!(cirrus.run(&health).await?.code == 0);
        Ok(())
    })
    .await?;
    cirrus.succeeds(&["put", "key", "value"]).await?;

    write_config("dtaa")?;
    let error = cirrus.fails(&["upgrade", "run"]).await?;
    assert!(error.contains("without the node's data"), "{error}");

    write_config("data")?;
    let run = cirrus.run(&["upgrade", "run"]).await?;
    assert_eq!(run.code, 0, "{run:?}");
    assert!(run.errors.contains("fewer than three voters"), "{run:?}");
    assert_eq!(cirrus.succeeds(&["get", "key"]).await?, "value\n");
    Ok(())
}
