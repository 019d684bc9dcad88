//! `cirrus status`: prints the state of the cluster's nodes and shards.

use std::process::ExitCode;

use cirrus_client::v1::{ShardStatus, StatusResponse};
use cirrus_client::{Client, ClientError};
use serde_json::{Value, json};

use super::Outcome;
use crate::arguments::{Format, Global};
use crate::output;

/// Larger differences between the nodes' clocks are reported. A node whose system clock differs by more than this from the median of all
/// nodes' clocks uses a corrected time.
const CLOCK_SKEW_MAX_MS: u64 = 500;
/// A disk that has not responded for longer is reported. A healthy disk may take some seconds if it is overloaded.
const DISK_WAIT_MAX_MS: u64 = 3000;

pub(crate) async fn run(global: &Global) -> Outcome {
    let status = ask(global, &global.client().await?).await?;
    match global.output {
        Format::Json => output::json(&object(&status))?,
        Format::Table => print(&status)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Asks the given nodes in order, and returns the first answer. People name a node to learn how that node sees the cluster.
async fn ask(global: &Global, client: &Client) -> Result<StatusResponse, ClientError> {
    for endpoint in &global.endpoints {
        if let Ok(status) = client.status_of(endpoint).await {
            return Ok(status);
        }
    }
    client.status().await
}

fn print(status: &StatusResponse) -> std::io::Result<()> {
    if status.cluster_id.is_empty() {
        output::line(format!("node {} does not belong to a cluster yet", status.answering_node_id))?;
    } else {
        output::line(format!(
            "cluster {}, feature level {}, as node {} (version {}) sees it\n",
            status.cluster_id, status.feature_level, status.answering_node_id, status.version
        ))?;
    }
    let mut nodes = output::table(["NODE", "ADDRESS", "HTTP", "REACHABLE"]);
    for node in &status.nodes {
        let reachable = if node.reachable { "yes" } else { "no" };
        nodes.add_row([&node.node_id.to_string(), &node.address, &node.http_address, reachable]);
    }
    output::print_table(&nodes)?;
    output::line("")?;
    let mut shards =
        output::table(["SHARD", "SLOTS", "LEADER", "TERM", "VOTERS", "LEARNERS", "ROLE", "APPLIED", "LAST", "DISK"]);
    for shard in &status.shards {
        shards.add_row(shard_row(shard));
    }
    output::print_table(&shards)?;
    if !status.not_ready.is_empty() {
        output::line(format!("\nnode {} is not ready: {}", status.answering_node_id, status.not_ready))?;
    }
    for node in status.nodes.iter().filter(|node| node.disk_low && node.reachable) {
        output::line(format!("\nthe disk of node {} is nearly full: it stores no new data", node.node_id))?;
    }
    for node in status.nodes.iter().filter(|node| node.disk_wait_ms > DISK_WAIT_MAX_MS) {
        let seconds = node.disk_wait_ms / 1000;
        output::line(format!("\nthe disk of node {} has not responded for {seconds} s", node.node_id))?;
    }
    for node in status.nodes.iter().filter(|node| node.disk_failed) {
        output::line(format!("\nnode {} cannot write its log: repair its disk, and restart it", node.node_id))?;
    }
    let refusals = status.nodes.iter().filter(|node| !node.refusal.is_empty());
    for node in refusals {
        output::line(format!("\nnode {} refuses node {}: {}", node.node_id, status.answering_node_id, node.refusal))?;
    }
    for node in status.nodes.iter().filter(|node| node.clock_ahead_ms.unsigned_abs() > CLOCK_SKEW_MAX_MS) {
        let seconds = node.clock_ahead_ms.unsigned_abs() as f64 / 1000.0;
        let direction = if node.clock_ahead_ms > 0 { "ahead of" } else { "behind" };
        let other = status.answering_node_id;
        output::line(format!(
            "\nthe clock of node {} is {seconds:.1} s {direction} that of node {other}; set the wrong one right",
            node.node_id
        ))?;
    }
    for shard in status.shards.iter().filter(|shard| !shard.problem.is_empty()) {
        let node_id = status.answering_node_id;
        output::line(format!("\nshard {} lost its data on node {node_id}: {}", shard.shard_id, shard.problem))?;
    }
    Ok(())
}

fn shard_row(shard: &ShardStatus) -> [String; 10] {
    let slots: Vec<_> = shard.slots.iter().map(|range| format!("{}-{}", range.first, range.last)).collect();
    [
        shard.shard_id.to_string(),
        if slots.is_empty() { "catalog".to_owned() } else { slots.join(",") },
        if shard.leader_node_id == 0 { "none".to_owned() } else { shard.leader_node_id.to_string() },
        shard.term.to_string(),
        node_ids(&shard.voters),
        node_ids(&shard.learners),
        shard.role.clone(),
        shard.applied_index.to_string(),
        shard.last_log_index.to_string(),
        megabytes(shard.state_disk_bytes),
    ]
}

/// Formats a size as "1.2 MB".
fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

fn node_ids(ids: &[u64]) -> String {
    if ids.is_empty() {
        return "-".to_owned();
    }
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

fn object(status: &StatusResponse) -> Value {
    let nodes = status.nodes.iter().map(|node| {
        json!({
            "node_id": node.node_id,
            "address": node.address,
            "http_address": node.http_address,
            "reachable": node.reachable,
            "refusal": node.refusal,
            "clock_ahead_ms": node.clock_ahead_ms,
            "disk_low": node.disk_low,
            "disk_failed": node.disk_failed,
            "disk_wait_ms": node.disk_wait_ms,
        })
    });
    let shards = status.shards.iter().map(|shard| {
        let slots = shard.slots.iter().map(|range| json!({ "first": range.first, "last": range.last }));
        json!({
            "shard_id": shard.shard_id,
            "slots": slots.collect::<Vec<_>>(),
            "leader_node_id": shard.leader_node_id,
            "term": shard.term,
            "voters": shard.voters,
            "learners": shard.learners,
            "role": shard.role,
            "problem": shard.problem,
            "applied_index": shard.applied_index,
            "last_log_index": shard.last_log_index,
            "state_disk_bytes": shard.state_disk_bytes,
            "state_memory_bytes": shard.state_memory_bytes,
        })
    });
    json!({
        "cluster_id": status.cluster_id,
        "version": status.version,
        "feature_level": status.feature_level,
        "answering_node_id": status.answering_node_id,
        "not_ready": status.not_ready,
        "nodes": nodes.collect::<Vec<_>>(),
        "shards": shards.collect::<Vec<_>>(),
    })
}
