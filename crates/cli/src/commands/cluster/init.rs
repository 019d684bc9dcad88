//! `cirrus cluster init`: creates a cluster from nodes that wait for one.

use std::cell::Cell;
use std::time::{Duration, Instant};

use cirrus_client::v1::InitClusterRequest;
use cirrus_client::{Client, ClientError};
use cirrus_proto::{Failure, Reason};
use serde_json::json;

use crate::arguments::{Format, Global};
use crate::failure::Outcome;
use crate::output;
use crate::retry::retry_while;

/// Creates the cluster unless it exists, and waits up to `wait_ms` until its nodes are ready.
pub(super) async fn run(global: &Global, founders: &[String], wait_ms: u64) -> Outcome {
    let began = Instant::now();
    let should_retry = |error: &ClientError| {
        error.is_unavailable() && began.elapsed() < Duration::from_millis(wait_ms)
    };
    let report = |error: &ClientError| {
        if global.output == Format::Table {
            output::explain(format!("Waiting: {}", error.message));
        }
    };

    // An attempt may create the cluster, and then find it not ready. Later attempts only learn that
    // it exists.
    let was_created = Cell::new(false);
    let attempt = async || -> Result<String, ClientError> {
        let client = global.client().await?;
        let request = InitClusterRequest {
            founders: founders.to_vec(),
        };
        let answer = client.admin().init_cluster(request).await?;
        if answer.created {
            was_created.set(true);
        }
        check_ready(&client).await?;
        Ok(answer.cluster_id)
    };
    let cluster_id = retry_while(should_retry, report, attempt).await?;

    let created = was_created.get();
    let text = if created {
        format!("Created cluster {cluster_id}.")
    } else {
        format!("Cluster {cluster_id} exists already.")
    };
    let object = json!({ "cluster_id": cluster_id, "created": created });
    output::conclude(global.output, &text, &object)
}

/// Checks that a node is ready. All shards then have leaders, and the cluster has stored its
/// authority and its administrator.
pub(in crate::commands) async fn check_ready(client: &Client) -> Result<(), ClientError> {
    let status = client.admin().status().await?;
    if !status.not_ready.is_empty() {
        let problem = "the cluster exists, but its nodes are not ready yet; see `cirrus status`";
        return Err(Failure::new(Reason::NotReady, problem).into());
    }
    Ok(())
}
