//! `cirrus kubernetes pre-stop`: holds a pod's end back until it does no harm. Kubernetes waits for
//! this until the grace period is over.
//!
//! A readiness probe cannot do that: a StatefulSet replaces its last pod even while an earlier one
//! is down, and removes pods unasked.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use cirrus_client::Client;
use cirrus_client::v1::{DrainNodeRequest, RemoveNodeRequest, StatusScope};
use cirrus_proto::Reason;
use reqwest::StatusCode;

use super::api::{Api, ApiError};
use super::pod::Pod;
use super::stop_lock::StopLock;
use crate::arguments::Global;
use crate::commands::cluster::plan::remaining;
use crate::commands::upgrade::obstacles_to_stopping;
use crate::failure::CommandError;
use crate::output;
use crate::target::DEFAULT_ENDPOINT;

const PAUSE: Duration = Duration::from_millis(500);
/// A node that has not been ready for this long stops without further checks. It serves nobody, and
/// its restart may be the repair.
const UNREADY_MAX: Duration = Duration::from_secs(10);

/// The state of one pod's end.
struct Stop<'p> {
    pod: &'p Pod,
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

/// Never fails, since Kubernetes would then stop the pod at once.
fn report(log: &Path, text: &str) {
    if let Err(error) = File::options()
        .append(true)
        .open(log)
        .and_then(|mut file| file.write_all(format!("{text}\n").as_bytes()))
    {
        output::explain(format!("{text} ({})", output::at(log, error)));
    }
}

impl Stop<'_> {
    /// Takes the next step. Returns why the node must go on, or `None` if it may stop.
    async fn obstacle(&mut self, global: &Global) -> Option<String> {
        match self.replicas().await {
            Ok(0) => return None,
            Ok(replicas) => self.is_surplus = self.pod.ordinal >= replicas,
            // Without an answer, a shrinking StatefulSet looks like a restart, after which several
            // pods would be gone for good.
            Err(error) => {
                return Some(format!(
                    "Kubernetes does not say whether it returns: {}",
                    error.message
                ));
            }
        }
        let own = async {
            let client = global.client().await?;
            client
                .admin()
                .status_in(DEFAULT_ENDPOINT, StatusScope::Node)
                .await
                .map(|status| (client, status))
        };
        match own.await {
            Ok((client, status)) if status.not_ready.is_empty() => {
                self.unready_since = None;
                let obstacles = self.prepare(&client, status.answering_node_id).await;
                let obstacles = obstacles.unwrap_or_else(|error| vec![error.message().to_owned()]);
                (!obstacles.is_empty()).then(|| obstacles.join("; "))
            }
            // The node refuses its own certificate once it is removed.
            Err(error) if error.reason() == Some(Reason::WrongCluster) => None,
            _ => (self
                .unready_since
                .get_or_insert_with(Instant::now)
                .elapsed()
                < UNREADY_MAX)
                .then(|| "it is not ready, which may pass".to_owned()),
        }
    }

    /// Returns how many pods there will be. If the StatefulSet or the pod's rights are gone, the
    /// chart is being uninstalled.
    async fn replicas(&self) -> Result<u64, ApiError> {
        match self.api.get("StatefulSet", &self.pod.stateful_set).await {
            Ok(Some(set)) if set["metadata"]["deletionTimestamp"].is_null() => {
                Ok(set["spec"]["replicas"].as_u64().unwrap_or(1))
            }
            Ok(_)
            | Err(ApiError {
                status: Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN),
                ..
            }) => Ok(0),
            Err(error) => Err(error),
        }
    }

    async fn prepare(
        &mut self,
        client: &Client,
        node_id: u64,
    ) -> Result<Vec<String>, CommandError> {
        if self.is_surplus && !self.is_removing {
            client
                .admin()
                .remove_node(RemoveNodeRequest {
                    node_id,
                    ..Default::default()
                })
                .await?;
        } else if !self.is_surplus && self.is_removing {
            client
                .admin()
                .drain_node(DrainNodeRequest {
                    node_id,
                    cancel: true,
                    ..Default::default()
                })
                .await?;
        }
        self.is_removing = self.is_surplus;
        if !self.is_removing {
            let lock = StopLock::find_free(&self.api, self.pod).await?;
            let obstacles = obstacles_to_stopping(client, node_id).await?;
            if obstacles.is_empty() {
                lock.take(&self.api).await?;
            }
            return Ok(obstacles);
        }
        let plan = client.admin().get_plan().await?.plan.unwrap_or_default();
        Ok(match plan.removed_node_ids.contains(&node_id) {
            true => Vec::new(),
            false => [
                vec![format!("it is being removed, with {}", remaining(&plan))],
                plan.obstacles,
            ]
            .concat(),
        })
    }
}
