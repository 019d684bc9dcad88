//! `cirrus kubernetes pre-stop`: does what depends on why a pod ends, which its node cannot know.
//!
//! | the StatefulSet | the hook |
//! | --- | --- |
//! | has shrunk below this pod | removes the node from the cluster, and waits for that |
//! | has no pods any more | tells the node to stop without the stop lease |
//! | will replace this pod | does nothing: after SIGTERM, the node itself waits for the lease |
//!
//! Kubernetes waits for the hook and for the node until the grace period is over.
//!
//! A pod waits before it stops, not before it is ready: a readiness probe that asked about other
//! nodes would take healthy pods out of the service. A node that goes is removed, not only drained,
//! since a drained node that is gone would hold up every later upgrade, erasure and rotation.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use cirrus_client::v1::{
    DrainNodeRequest, RemoveNodeRequest, StatusResponse, StatusScope, StopNodeRequest,
};
use cirrus_client::{Client, ClientError};
use cirrus_proto::Reason;
use reqwest::StatusCode;

use super::api::{Api, ApiError};
use super::pod::Pod;
use crate::arguments::Global;
use crate::commands::cluster::plan;
use crate::failure::CommandError;
use crate::output;
use crate::target::DEFAULT_ENDPOINT;

const PAUSE: Duration = Duration::from_millis(500);
/// A node that has not been ready for this long stops without being removed, which it could not do.
const UNREADY_MAX: Duration = Duration::from_secs(10);

/// The state of the pre-stop hook while it delays a pod's termination.
struct Stop<'p> {
    pod: &'p Pod,
    log: &'p Path,
    api: Api,
    /// Whether the StatefulSet has shrunk below this pod, as far as Kubernetes has said.
    is_surplus: bool,
    /// Whether this command has begun to remove the node.
    is_removing: bool,
    /// Since when the node has not been ready.
    unready_since: Option<Instant>,
}

pub(super) async fn run(global: &Global, pod: &Pod, log: &Path) -> Result<(), CommandError> {
    let mut stop = Stop {
        pod,
        log,
        api: Api::of_this_pod()?,
        is_surplus: false,
        is_removing: false,
        unready_since: None,
    };

    let mut logged = String::new();
    while let Some(obstacle) = stop.obstacle(global).await {
        if obstacle != logged {
            report(log, &format!("This node does not stop yet: {obstacle}"));
            logged = obstacle;
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Appends a line to the log, or else prints it. Never fails, since Kubernetes would then stop the
/// pod at once.
fn report(log: &Path, text: &str) {
    if let Err(error) = append_line(log, text) {
        output::explain(format!("{text} ({})", output::at(log, error)));
    }
}

fn append_line(path: &Path, text: &str) -> io::Result<()> {
    let mut file = File::options().append(true).open(path)?;
    file.write_all(format!("{text}\n").as_bytes())
}

/// The node in this pod.
struct LocalNode {
    client: Client,
    status: StatusResponse,
}

impl LocalNode {
    async fn connect(global: &Global) -> Result<LocalNode, ClientError> {
        let client = global.client().await?;
        let status = client
            .admin()
            .status_in(DEFAULT_ENDPOINT, StatusScope::Node)
            .await?;
        Ok(LocalNode { client, status })
    }

    /// Tells the node to stop without the stop lease.
    async fn stop_at_once(global: &Global) -> Result<(), ClientError> {
        let LocalNode { client, status } = LocalNode::connect(global).await?;
        // A lone node waits for nothing, and would end before this hook does.
        if status.nodes.len() <= 1 {
            return Ok(());
        }

        let request = StopNodeRequest {
            node_id: status.answering_node_id,
            starts: status.own_details().starts,
        };
        client.admin().stop_node(DEFAULT_ENDPOINT, request).await?;
        Ok(())
    }
}

impl Stop<'_> {
    /// Makes one attempt to prepare the node for stopping. Returns the reason why it must keep
    /// running for now, or `None` if it may stop.
    async fn obstacle(&mut self, global: &Global) -> Option<String> {
        match self.replicas().await {
            // All pods go, so there is no cluster to keep available.
            Ok(0) => {
                if let Err(error) = LocalNode::stop_at_once(global).await {
                    let warning = format!(
                        "All pods are stopping, so the preStop hook asked this node to stop \
                         without waiting for other nodes. The request failed, so the shutdown may \
                         take longer, but you need not act. The failure was: {error}"
                    );
                    report(self.log, &warning);
                }
                return None;
            }
            Ok(replicas) => self.is_surplus = self.pod.ordinal >= replicas,
            // Keep waiting. Without the number of replicas, a scale-down could be mistaken for a
            // restart, and several nodes would stop for good without having been removed.
            Err(error) => {
                return Some(format!(
                    "cannot find out from Kubernetes whether this pod will be restarted: {}",
                    error.message
                ));
            }
        }

        if !self.is_surplus && !self.is_removing {
            return None;
        }

        let node = match LocalNode::connect(global).await {
            Ok(node) if node.status.not_ready.is_empty() => node,
            // The node refuses its own certificate once it is removed.
            Err(error) if error.reason() == Some(Reason::WrongCluster) => return None,
            _ => return self.obstacle_while_unready(),
        };
        self.unready_since = None;

        let node_id = node.status.answering_node_id;
        match self.prepare(&node.client, node_id).await {
            Ok(obstacles) if obstacles.is_empty() => None,
            Ok(obstacles) => Some(obstacles.join("; ")),
            Err(error) => Some(error.message().to_owned()),
        }
    }

    /// Returns the reason to keep an unready node running. Returns `None`, which lets it stop, once
    /// it has been unready for [`UNREADY_MAX`].
    fn obstacle_while_unready(&mut self) -> Option<String> {
        let unready_since = self.unready_since.get_or_insert_with(Instant::now);
        if unready_since.elapsed() < UNREADY_MAX {
            Some("the node is not ready, which may be temporary".to_owned())
        } else {
            None
        }
    }

    /// Returns how many pods there will be. That is 0 if the StatefulSet or the pod's rights are
    /// gone, since the chart is then being uninstalled.
    async fn replicas(&self) -> Result<u64, ApiError> {
        let stateful_set = match self.api.get("StatefulSet", &self.pod.stateful_set).await {
            Ok(Some(stateful_set)) => stateful_set,
            Ok(None) => return Ok(0),
            Err(error) if lacks_rights(&error) => return Ok(0),
            Err(error) => return Err(error),
        };

        let is_being_deleted = !stateful_set["metadata"]["deletionTimestamp"].is_null();
        if is_being_deleted {
            return Ok(0);
        }
        // The default of Kubernetes is one pod.
        Ok(stateful_set["spec"]["replicas"].as_u64().unwrap_or(1))
    }

    /// Begins, follows or cancels a ready node's removal. Returns the reasons why it cannot stop
    /// yet.
    async fn prepare(
        &mut self,
        client: &Client,
        node_id: u64,
    ) -> Result<Vec<String>, CommandError> {
        self.update_removal(client, node_id).await?;
        if self.is_removing {
            obstacles_to_removal(client, node_id).await
        } else {
            Ok(Vec::new())
        }
    }

    /// Begins to remove the node of a surplus pod. Cancels that if the StatefulSet has grown again.
    async fn update_removal(&mut self, client: &Client, node_id: u64) -> Result<(), ClientError> {
        if self.is_surplus && !self.is_removing {
            let removal = RemoveNodeRequest {
                node_id,
                ..Default::default()
            };
            client.admin().remove_node(removal).await?;
        } else if !self.is_surplus && self.is_removing {
            let cancellation = DrainNodeRequest {
                node_id,
                cancel: true,
                ..Default::default()
            };
            client.admin().drain_node(cancellation).await?;
        }
        self.is_removing = self.is_surplus;
        Ok(())
    }
}

fn lacks_rights(error: &ApiError) -> bool {
    matches!(
        error.status,
        Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
    )
}

/// Returns what is left of a node's removal, which is nothing once it is complete.
async fn obstacles_to_removal(client: &Client, node_id: u64) -> Result<Vec<String>, CommandError> {
    let plan = plan::current(client).await?;
    if plan.removed_node_ids.contains(&node_id) {
        return Ok(Vec::new());
    }

    let progress = format!("the node is being removed, with {}", plan::remaining(&plan));
    let mut obstacles = vec![progress];
    obstacles.extend(plan.obstacles);
    Ok(obstacles)
}
