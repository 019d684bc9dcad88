//! `cirrus dev start-node` and `stop-node`, which send their requests to a running `cirrus dev`.

use std::path::Path;
use std::time::Duration;

use cirrus_client::v1::StatusResponse;
use cirrus_client::{Client, ClientConfig, ClientError};
use nix::sys::signal::kill;
use nix::unistd::Pid;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::processes::STOP_TIMEOUT;
use super::{credentials_for, log_end};
use crate::arguments::Format;
use crate::dev_socket::{DevCluster, DevConnection, NodeRequest};
use crate::failure::{CommandError, Outcome};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Has a node started, and waits up to `ready_timeout` until it answers.
pub(super) async fn start(
    node_id: u64,
    data_dir: Option<&Path>,
    ready_timeout: Duration,
    format: Format,
) -> Outcome {
    let dev = find_dev(data_dir)?;
    let cluster = dev.cluster.clone();
    // The outer error is a failure of the socket. The inner one says why the node did not start.
    let started = dev.request(NodeRequest::Start(node_id))?;
    let (pid, log) = started?;

    let deadline = Instant::now() + ready_timeout;
    while let Err(problem) = check_ready(&cluster, node_id).await {
        if has_ended(pid) {
            return Err(node_error(node_id, "exited again after its restart", &log));
        }
        if Instant::now() > deadline {
            let state = format!("is not ready: {problem}");
            return Err(node_error(node_id, &state, &log));
        }
        sleep(POLL_INTERVAL).await;
    }

    let text = format!("node {node_id} runs again (pid {pid})");
    output::conclude(format, &text, &json!({ "node_id": node_id, "pid": pid }))
}

/// Has a node stopped or killed, and waits until its process has ended.
pub(super) async fn stop(request: NodeRequest, data_dir: Option<&Path>, format: Format) -> Outcome {
    let node_id = request.node_id();
    let dev = find_dev(data_dir)?;
    let answer = dev.request(request)?;
    let (pid, log) = answer?;

    let deadline = Instant::now() + STOP_TIMEOUT;
    while !has_ended(pid) {
        if Instant::now() > deadline {
            let state = format!("is still running after {} s", STOP_TIMEOUT.as_secs());
            return Err(node_error(node_id, &state, &log));
        }
        sleep(POLL_INTERVAL).await;
    }

    let text = format!("node {node_id} has ended");
    output::conclude(format, &text, &json!({ "node_id": node_id, "pid": pid }))
}

fn has_ended(pid: u32) -> bool {
    // Without a signal, this only checks that the process exists.
    kill(Pid::from_raw(pid as i32), None).is_err()
}

fn node_error(node_id: u64, state: &str, log: &Path) -> CommandError {
    let last_lines = log_end(log);
    CommandError::local(format!(
        "node {node_id} {state}; its log ends with\n{last_lines}"
    ))
}

/// Connects to the `cirrus dev` that runs in a directory, or else to the only one that runs.
pub(super) fn find_dev(data_dir: Option<&Path>) -> Result<DevConnection, String> {
    let mut running = DevConnection::all()?;
    if let Some(directory) = data_dir {
        let directory = directory
            .canonicalize()
            .map_err(|error| output::at(directory, error))?;
        running.retain(|dev| dev.cluster.data_dir == directory);
    }

    if running.len() > 1 {
        let directories: Vec<_> = running
            .iter()
            .map(|dev| dev.cluster.data_dir.display().to_string())
            .collect();
        return Err(format!(
            "several clusters are running; choose one with --data-dir: {}",
            directories.join(", ")
        ));
    }
    running.pop().ok_or_else(|| {
        "found no running `cirrus dev`; start it first, or check --data-dir".to_owned()
    })
}

/// Succeeds once the node answers as a member of the cluster. It need not have a leader, because
/// the other nodes may still be down.
async fn check_ready(cluster: &DevCluster, node_id: u64) -> Result<(), String> {
    // The endpoints are those of nodes 1, 2, and so on.
    let address = cluster
        .endpoints
        .get(node_id as usize - 1)
        .ok_or("the node has no address")?;
    let status = status_of(cluster, address)
        .await
        .map_err(|error| error.message)?;

    if status.cluster_id == cluster.cluster_id {
        Ok(())
    } else {
        Err(status.not_ready)
    }
}

async fn status_of(cluster: &DevCluster, address: &str) -> Result<StatusResponse, ClientError> {
    let credentials = credentials_for(cluster.credentials.clone());
    let config = ClientConfig {
        timeout: Duration::from_secs(1),
        cluster_id: Some(cluster.cluster_id.clone()),
        ..ClientConfig::new([address])
    };
    let client = Client::connect(config.with_credentials(&credentials)?).await?;
    client.admin().status_of(address).await
}
