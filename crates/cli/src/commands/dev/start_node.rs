//! `cirrus dev start-node`: asks a running `cirrus dev` to start one of its nodes again.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::{Client, ClientConfig, Credentials};
use nix::sys::signal::kill;
use nix::unistd::Pid;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::log_end;
use crate::arguments::Format;
use crate::dev_socket::{DevCluster, DevConnection};
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(super) async fn run(
    node_id: u64,
    data_dir: Option<&Path>,
    limit: Duration,
    format: Format,
) -> Outcome {
    let dev = find(data_dir).map_err(CommandError::local)?;
    let cluster = dev.cluster.clone();
    let (pid, log) = dev.start_node(node_id)?.map_err(CommandError::local)?;
    let deadline = Instant::now() + limit;
    while let Err(problem) = check_ready(&cluster, node_id).await {
        let has_ended = kill(Pid::from_raw(pid as i32), None).is_err();
        if has_ended || Instant::now() > deadline {
            let state = if has_ended {
                "has ended again".to_owned()
            } else {
                format!("is not ready: {problem}")
            };
            return Err(CommandError::local(format!(
                "node {node_id} {state}; its log ends with\n{}",
                log_end(&log)
            )));
        }
        sleep(Duration::from_millis(50)).await;
    }
    match format {
        Format::Table => output::line(format!("node {node_id} runs again (pid {pid})"))?,
        Format::Json => output::json(&json!({ "node_id": node_id, "pid": pid }))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn find(data_dir: Option<&Path>) -> Result<DevConnection, String> {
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
            "several clusters run; name one with --data-dir: {}",
            directories.join(", ")
        ));
    }
    running
        .pop()
        .ok_or_else(|| "found no running `cirrus dev`".to_owned())
}

/// Succeeds once the node answers. It need not have a leader, because the other nodes may still be
/// down.
async fn check_ready(cluster: &DevCluster, node_id: u64) -> Result<(), String> {
    let address = cluster
        .endpoints
        .get(node_id as usize - 1)
        .ok_or("it has no address")?;
    let credentials = match &cluster.credentials {
        Some(admin) => Credentials {
            directory: Some(admin.clone()),
            ..Credentials::default()
        },
        None => Credentials {
            directory: None,
            ..Credentials::from_environment()
        },
    };
    let timeout = Duration::from_secs(1);
    let cluster_id = Some(cluster.cluster_id.clone());
    let config = ClientConfig {
        timeout,
        cluster_id,
        ..ClientConfig::new([address])
    };
    let client = Client::connect(
        config
            .with_credentials(&credentials)
            .map_err(|error| error.message)?,
    )
    .await;
    let status = client
        .map_err(|error| error.message)?
        .admin()
        .status_of(address)
        .await
        .map_err(|error| error.message)?;
    if status.cluster_id == cluster.cluster_id {
        Ok(())
    } else {
        Err(status.not_ready)
    }
}
