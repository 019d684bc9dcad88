//! Asks each node for its own status. Unlike a status of the whole cluster, that works the same
//! with nodes of the previous version, and without a majority.

use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{NodeDetails, NodeStatus, StatusResponse, StatusScope};
use cirrus_diagnosis::NodeReports;
use cirrus_platform::retry::RetryPolicy;
use futures::future::join_all;

use crate::failure::CommandError;

/// A lookup takes 5 s if the first name server is down, which is longer than one attempt waits.
const SILENCE_MAX: Duration = Duration::from_secs(8);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(500));

/// Finds the cluster's nodes, and asks each of them.
pub(super) async fn ask_cluster(client: &Client) -> Result<NodeReports, CommandError> {
    let status = client.admin().status().await?;
    if status.nodes.is_empty() {
        return Err(CommandError::local(format!(
            "node {} is not ready: {}",
            status.answering_node_id, status.not_ready
        )));
    }
    Ok(ask_members(client, &status.nodes).await)
}

/// Like [`ask_cluster`], but asks again for some seconds while a node does not answer.
pub(super) async fn ask_cluster_patiently(client: &Client) -> Result<NodeReports, CommandError> {
    let mut retries = RETRY.start_for(SILENCE_MAX);
    loop {
        let reports = ask_cluster(client).await?;
        let has_answered = |member: &NodeStatus| reports.details(member.node_id).is_some();
        if reports.members().iter().all(has_answered) || !retries.can_retry() {
            return Ok(reports);
        }
        retries.pause().await;
    }
}

/// Asks these nodes, once each.
pub(super) async fn ask_members(client: &Client, members: &[NodeStatus]) -> NodeReports {
    let requests = members.iter().map(|member| ask_member(client, member));
    let answers = join_all(requests).await.into_iter().flatten();
    NodeReports::new(members.to_vec(), answers.collect())
}

async fn ask_member(client: &Client, member: &NodeStatus) -> Option<StatusResponse> {
    let admin = client.admin();
    let answer = admin.status_in(&member.address, StatusScope::Node).await;

    // Another node may have taken the address, and its answer says nothing about this one.
    answer
        .ok()
        .filter(|answer| answer.answering_node_id == member.node_id)
}

/// Whether a node can be stopped and restarted through the API. The requests must name its number
/// of starts. A node that lacks the catalog does not report that.
pub(super) fn takes_orders(details: &NodeDetails) -> bool {
    details.starts > 0
}
