//! `cirrus cluster stop`: stops all nodes on purpose. After a signal, each node but the first would
//! wait until the cluster can spare it.

use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{NodeStatus, StopNodeRequest};
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::counted;
use cirrus_server::NodeReports;
use futures::future::join_all;
use serde_json::json;

use crate::arguments::{Format, Global};
use crate::commands::node_reports::{ask_cluster, ask_members, takes_orders};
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

/// The exit status is 1 if a node has not answered, since that node may still run.
pub(super) async fn run(global: &Global, is_confirmed: bool) -> Outcome {
    let client = global.client().await?;
    let reports = ask_cluster(&client).await?;
    let targets = targets(&reports)?;
    if !is_confirmed {
        let nodes = counted(reports.members().len(), "node");
        confirm(&format!("stops the whole cluster, which has {nodes}"))?;
    }

    let requests = targets.iter().map(|target| send(&client, target));
    for outcome in join_all(requests).await {
        outcome?;
    }
    let members = Vec::from_iter(targets.into_iter().map(|target| target.member));
    wait_until_closed(&client, &members).await?;

    let all_ids = reports.members().iter().map(|member| member.node_id);
    let (stopped, silent): (Vec<u64>, Vec<u64>) =
        all_ids.partition(|node_id| reports.details(*node_id).is_some());
    print(global.output, &stopped, &silent)?;
    Ok(success_if(silent.is_empty()))
}

fn targets(reports: &NodeReports) -> Result<Vec<Target>, CommandError> {
    let mut targets = Vec::new();
    for member in reports.members() {
        let node_id = member.node_id;
        let Some(details) = reports.details(node_id) else {
            continue;
        };
        if !takes_orders(&details) {
            return Err(CommandError::local(format!(
                "node {node_id} runs version {}, which cannot stop on request. Stop that node \
                 with SIGTERM, and then repeat this command",
                details.version
            )));
        }

        let request = StopNodeRequest {
            node_id,
            starts: details.starts,
        };
        let member = member.clone();
        targets.push(Target { member, request });
    }
    Ok(targets)
}

async fn send(client: &Client, target: &Target) -> Result<(), CommandError> {
    let Target { member, request } = target;
    match client.admin().stop_node(&member.address, *request).await {
        Ok(_) => Ok(()),
        Err(error) => Err(CommandError::from(error).map_message(|problem| {
            format!(
                "node {} may still run, and others may have stopped: {problem}",
                member.node_id
            )
        })),
    }
}

async fn wait_until_closed(client: &Client, members: &[NodeStatus]) -> Result<(), CommandError> {
    let mut retries = POLL.start_for(STOP_TIMEOUT);
    loop {
        let reports = ask_members(client, members).await;
        let mut node_ids = members.iter().map(|member| member.node_id);
        let Some(running_id) = node_ids.find(|id| reports.details(*id).is_some()) else {
            return Ok(());
        };

        if !retries.can_retry() {
            return Err(CommandError::local(format!(
                "node {running_id} still answers. If a process manager has started it again, stop \
                 it there"
            )));
        }
        retries.pause().await;
    }
}

fn print(format: Format, stopped: &[u64], silent: &[u64]) -> std::io::Result<()> {
    if format == Format::Json {
        let object = json!({ "stopped_node_ids": stopped, "unreachable_node_ids": silent });
        return output::json(&object);
    }

    output::line(format!(
        "These nodes have closed their ports, and end once their data is flushed: {}.",
        node_ids(stopped)
    ))?;
    for node_id in silent {
        output::line(format!("Node {node_id} did not answer, and may still run."))?;
    }
    Ok(())
}
