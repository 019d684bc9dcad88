//! Waits until a local cluster is ready: every node reports that every shard has a leader and all
//! its voters, and that the features of this version are on.

use std::time::Duration;

use cirrus_client::v1::StatusResponse;
use cirrus_client::{Client, ClientConfig, Credentials};
use cirrus_proto::{counted, feature_level};
use indicatif::{ProgressBar, ProgressStyle};

use super::layout::NodePlan;

/// Pause between checks of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Each shard must have this many voters, or one on each node if there are fewer nodes.
const VOTERS: usize = 3;

/// A cluster that is ready.
pub(crate) struct ReadyCluster {
    pub(crate) cluster_id: String,
    /// The number of data shards.
    pub(crate) shard_count: u32,
}

/// Waits until the cluster is ready, without a time limit. A progress line shows what is missing.
pub(crate) async fn wait(nodes: &[NodePlan], credentials: &Credentials) -> ReadyCluster {
    let progress = ProgressBar::new_spinner()
        .with_style(ProgressStyle::default_spinner())
        .with_message(format!("starting {}", counted(nodes.len(), "node")));
    progress.enable_steady_tick(Duration::from_millis(100));

    let ready = loop {
        match check_cluster(nodes, credentials).await {
            Ok(ready) => break ready,
            Err(missing) => progress.set_message(missing),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    progress.finish_and_clear();
    ready
}

/// Checks once that all nodes find the cluster ready. The error says what is missing.
async fn check_cluster(
    nodes: &[NodePlan],
    credentials: &Credentials,
) -> Result<ReadyCluster, String> {
    let client = connect(nodes, credentials).await?;

    let mut statuses = Vec::new();
    for node in nodes {
        match client.admin().status_of(&node.address).await {
            Ok(status) => statuses.push(status),
            // A resumed cluster may have removed a node, which will never be ready.
            Err(error) if error.message.contains("was removed from the cluster") => {}
            Err(_) => return Err(format!("node {} does not answer yet", node.node_id)),
        }
    }

    let mut ready = None;
    for status in &statuses {
        let shard_count = check_status(status, statuses.len())
            .map_err(|missing| format!("node {}: {missing}", status.answering_node_id))?;
        ready = Some(ReadyCluster {
            cluster_id: status.cluster_id.clone(),
            shard_count,
        });
    }

    // A directory from the previous version should behave like a new one.
    if statuses
        .iter()
        .any(|status| status.feature_level < feature_level::MAX)
    {
        return Err(match client.admin().finalize_upgrade().await {
            Ok(_) => "finalizing the upgrade".to_owned(),
            Err(error) => format!("the upgrade is not finalized: {error}"),
        });
    }
    ready.ok_or_else(|| {
        "all nodes were removed from the cluster; use another --data-dir to create a new cluster"
            .to_owned()
    })
}

async fn connect(nodes: &[NodePlan], credentials: &Credentials) -> Result<Client, String> {
    let config = ClientConfig {
        timeout: Duration::from_secs(1),
        connect_timeout: Duration::from_millis(500),
        ..ClientConfig::new(nodes.iter().map(|node| node.address.clone()))
    };
    let config = config
        .with_credentials(credentials)
        .map_err(|error| error.message)?;

    Client::connect(config)
        .await
        .map_err(|error| match error.failure {
            Some(failure) => failure.message,
            None => "no node answers yet".to_owned(),
        })
}

/// Checks that one node finds a cluster of `nodes` nodes ready, and returns the number of data
/// shards. The error says what is missing.
fn check_status(status: &StatusResponse, nodes: usize) -> Result<u32, String> {
    if status.nodes.len() < nodes {
        return Err(format!(
            "{} of {nodes} nodes are in the cluster",
            status.nodes.len()
        ));
    }

    // One of the shards is the catalog.
    let data_shard_count = status.shards.len().saturating_sub(1);
    if data_shard_count == 0 {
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
    Ok(data_shard_count as u32)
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
        assert_eq!(
            check_status(&status(3, &[(1, 3), (2, 3), (3, 3)]), 3),
            Ok(2)
        );
        assert_eq!(check_status(&status(1, &[(1, 1), (1, 1)]), 1), Ok(1));
        assert_eq!(check_status(&status(5, &[(1, 5), (2, 3)]), 5), Ok(1));
        for (status, nodes) in [
            (status(2, &[(1, 3), (2, 3)]), 3),
            (status(3, &[(1, 3)]), 3),
            (status(3, &[(1, 3), (0, 3)]), 3),
            (status(3, &[(1, 3), (2, 2)]), 3),
        ] {
            assert!(check_status(&status, nodes).is_err(), "{status:?}");
        }
    }
}
