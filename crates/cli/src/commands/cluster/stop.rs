//! `cirrus cluster stop`: stops all nodes on purpose. After a signal, each node but the first would
//! wait until the cluster can spare it.

use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{NodeStatus, StopNodeRequest};
use cirrus_diagnosis::NodeReports;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::counted;
use futures::future::{join_all, try_join_all};
use serde_json::json;

use crate::arguments::{Format, Global};
use crate::commands::node_reports::{ask_cluster_patiently, takes_orders};
use crate::commands::status::node_ids;
use crate::confirmation::confirm;
use crate::failure::{CommandError, Outcome, success_if};
use crate::output;

/// The longest pause for load balancers, and a minute for the stop itself.
const STOP_TIMEOUT: Duration = Duration::from_secs(6 * 60);
const POLL: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(200));

/// A node that answers, and the request that stops it.
struct Target {
    member: NodeStatus,
    request: StopNodeRequest,
}

/// The exit status is 1 if a node could not be told to stop.
pub(super) async fn run(global: &Global, is_confirmed: bool) -> Outcome {
    let client = global.client().await?;
    let reports = ask_cluster_patiently(&client).await?;
    let targets = targets(&reports);
    if !is_confirmed {
        let nodes = counted(reports.members().len(), "node");
        confirm(&format!("stops the whole cluster, which has {nodes}"))?;
    }

    let requests = targets.iter().map(|target| send(&client, target));
    for outcome in join_all(requests).await {
        outcome?;
    }
    try_join_all(
        targets
            .iter()
            .map(|target| wait_until_closed(&client, &target.member)),
    )
    .await?;

    let stopped = Vec::from_iter(targets.iter().map(|target| target.member.node_id));
    let mut others = Vec::from_iter(reports.members().iter().map(|member| member.node_id));
    others.retain(|node_id| !stopped.contains(node_id));
    print(global.output, &stopped, &others)?;
    Ok(success_if(others.is_empty()))
}

fn targets(reports: &NodeReports) -> Vec<Target> {
    let mut targets = Vec::new();
    for member in reports.members() {
        let node_id = member.node_id;
        let Some(details) = reports.details(node_id).filter(takes_orders) else {
            continue;
        };

        let request = StopNodeRequest {
            node_id,
            starts: details.starts,
        };
        let member = member.clone();
        targets.push(Target { member, request });
    }
    targets
}

async fn send(client: &Client, target: &Target) -> Result<(), CommandError> {
    let Target { member, request } = target;
    match client.admin().stop_node(&member.address, *request).await {
        Ok(_) => Ok(()),
        Err(error) => Err(CommandError::from(error).map_message(|problem| {
            format!(
                "node {} may still be running, and other nodes may have stopped: {problem}; \
                 check each node, and send SIGTERM to any node that still runs",
                member.node_id
            )
        })),
    }
}

/// Waits until a node cannot be reached. One that is only slow to answer still runs.
async fn wait_until_closed(client: &Client, member: &NodeStatus) -> Result<(), CommandError> {
    let mut retries = POLL.start_for(STOP_TIMEOUT);
    while retries.can_retry() {
        if let Err(error) = client.admin().status_of(&member.address).await
            && error.is_unavailable()
        {
            return Ok(());
        }
        retries.pause().await;
    }

    Err(CommandError::local(format!(
        "node {} has not closed its port. If a process manager such as systemd has restarted the \
         node, stop the node with that manager",
        member.node_id
    )))
}

fn print(format: Format, stopped: &[u64], others: &[u64]) -> std::io::Result<()> {
    if format == Format::Json {
        let object = json!({ "stopped_node_ids": stopped, "unreachable_node_ids": others });
        return output::json(&object);
    }

    if !stopped.is_empty() {
        output::line(format!(
            "These nodes have begun to stop, and no longer answer: {}.",
            node_ids(stopped)
        ))?;
    }
    for node_id in others {
        output::line(format!(
            "Node {node_id} does not answer, or cannot stop on request. If it runs, send it SIGTERM."
        ))?;
    }
    Ok(())
}
