//! Checks where a cluster has put its replicas and leaders.

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::change_settings_request::Change;
use cirrus_proto::v1::{
    ChangeSettingsRequest, NodeStatus, ScanRequest, Setting, StatusResponse, StatusScope,
};

/// Changes a setting of the cluster.
pub async fn set(client: &Client, name: &str, value: u64) -> Result<()> {
    let change = Some(Change::Set(Setting {
        name: name.to_owned(),
        value,
    }));
    client
        .admin()
        .change_settings(ChangeSettingsRequest { change })
        .await?;
    Ok(())
}

/// Checks that nothing moves, and that every shard has all its replicas on these nodes. Returns the
/// status of the whole cluster.
pub async fn check_replicated(client: &Client, node_ids: &[u64]) -> Result<StatusResponse> {
    let plan = client.admin().get_plan().await?.plan.context("no plan")?;
    ensure!(
        plan.moves.is_empty()
            && !plan.incomplete
            && node_ids.iter().all(|id| plan.nodes.contains_key(id)),
        "{plan:?}"
    );
    let status = whole_status(client).await?;
    for shard in &status.shards {
        let voters = if shard.shard_id == 0 && node_ids.len() >= 5 {
            5
        } else {
            node_ids.len().min(3)
        };
        let is_complete =
            shard.voters.len() == voters && shard.lost_voters.is_empty() && !shard.changing;
        ensure!(
            is_complete && shard.voters.iter().all(|id| node_ids.contains(id)),
            "{shard:?}"
        );
    }
    // The status has the voters that the answering node's replica knows. If that replica has just
    // moved away, they are outdated.
    for node in status.nodes.iter().filter(|node| {
        status
            .shards
            .iter()
            .any(|shard| shard.leader_node_id == node.node_id)
    }) {
        let own = client.admin().status_of(&node.address).await?;
        for (shard, led) in status
            .shards
            .iter()
            .zip(&own.shards)
            .filter(|(shard, _)| shard.leader_node_id == node.node_id)
        {
            ensure!(
                led.voters == shard.voters && !led.changing,
                "{shard:?}, but its leader has {led:?}"
            );
        }
    }
    Ok(status)
}

/// Like [`check_replicated`]. Also checks that the nodes have equal shares of replicas and leaders,
/// and keep no replica that has moved.
pub async fn check_even(client: &Client, node_ids: &[u64]) -> Result<StatusResponse> {
    let status = check_replicated(client, node_ids).await?;
    let nodes: Vec<&NodeStatus> = status
        .nodes
        .iter()
        .filter(|node| node_ids.contains(&node.node_id))
        .collect();
    for node in &nodes {
        for other in &nodes {
            ensure!(
                node.replicas <= other.replicas + 1 && node.leaders <= other.leaders + 1,
                "{node:?} and {other:?}"
            );
        }
        let own = client.admin().status_of(&node.address).await?;
        let held = own
            .shards
            .iter()
            .skip(1)
            .filter(|shard| shard.role != "none")
            .count();
        ensure!(
            held == node.replicas as usize && own.not_ready.is_empty(),
            "{own:?}"
        );
    }
    Ok(status)
}

async fn whole_status(client: &Client) -> Result<StatusResponse> {
    let known = client.admin().status().await?;
    let address = &known
        .node(known.answering_node_id)
        .context("the node is not in the cluster")?
        .address;
    Ok(client
        .admin()
        .status_in(address, StatusScope::Cluster)
        .await?)
}

/// Checks that the cluster has this many data shards, and that they have deleted their leftovers.
pub async fn check_split(client: &Client, shard_count: u32) -> Result<()> {
    let plan = client.admin().get_plan().await?.plan.context("no plan")?;
    ensure!(
        plan.shard_count == shard_count && plan.splits.is_empty() && !plan.incomplete,
        "{plan:?}"
    );
    let shards = whole_status(client).await?.shards;
    ensure!(
        shards.len() > shard_count as usize && !shards.iter().any(|shard| shard.has_leftovers),
        "{shards:?}"
    );
    Ok(())
}

/// Returns the keys with a prefix, from all shards.
pub async fn scanned_keys(client: &Client, prefix: &'static str) -> Result<Vec<String>> {
    let pairs = client.raw().scan(ScanRequest {
        prefix: prefix.into(),
        keys_only: true,
        ..Default::default()
    });
    Ok(pairs
        .collect()
        .await?
        .iter()
        .map(|pair| String::from_utf8_lossy(&pair.key).into_owned())
        .collect())
}
