//! `cirrus kubernetes pre-upgrade`: runs with the new version before Helm changes anything. If it
//! fails, Helm gives up.
//!
//! Helm may also fail after this. So a node that runs is only drained here, which can be undone,
//! and its pod removes it when it ends.

use std::path::Path;

use cirrus_client::v1::{
    DrainNodeRequest, NodeState, NodeStatus, Plan, RemoveNodeRequest, StatusResponse,
};
use cirrus_client::{Client, ClientError};
use cirrus_proto::settings::REPLICATION_FACTOR;
use cirrus_proto::{counted, feature_level};

use super::credentials;
use super::pod::Pod;
use crate::arguments::Global;
use crate::commands::cluster::{plan, settings};
use crate::failure::CommandError;
use crate::output;
use crate::server::Server;

/// Checks that this version can run the cluster with the new configuration, and drains the nodes
/// whose pods go if the StatefulSet shrinks to `replicas` pods.
pub(super) async fn run(
    server: &dyn Server,
    global: &Global,
    name: &str,
    replicas: u64,
    config: Option<&Path>,
) -> Result<(), CommandError> {
    server.check_pod_config(config)?;

    let Cluster { client, status } = match Cluster::connect(global).await {
        Ok(cluster) => cluster,
        Err(error) => {
            if credentials::any_node_runs(global).await? {
                return Err(credentials::refused(name, &error.message));
            }
            return allow_unchecked(&error.message);
        }
    };
    if status.nodes.is_empty() {
        return allow_unchecked(&status.not_ready);
    }
    if let Some(problem) = feature_level::incompatibility(status.feature_level) {
        return Err(CommandError::local(problem));
    }

    let is_surplus = |node: &NodeStatus| {
        Pod::at(&node.address)
            .is_some_and(|pod| pod.stateful_set == name && pod.ordinal >= replicas)
    };
    let (surplus, others): (Vec<_>, Vec<_>) = status.nodes.into_iter().partition(is_surplus);
    if !surplus.is_empty() {
        let staying = others.iter().filter(|node| !node.state().is_leaving());
        check_enough(&client, staying.count()).await?;
        drain_or_remove(global, &client, &surplus).await?;
    }

    output::line("The upgrade can begin.")?;
    Ok(())
}

/// A cluster that answers.
struct Cluster {
    client: Client,
    status: StatusResponse,
}

impl Cluster {
    async fn connect(global: &Global) -> Result<Cluster, ClientError> {
        let client = global.client().await?;
        let status = client.admin().status().await?;
        Ok(Cluster { client, status })
    }
}

/// Lets the upgrade of a cluster that does not run go ahead, since it may be what repairs the
/// cluster. Each pod still checks for itself before it stops.
fn allow_unchecked(problem: &str) -> Result<(), CommandError> {
    output::line(format!(
        "The cluster was not checked, since it does not run: {problem}"
    ))?;
    Ok(())
}

/// Checks that enough nodes stay for the replication factor. The cluster itself would only refuse
/// the node that is one too many, after it has begun to drain the others.
async fn check_enough(client: &Client, staying_count: usize) -> Result<(), CommandError> {
    let settings = settings::current(client).await?;
    let factor = settings::value(&settings, &REPLICATION_FACTOR).unwrap_or_default();
    if (staying_count as u64) < factor {
        let staying = counted(staying_count, "active node");
        return Err(CommandError::local(format!(
            "replicas: {staying} would be too few for {factor} replicas of each shard; keep more \
             nodes, or lower the cluster's replication factor first"
        )));
    }
    Ok(())
}

/// Moves all replicas off the nodes, and waits for that.
async fn drain_or_remove(
    global: &Global,
    client: &Client,
    nodes: &[NodeStatus],
) -> Result<(), CommandError> {
    for node in nodes {
        // A running node is only drained, since its pod's pre-stop hook removes it. For a node that
        // is down, the hook may not do that, so it is removed here.
        if node.reachable {
            let request = DrainNodeRequest {
                node_id: node.node_id,
                ..Default::default()
            };
            client.admin().drain_node(request).await?;
        } else {
            let request = RemoveNodeRequest {
                node_id: node.node_id,
                ..Default::default()
            };
            client.admin().remove_node(request).await?;
        }
    }

    plan::wait(global, client, |plan| pending(plan, nodes)).await?;
    Ok(())
}

/// Returns what is left to do, or `None` if each node is drained or removed. Fails if the first
/// node that is neither has stopped leaving.
fn pending(plan: &Plan, nodes: &[NodeStatus]) -> Result<Option<String>, CommandError> {
    for node in nodes {
        // The plan does not list a removed node.
        let Some(state) = plan.get_nodes(node.node_id) else {
            continue;
        };
        if state == NodeState::Drained {
            continue;
        }

        // In an incomplete plan, the state may be outdated.
        if !state.is_leaving() && !plan.incomplete {
            return Err(CommandError::local(format!(
                "node {} is {} again, so its drain was cancelled; see `cirrus cluster events`",
                node.node_id,
                state.name()
            )));
        }
        return Ok(Some(plan::remaining(plan)));
    }
    Ok(None)
}
