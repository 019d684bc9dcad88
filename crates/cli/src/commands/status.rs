//! `cirrus status`: prints the state of the cluster's nodes and shards.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use cirrus_client::v1::{NodeDetails, NodeStatus, ShardStatus, StatusResponse, StatusScope};
use cirrus_client::{Client, ClientError};
use cirrus_proto::json::ToJson;
use cirrus_proto::status::{CRITICAL, WARNING};

use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome, success_if};
use crate::output::{self, size};

pub(super) const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";
const RED: &str = "\x1b[1;31m";
const YELLOW: &str = "\x1b[1;33m";
const SECONDS_PER_DAY: u64 = 86_400;

pub(crate) async fn run(global: &Global, watch: bool, check: bool) -> Outcome {
    let client = global.client().await?;
    if watch {
        return print_repeatedly(global, &client).await;
    }

    let status = ask(global, &client).await?;
    print(global.output, &status)?;

    let is_well = status.warnings.is_empty() && status.not_ready.is_empty();
    Ok(success_if(is_well || !check))
}

/// Prints the status again and again, and goes on if no node answers.
async fn print_repeatedly(global: &Global, client: &Client) -> Outcome {
    loop {
        let answer = ask(global, client).await;

        begin_screen(global.output)?;
        match answer {
            Ok(status) => print(global.output, &status)?,
            Err(error) => {
                CommandError::from(error).print(global.output);
            }
        }

        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Separates the next output of `--watch` from the last.
pub(super) fn begin_screen(format: Format) -> io::Result<()> {
    if format == Format::Table {
        let separator = if io::stdout().is_terminal() {
            CLEAR_SCREEN
        } else {
            b"\n"
        };
        output::bytes(separator, false)?;
    }
    Ok(())
}

/// Asks the given nodes in order, and returns the first answer. People name a node to learn how
/// that node sees the cluster.
async fn ask(global: &Global, client: &Client) -> Result<StatusResponse, ClientError> {
    let named = &global.target()?.endpoints;
    let discovered = client.raw().addresses();
    for endpoint in named.iter().chain(&discovered) {
        let answer = client
            .admin()
            .status_in(endpoint, StatusScope::Cluster)
            .await;
        if answer.is_ok() {
            return answer;
        }
    }

    // No node has answered. This request is retried, and its error is the one to report.
    client.admin().status().await
}

fn print(format: Format, status: &StatusResponse) -> io::Result<()> {
    if format == Format::Json {
        return output::json(&status.to_json());
    }

    output::line(headline(status))?;
    output::line(nodes_table(&status.nodes) + "\n")?;
    output::line(shards_table(&status.shards))?;
    print_contention(&status.shards)?;
    print_notes(&status.notes)?;
    print_findings(status)
}

fn headline(status: &StatusResponse) -> String {
    if status.cluster_id.is_empty() {
        format!(
            "node {} does not belong to a cluster yet",
            status.answering_node_id
        )
    } else {
        format!(
            "cluster {}, feature level {}, as node {} (version {}) sees it\n",
            status.cluster_id, status.feature_level, status.answering_node_id, status.version
        )
    }
}

fn nodes_table(nodes: &[NodeStatus]) -> String {
    let header = [
        "NODE",
        "ADDRESS",
        "HTTP",
        "REACHABLE",
        "STATE",
        "ZONE",
        "VERSION",
        "REPLICAS",
        "LEADS",
        "LAG",
        "DATA",
        "FREE",
        "CLOCK",
    ];
    output::rows_text(header, nodes.iter().map(node_row))
}

fn shards_table(shards: &[ShardStatus]) -> String {
    let header = [
        "SHARD", "SLOTS", "LEADER", "TERM", "VOTERS", "LEARNERS", "ROLE", "APPLIED", "LAST", "DATA",
    ];
    output::rows_text(header, shards.iter().map(shard_row))
}

/// Prints the shards that have locks or hot users, if there are any.
fn print_contention(shards: &[ShardStatus]) -> io::Result<()> {
    let rows: Vec<_> = shards.iter().filter_map(contention_row).collect();
    if rows.is_empty() {
        return Ok(());
    }

    let header = ["SHARD", "LOCKS", "OLDEST", "HOT USERS (WAITS)"];
    output::line("")?;
    output::line(output::rows_text(header, rows))
}

fn print_notes(notes: &[String]) -> io::Result<()> {
    if !notes.is_empty() {
        output::line("")?;
    }
    for note in notes {
        output::line(format!("note: {}", output::on_one_line(note)))?;
    }
    Ok(())
}

fn print_findings(status: &StatusResponse) -> io::Result<()> {
    let mut lines = Vec::new();
    for finding in &status.findings {
        let text = format!("{} [{}]", finding.message, finding.condition);
        lines.push(labelled(&finding.severity, &text));
    }

    if !lines.is_empty() {
        lines.push("docs/operations/runbook.md has a section for each name in brackets.".into());
    } else if !status.not_ready.is_empty() {
        // End users get no findings.
        let node_id = status.answering_node_id;
        let text = format!("node {node_id} is not ready: {}", status.not_ready);
        lines.push(labelled(WARNING, &text));
    } else {
        return Ok(());
    }
    output::line(format!("\n{}", lines.join("\n")))
}

fn labelled(severity: &str, text: &str) -> String {
    let text = output::on_one_line(text);
    if !output::is_coloured(&io::stdout()) {
        return format!("{severity}: {text}");
    }
    let colour = if severity == CRITICAL { RED } else { YELLOW };
    format!("{colour}{severity}:\x1b[0m {text}")
}

fn node_row(node: &NodeStatus) -> [String; 13] {
    // If a node's details are missing, its measurements are unknown, and are left blank. So is a
    // count of 0, which may then only mean that the count is unknown.
    let is_known = node.details.is_some();
    let if_known = |text: String| if is_known { text } else { String::new() };
    let count = |count: u32| {
        if is_known || count > 0 {
            count.to_string()
        } else {
            String::new()
        }
    };

    let details = node.details.clone().unwrap_or_default();
    let reachable = if node.reachable { "yes" } else { "no" };
    let cells = [
        node.node_id.to_string(),
        node.address.clone(),
        node.http_address.clone(),
        reachable.to_owned(),
        node.state().name().to_owned(),
        node.zone.clone(),
        details.version.clone(),
        count(node.replicas),
        count(node.leaders),
        if_known(node.lag_entries.to_string()),
        if_known(size(node.state_bytes)),
        free_space(&details),
        if_known(format!("{:+} ms", node.clock_ahead_ms)),
    ];
    cells.map(|cell| dash_if_empty(output::on_one_line(&cell)))
}

/// Formats the free space of a node's disk, with the days until it is full if that is within a
/// year. Returns an empty text if the disk's size is unknown.
fn free_space(details: &NodeDetails) -> String {
    if details.disk_total_bytes == 0 {
        return String::new();
    }

    let free = size(details.disk_free_bytes);
    let full_in_days = details.disk_full_in_seconds / SECONDS_PER_DAY;
    if (1..=365).contains(&full_in_days) {
        format!("{free} ({full_in_days} d)")
    } else {
        free
    }
}

fn dash_if_empty(cell: String) -> String {
    if cell.is_empty() {
        "-".to_owned()
    } else {
        cell
    }
}

fn shard_row(shard: &ShardStatus) -> [String; 10] {
    let slot_ranges: Vec<_> = shard.slots.iter().map(ToString::to_string).collect();
    let slots = if slot_ranges.is_empty() {
        "catalog".to_owned()
    } else {
        slot_ranges.join(",")
    };
    let leader = match shard.leader_node_id {
        0 if shard.electing => "electing".to_owned(),
        node_id => output::number_or(node_id, "none"),
    };
    let role = match shard.role.as_str() {
        "none" => "-",
        role => role,
    };
    let state_bytes = shard
        .state_disk_bytes
        .saturating_add(shard.state_memory_bytes);

    [
        shard.shard_id.to_string(),
        slots,
        leader,
        shard.term.to_string(),
        node_ids(&shard.voters),
        node_ids(&shard.learners),
        role.to_owned(),
        shard.applied_index.to_string(),
        shard.last_log_index.to_string(),
        size(state_bytes),
    ]
}

/// Returns `None` if the shard has neither locks nor hot users.
fn contention_row(shard: &ShardStatus) -> Option<[String; 4]> {
    if shard.locks == 0 && shard.hot_users.is_empty() {
        return None;
    }

    let oldest_lock = if shard.locks == 0 {
        "-".to_owned()
    } else {
        format!("{} ms", shard.oldest_lock_ms)
    };
    let hot_users: Vec<_> = shard
        .hot_users
        .iter()
        .map(|hot| format!("{} ({})", hot.user.escape_ascii(), hot.waits))
        .collect();

    Some([
        shard.shard_id.to_string(),
        shard.locks.to_string(),
        oldest_lock,
        dash_if_empty(hot_users.join(", ")),
    ])
}

pub(super) fn node_ids(ids: &[u64]) -> String {
    if ids.is_empty() {
        return "-".to_owned();
    }
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}
