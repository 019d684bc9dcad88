//! A segmentation fault in a call fails that call and its repetitions. Its node restarts once, and
//! other users are served.

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::Reason;
use cirrus_proto::v1::{ListRunningCallsRequest, RunningCall};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::{NodeClient, reason};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::shards::keys_of_shard;
use cirrus_tests::wait::eventually;

const LIBRARY: &str = "return { run = function(key, mode)
    if mode == 'endless' then
        kv.put(key, 'changed')
        while true do end
    end
    return kv.get(key) or 'unchanged'
end }";

async fn looping_call(node: &NodeClient) -> Result<RunningCall> {
    let listed = node
        .procedures
        .clone()
        .list_running_calls(ListRunningCallsRequest {})
        .await?
        .into_inner();
    listed
        .calls
        .into_iter()
        .find(|call| call.running_us > 100_000)
        .context("no call has run for long")
}

fn restarts(cluster: &TestCluster, node_id: u64) -> Result<usize> {
    Ok(cluster
        .log_of(node_id)?
        .lines()
        .filter(|line| line.ends_with(": restarting"))
        .count())
}

/// Returns the id from the command that a message advises.
fn incident_in(message: &str) -> Result<&str> {
    let (_, rest) = message
        .split_once("cirrus cluster lift ")
        .context("no command is advised")?;
    let (incident, _) = rest.split_once('`').context("the command has no end")?;
    Ok(incident)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn until_an_operator_lifts_it() -> TestResult {
    let config = "[limits]\ncall_cpu_ms = 60000\n".to_owned();
    let mut cluster = TestCluster::start(ClusterOptions {
        config,
        ..ClusterOptions::default()
    })
    .await?;
    cluster.wait_spread().await?;
    let node = cluster.node(1)?;
    node.upload("risky", LIBRARY.to_owned()).await?;
    let bystander = cluster.client(true).await?;
    let shard_id = cluster.shard_of("mallory").await?;
    let other_keys = keys_of_shard(&cluster.status().await?, shard_id, "bystander", 20);

    let caller = node.clone();
    let called =
        tokio::spawn(async move { caller.call("risky.run", "mallory", &["endless"]).await });
    let call = eventually("the call is listed", async || looping_call(&node).await).await?;
    cluster.crash_thread(call.node_id, &format!("shard-{shard_id}"))?;
    let aborted = called.await?.err().context("the call has succeeded")?;
    assert_eq!(reason(&aborted), Some(Reason::Quarantined), "{aborted:?}");
    let incident = incident_in(aborted.message())?;

    for key in &other_keys {
        bystander.put(key, "served").await?;
    }
    eventually("the node restarts", async || {
        ensure!(
            restarts(&cluster, call.node_id)? > 0,
            "its log does not say so"
        );
        Ok(())
    })
    .await?;
    cluster.wait_ready().await?;

    for node in cluster.all_nodes()? {
        for mode in ["endless", "harmless"] {
            let refused = node
                .call("risky.run", "mallory", &[mode])
                .await
                .err()
                .context("the call has succeeded")?;
            assert_eq!(reason(&refused), Some(Reason::Quarantined), "{refused:?}");
        }
        assert_eq!(
            node.call("risky.run", &other_keys[0], &["harmless"])
                .await?,
            b"served"
        );
    }

    let command_line = cluster.command_line();
    let status = command_line.run(&["status", "-o", "json"]).await?.output;
    assert!(status.contains(incident), "{status}");
    command_line
        .succeeds(&["cluster", "lift", incident])
        .await?;

    for node_id in cluster.node_ids() {
        let node = cluster.node(node_id)?;
        let call_again =
            async || anyhow::Ok(node.call("risky.run", "mallory", &["harmless"]).await?);
        assert_eq!(
            eventually("the call is allowed", call_again).await?,
            b"unchanged"
        );
        assert_eq!(
            restarts(&cluster, node_id)?,
            usize::from(node_id == call.node_id),
            "node {node_id}"
        );
    }
    Ok(())
}
