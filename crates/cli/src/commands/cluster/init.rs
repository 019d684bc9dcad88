//! `cirrus cluster init`: creates a cluster from nodes that wait for one.

use std::cell::Cell;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use cirrus_client::v1::InitClusterRequest;
use cirrus_client::{Client, ClientError};
use cirrus_proto::{Failure, Reason};
use serde_json::json;

use crate::arguments::{Format, Global};
use crate::failure::Outcome;
use crate::output;
use crate::retry::retry_while;

pub(super) async fn run(global: &Global, founders: &[String], wait_ms: u64) -> Outcome {
    let began = Instant::now();
    let created = Cell::new(false);
    let may_pass = |error: &ClientError| {
        error.is_unavailable() && began.elapsed() < Duration::from_millis(wait_ms)
    };
    let report = |error: &ClientError| {
        if global.output == Format::Table {
            output::explain(format!("Waiting: {}", error.message));
        }
    };
    let attempt = async || {
        let client = global.client().await?;
        let answer = client
            .admin()
            .init_cluster(InitClusterRequest {
                founders: founders.to_vec(),
            })
            .await?;
        created.set(created.get() || answer.created);
        check_ready(&client).await.map(|()| answer.cluster_id)
    };
    let cluster_id = retry_while(may_pass, report, attempt).await?;
    let created = created.get();
    match global.output {
        Format::Json => output::json(&json!({ "cluster_id": cluster_id, "created": created }))?,
        Format::Table if created => output::line(format!("Created cluster {cluster_id}."))?,
        Format::Table => output::line(format!("Cluster {cluster_id} exists already."))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Checks that a node is ready. All shards then have leaders, and the cluster has stored its
/// authority and its administrator.
pub(in crate::commands) async fn check_ready(client: &Client) -> Result<(), ClientError> {
    match client.admin().status().await?.not_ready.is_empty() {
        true => Ok(()),
        false => Err(Failure::new(
            Reason::NotReady,
            "the cluster exists, and its nodes are not ready yet",
        )
        .into()),
    }
}
