//! A cluster with a user in each of three shards.

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::CallRequest;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::call_request;
use cirrus_tests::placement::check_replicated;
use cirrus_tests::shards::keys_of_shard;
use cirrus_tests::wait::eventually;

/// Starts a cluster that has the library `app`. Returns it with a client, and with a user in each
/// of the shards 1, 2 and 3.
pub(super) async fn start(
    options: ClusterOptions,
    library: &str,
) -> Result<(TestCluster, Client, [String; 3])> {
    let cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    let status = cluster.status().await?;
    client
        .admin()
        .upload_library("app", library.to_owned())
        .await?;
    let users = [(1, "ada"), (2, "bob"), (3, "eve")]
        .map(|(id, name)| keys_of_shard(&status, id, name, 1).remove(0));
    Ok((cluster, client, users))
}

pub(super) fn one_node() -> ClusterOptions {
    ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    }
}

/// Returns a call of a function in `app`.
pub(super) fn request(function: &str, keys: &[&String], arguments: &[&str]) -> CallRequest {
    let more_keys = keys[1..].iter().map(|key| (*key).clone().into()).collect();
    CallRequest {
        more_keys,
        ..call_request(&format!("app.{function}"), keys[0], arguments)
    }
}

/// Returns a call's result, or the name of the reason for which it has failed.
pub(super) async fn outcome(client: &Client, request: CallRequest) -> String {
    match client.raw().send(request).await {
        Ok(called) => String::from_utf8_lossy(&called.result).into_owned(),
        Err(error) => {
            eprintln!("{error}");
            error.reason_name().to_owned()
        }
    }
}

/// Waits until no shard has a lock, and checks that the replicas are identical.
pub(super) async fn check_settled(cluster: &TestCluster, client: &Client) -> Result<()> {
    eventually("all locks are released", async || {
        let status = check_replicated(client, &cluster.node_ids()).await?;
        ensure!(
            status.shards.iter().all(|shard| shard.locks == 0),
            "{status:?}"
        );
        Ok(())
    })
    .await?;
    cluster.identical_replicas(vec![]).await.map(drop)
}
