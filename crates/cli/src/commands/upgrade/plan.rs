//! Finds out with which version the nodes restart, before the first one does.

use cirrus_client::Client;
use cirrus_client::v1::{NodeDetails, NodeStatus, RestartNodeRequest, RestartNodeResponse};
use cirrus_diagnosis::NodeReports;
use futures::future::join_all;

use crate::commands::node_reports::takes_orders;
use crate::failure::CommandError;

/// The restarts of a roll, in their order.
pub(super) struct Plan<'a> {
    /// The version that all nodes run afterwards, and the highest feature level that it supports.
    pub(super) version: String,
    pub(super) feature_level_max: u32,
    pub(super) steps: Vec<Step<'a>>,
}

/// The restart of one node.
pub(super) struct Step<'a> {
    pub(super) member: &'a NodeStatus,
    /// What the node has said about itself before the roll.
    pub(super) details: NodeDetails,
}

impl Step<'_> {
    pub(super) fn node_id(&self) -> u64 {
        self.member.node_id
    }
}

impl<'a> Plan<'a> {
    /// Has each node check its installed program and its configuration.
    ///
    /// # Errors
    /// If a node does not answer or fails its check, or if the installed versions differ.
    pub(super) async fn make(
        client: &Client,
        reports: &'a NodeReports,
    ) -> Result<Plan<'a>, CommandError> {
        let mut steps = steps_for_all_nodes(reports)?;
        if let Some(problem) = reports.unfit_command_line() {
            return Err(CommandError::local(problem));
        }
        let installed = installed_program(client, &steps).await?;

        // A node that is not well holds back all others, and its restart may be the repair.
        steps.sort_by_key(|step| reports.problem_of(step.node_id()).is_none());
        Ok(Plan {
            version: installed.installed_version,
            feature_level_max: installed.installed_feature_level_max,
            steps,
        })
    }
}

fn steps_for_all_nodes(reports: &NodeReports) -> Result<Vec<Step<'_>>, CommandError> {
    let mut steps = Vec::new();
    for member in reports.members() {
        let node_id = member.node_id;
        let Some(details) = reports.details(node_id) else {
            return Err(CommandError::local(format!(
                "node {node_id} does not answer at {}; all nodes must be running, and reachable \
                 from this machine at their advertised addresses",
                member.address
            )));
        };
        if !takes_orders(&details) {
            return Err(CommandError::local(format!(
                "node {node_id} with version {} cannot restart on request; it must have joined the \
                 cluster, and run version 0.4 or later. To upgrade from an older version, stop all \
                 nodes, and start the new one",
                details.version
            )));
        }
        steps.push(Step { member, details });
    }
    Ok(steps)
}

/// Returns the program that is installed for all nodes.
async fn installed_program(
    client: &Client,
    steps: &[Step<'_>],
) -> Result<RestartNodeResponse, CommandError> {
    let checks = steps.iter().map(|step| check_node(client, step));
    let outcomes = join_all(checks).await;
    let answers: Vec<RestartNodeResponse> = outcomes.into_iter().collect::<Result<_, _>>()?;

    for (step, answer) in steps.iter().zip(&answers) {
        let first_version = &answers[0].installed_version;
        if answer.installed_version != *first_version {
            return Err(CommandError::local(format!(
                "version {first_version} is installed for node {}, but version {} for node {}; \
                 install the same version on all machines",
                steps[0].node_id(),
                answer.installed_version,
                step.node_id()
            )));
        }
    }
    let first_answer = answers.into_iter().next();
    first_answer.ok_or_else(|| CommandError::local("the cluster has no nodes; see `cirrus status`"))
}

async fn check_node(client: &Client, step: &Step<'_>) -> Result<RestartNodeResponse, CommandError> {
    let node_id = step.node_id();
    let request = RestartNodeRequest {
        node_id,
        starts: step.details.starts,
        dry_run: true,
    };
    let answer = client.admin().restart_node(&step.member.address, request);
    answer.await.map_err(|error| {
        CommandError::from(error).map_message(|cause| format!("node {node_id}: {cause}"))
    })
}

/// Asks a node to restart. Returns the reasons why the cluster cannot spare it yet, if there are
/// any.
pub(super) async fn request_restart(
    client: &Client,
    step: &Step<'_>,
) -> Result<Vec<String>, CommandError> {
    let request = RestartNodeRequest {
        node_id: step.node_id(),
        starts: step.details.starts,
        dry_run: false,
    };
    let answer = client.admin().restart_node(&step.member.address, request);
    Ok(answer.await?.obstacles)
}
