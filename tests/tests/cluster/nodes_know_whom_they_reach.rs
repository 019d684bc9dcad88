//! Nodes and clients check the identity of the node that they reach. Therefore no write goes to the
//! wrong node after ids or addresses have been copied, moved or reused.
#![allow(clippy::unwrap_used)]

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::loose_node::LooseNode;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

fn two_shards() -> ClusterOptions {
    ClusterOptions {
        shards: 2,
        ..ClusterOptions::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_id_or_address_is_refused_and_named() -> TestResult {
    let cluster = TestCluster::start(two_shards()).await?;
    let directory = cluster.directory()?.to_owned();
    let join = cluster.endpoint(1)?;
    let taken = cluster.endpoint(2)?;
    let start = |name: &str, node_id: &str, more: &[&str]| {
        let data = directory.join(name).display().to_string();
        let arguments = [
            &[
                "--node-id",
                node_id,
                "--data-dir",
                &data,
                "--join",
                &join,
                "--http-listen",
                "127.0.0.1:0",
            ],
            more,
        ];
        LooseNode::start(&directory, name, &arguments.concat())
    };
    let same_id = start("same-id", "2", &["--listen", "127.0.0.1:0"])?;
    same_id
        .until_it_logs(&format!("node 2 runs at {taken} already"))
        .await?;
    // It must not wait for node 2 to be restarted, and take its place then.
    same_id.until_it_logs("giving up joining").await?;
    assert!(
        !same_id
            .log()?
            .contains("not in a cluster yet reason=\"node 2 runs at"),
        "it has tried again"
    );
    let same_address = start(
        "same-address",
        "4",
        &["--listen", "127.0.0.1:0", "--advertise", &taken],
    )?;
    same_address.until_it_logs("check its --advertise").await?;
    let status = cluster.node(1)?.status().await?;
    assert_eq!(status.nodes.len(), 3, "nobody was admitted");
    Ok(())
}

/// Starts a node on a copy of another node's directory while the original node runs, as in a
/// restore drill.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_running_node_takes_nothing_from_it() -> TestResult {
    for writes_since in [0, 200] {
        let cluster = TestCluster::start(two_shards()).await?;
        cluster.node(2)?.put("key", "before").await?;
        let directory = cluster.directory()?.to_owned();
        let original = cluster.data_directory(2)?;
        let copied = directory.join("copy").display().to_string();
        assert!(
            Command::new("cp")
                .arg("-r")
                .arg(original)
                .arg(&copied)
                .status()?
                .success(),
            "cp failed"
        );
        for nth in 0..writes_since {
            cluster.node(2)?.put(&format!("key{nth}"), "value").await?;
        }
        // Waits until node 2 has reported the end of its log to the others, which happens once a
        // second.
        tokio::time::sleep(Duration::from_millis(2500)).await;
        let join = cluster.endpoint(1)?;
        let address = cluster.endpoint(2)?;
        let listen = ["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"];
        let arguments = [
            &["--node-id", "2", "--data-dir", &copied, "--join", &join],
            &listen[..],
        ]
        .concat();
        let copy = LooseNode::start(&directory, "copy", &arguments)?;
        copy.until_it_logs(&format!("runs at {address}")).await?;
        // If the cluster had registered the copy, the original node would stop being ready within
        // this time.
        for _ in 0..30 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let (code, reason) = cluster.http_get(2, "/readyz").await?;
            assert_eq!(code, 200, "{reason}");
        }
        let refusals = copy.log()?.matches("refuses to register this node").count();
        assert!(
            refusals <= 2,
            "it tries again each second, and logged {refusals} refusals"
        );
        cluster.node(2)?.put("key", "after").await?;
        let status = cluster.node(1)?.status().await?;
        assert!(
            status
                .nodes
                .iter()
                .any(|node| node.address == address && node.reachable),
            "{status:?}"
        );
        drop(copy);
        cluster.identical_replicas(vec![]).await?;
    }
    Ok(())
}

/// Each node registers after a restart. The catalog's leader may do so through another node, which
/// forwards the request back to the leader. The leader must not mistake itself for another node
/// with the same id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_is_taken_for_another_after_all_were_restarted() -> TestResult {
    let mut cluster = TestCluster::start(two_shards()).await?;
    cluster.stop_all().await?;
    for node_id in cluster.node_ids() {
        cluster.start_again(node_id)?;
    }
    cluster.wait_ready().await?;
    // A node retries a failed registration every second.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    for node_id in cluster.node_ids() {
        let log = cluster.log_of(node_id)?;
        assert!(
            !log.contains("needs another --node-id"),
            "node {node_id}: {log}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_comes_back_at_another_address() -> TestResult {
    for nodes in [2, 3] {
        let mut cluster = TestCluster::start(ClusterOptions {
            nodes,
            ..two_shards()
        })
        .await?;
        cluster.node(1)?.put("key", "before").await?;
        cluster.stop(2).await?;
        cluster.move_to_other_ports(2)?;
        cluster.start_again(2)?;
        cluster.wait_ready().await?;
        cluster.node(1)?.put("key", "after").await?;
        let address = cluster.endpoint(2)?;
        eventually("every node knows the new address", async || {
            for node in cluster.all_nodes()? {
                let status = node.status().await?;
                ensure!(
                    status
                        .nodes
                        .iter()
                        .any(|node| node.address == address && node.reachable),
                    "{status:?}"
                );
            }
            Ok(())
        })
        .await?;
        cluster.identical_replicas(vec![]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_at_a_dead_nodes_address_gets_none_of_its_requests() -> TestResult {
    let mut cluster = TestCluster::start(two_shards()).await?;
    let client = cluster.client(true).await?;
    client.put("key0", "value").await?;
    cluster.kill9(2).await?;
    let directory = cluster.directory()?.to_owned();
    let address = cluster.endpoint(2)?;
    let data = directory.join("other").display().to_string();
    let arguments = [
        "--listen",
        &address,
        "--http-listen",
        "127.0.0.1:0",
        "--data-dir",
        &data,
    ];
    let _other = LooseNode::start(&directory, "other", &arguments)?;
    let other = cluster.node(2)?;
    eventually("the other cluster serves", async || {
        Ok(other.put("own", "value").await?)
    })
    .await?;
    eventually("its status names the first cluster's calls", async || {
        let status = CommandLine::at(address.clone())
            .succeeds(&["status"])
            .await?;
        ensure!(status.contains("belongs to another cluster"), "{status}");
        Ok(())
    })
    .await?;

    for number in 1..200 {
        client.put(format!("key{number}"), "value").await?;
    }
    for number in 0..200 {
        let astray = other.value(&format!("key{number}")).await?;
        assert!(astray.is_none(), "write {number} went to another cluster");
        assert!(
            cluster
                .node(1)?
                .value(&format!("key{number}"))
                .await?
                .is_some(),
            "write {number} is lost"
        );
    }
    Ok(())
}
