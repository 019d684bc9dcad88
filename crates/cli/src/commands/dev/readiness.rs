//! Waits until a local cluster is ready: every node reports that every shard has a leader and all
//! its voters.

use std::time::Duration;

use cirrus_client::v1::StatusResponse;
use cirrus_client::{Client, ClientConfig, Credentials};
use cirrus_proto::counted;
use indicatif::{ProgressBar, ProgressStyle};

use super::layout::NodePlan;

/// Pause between checks of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Each shard must have this many voters, or one on each node if there are fewer nodes.
const VOTERS: usize = 3;

/// Waits until the cluster is ready, without a time limit. A progress line shows what is missing.
/// Returns the number of data shards, and the cluster's id.
pub(crate) async fn wait(nodes: &[NodePlan], credentials: &Credentials) -> (u32, String) {
    let progress = ProgressBar::new_spinner()
        .with_style(ProgressStyle::default_spinner())
        .with_message(format!("starting {}", counted(nodes.len(), "node")));
    progress.enable_steady_tick(Duration::from_millis(100));
    let ready = loop {
        match look(nodes, credentials).await {
            Ok(ready) => break ready,
            Err(missing) => progress.set_message(missing),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    progress.finish_and_clear();
    ready
}

/// Returns the number of data shards and the cluster's id if the cluster is ready. Otherwise, the
/// error says what is missing.
async fn look(nodes: &[NodePlan], credentials: &Credentials) -> Result<(u32, String), String> {
    let config = ClientConfig {
        timeout: Duration::from_secs(1),
        connect_timeout: Duration::from_millis(500),
        ..ClientConfig::new(nodes.iter().map(|node| node.address.clone()))
    };
    let config = config
        .with_credentials(credentials)
        .map_err(|error| error.message)?;
    let client = Client::connect(config).await.map_err(|error| {
        error
            .failure
            .map_or("no node answers yet".to_owned(), |failure| failure.message)
    })?;
    let mut members = Vec::new();
    for node in nodes {
        match client.admin().status_of(&node.address).await {
            Ok(status) => members.push(status),
            Err(error) if error.message.contains("was removed from the cluster") => {}
            Err(_) => return Err(format!("node {} does not answer yet", node.node_id)),
        }
    }
    let mut shards = 0;
    for status in &members {
        shards = missing(status, members.len())
            .map_err(|missing| format!("node {}: {missing}", status.answering_node_id))?;
    }
    Ok((
        shards,
        members
            .pop()
            .ok_or("all nodes were removed from the cluster")?
            .cluster_id,
    ))
}

fn missing(status: &StatusResponse, nodes: usize) -> Result<u32, String> {
    if status.nodes.len() < nodes {
        return Err(format!(
            "{} of {nodes} nodes are in the cluster",
            status.nodes.len()
        ));
    }
    if status.shards.len() < 2 {
        return Err("no shards yet".to_owned());
    }
    if let Some(shard) = status.shards.iter().find(|shard| shard.leader_node_id == 0) {
        return Err(format!("shard {} has no leader", shard.shard_id));
    }
    let voters = nodes.min(VOTERS);
    if let Some(shard) = status
        .shards
        .iter()
        .find(|shard| shard.voters.len() < voters)
    {
        return Err(format!(
            "shard {} has {} of {voters} voters",
            shard.shard_id,
            shard.voters.len()
        ));
    }
    if !status.not_ready.is_empty() {
        return Err(status.not_ready.clone());
    }
    Ok(status.shards.len() as u32 - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cirrus_client::v1::{NodeStatus, ShardStatus};

    fn status(nodes: usize, shards: &[(u64, usize)]) -> StatusResponse {
        StatusResponse {
            nodes: vec![NodeStatus::default(); nodes],
            shards: shards
                .iter()
                .map(|&(leader_node_id, voters)| ShardStatus {
                    leader_node_id,
                    voters: vec![1; voters],
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_cluster_is_ready_with_all_nodes_leaders_and_voters() {
        assert_eq!(missing(&status(3, &[(1, 3), (2, 3), (3, 3)]), 3), Ok(2));
        assert_eq!(missing(&status(1, &[(1, 1), (1, 1)]), 1), Ok(1));
        assert_eq!(missing(&status(5, &[(1, 5), (2, 3)]), 5), Ok(1));
        for (status, nodes) in [
            (status(2, &[(1, 3), (2, 3)]), 3),
            (status(3, &[(1, 3)]), 3),
            (status(3, &[(1, 3), (0, 3)]), 3),
            (status(3, &[(1, 3), (2, 2)]), 3),
        ] {
            assert!(missing(&status, nodes).is_err(), "{status:?}");
        }
    }
}
