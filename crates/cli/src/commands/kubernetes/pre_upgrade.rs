//! `cirrus kubernetes pre-upgrade`: runs with the new version before Helm changes anything. If it
//! fails, Helm gives up.
//!
//! Helm may also fail after this. So a node that runs is only drained here, which can be undone,
//! and its pod removes it when it ends.

use std::path::Path;

use cirrus_client::v1::{DrainNodeRequest, NodeState, NodeStatus, Plan, RemoveNodeRequest};
use cirrus_client::{Client, ClientError};
use cirrus_platform::ResourceLimits;
use cirrus_proto::counted;
use cirrus_proto::settings::REPLICATION_FACTOR;
use cirrus_server::{Flags, ServerConfig};

use super::credentials;
use super::pod::Pod;
use crate::arguments::Global;
use crate::commands::cluster::{plan, settings};
use crate::commands::upgrade::unsupported_level;
use crate::failure::CommandError;
use crate::output;
use crate::target::DEFAULT_ENDPOINT;

pub(super) async fn run(
    global: &Global,
    name: &str,
    replicas: u64,
    config: Option<&Path>,
) -> Result<(), CommandError> {
    // These flags stand in for those that each pod adds.
    let flags = Flags {
        node_id: Some(1),
        advertise: Some(DEFAULT_ENDPOINT.to_owned()),
        ..Flags::default()
    };
    ServerConfig::from_layers(config, [], &flags, ResourceLimits::default())
        .map_err(|error| CommandError::local(error.to_string()))?;

    let asked = async {
        let client = global.client().await?;
        Ok::<_, ClientError>((client.admin().status().await?, client))
    };
    let (status, client) = match asked.await {
        Ok((status, client)) if !status.nodes.is_empty() => (status, client),
        Err(error) if credentials::any_node_runs(global).await? => {
            return Err(credentials::refused(name, &error.message));
        }
        // The upgrade may be what repairs the cluster. Each pod still checks for itself before it
        // stops.
        other => {
            let problem = other.map_or_else(|error| error.message, |(status, _)| status.not_ready);
            return Ok(output::line(format!(
                "The cluster was not checked, since it does not run: {problem}"
            ))?);
        }
    };
    if let Some(problem) = unsupported_level(status.feature_level) {
        return Err(CommandError::local(problem));
    }
    let is_surplus = |node: &NodeStatus| {
        Pod::at(&node.address)
            .is_some_and(|pod| pod.stateful_set == name && pod.ordinal >= replicas)
    };
    let (surplus, staying): (Vec<_>, Vec<_>) = status.nodes.into_iter().partition(is_surplus);
    if !surplus.is_empty() {
        check_enough(
            &client,
            staying
                .iter()
                .filter(|node| !node.state().is_leaving())
                .count(),
        )
        .await?;
        drain(global, &client, &surplus).await?;
    }
    Ok(output::line("The upgrade can begin.")?)
}

/// The cluster itself would only refuse the node that is one too many, after it has begun to drain
/// the others.
async fn check_enough(client: &Client, staying: usize) -> Result<(), CommandError> {
    let settings = client
        .admin()
        .get_settings()
        .await?
        .versions
        .pop()
        .unwrap_or_default();
    let factor = settings::value(&settings, &REPLICATION_FACTOR).unwrap_or_default();
    if (staying as u64) < factor {
        let staying = counted(staying, "active node");
        return Err(CommandError::local(format!(
            "replicas: {staying} would be too few for {factor} replicas of each shard"
        )));
    }
    Ok(())
}

async fn drain(global: &Global, client: &Client, nodes: &[NodeStatus]) -> Result<(), CommandError> {
    for &NodeStatus {
        node_id, reachable, ..
    } in nodes
    {
        match reachable {
            true => client
                .admin()
                .drain_node(DrainNodeRequest {
                    node_id,
                    ..Default::default()
                })
                .await
                .map(drop)?,
            false => client
                .admin()
                .remove_node(RemoveNodeRequest {
                    node_id,
                    ..Default::default()
                })
                .await
                .map(drop)?,
        }
    }
    let pending = |plan: &Plan| {
        let mut states = nodes
            .iter()
            .filter_map(|node| Some((node.node_id, plan.get_nodes(node.node_id)?)));
        match states.find(|(_, state)| *state != NodeState::Drained) {
            Some((node_id, state)) if !state.is_leaving() && !plan.incomplete => {
                Err(CommandError::local(format!(
                    "node {node_id} is {} again: see `cirrus cluster events`",
                    state.name()
                )))
            }
            found => Ok(found.map(|_| plan::remaining(plan))),
        }
    };
    plan::wait(global, client, pending).await.map(drop)
}
