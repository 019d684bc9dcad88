//! `cirrus status`: prints the state of the cluster's nodes and shards.

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::v1::{NodeStatus, ShardStatus, StatusResponse, StatusScope};
use cirrus_client::{Client, ClientError};
use cirrus_proto::status::to_json;

use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, size};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";

pub(crate) async fn run(global: &Global, watch: bool, check: bool) -> Outcome {
    let client = global.client().await?;
    loop {
        let answer = ask(global, &client).await;
        if watch && global.output == Format::Table {
            output::bytes(
                if io::stdout().is_terminal() {
                    CLEAR_SCREEN
                } else {
                    b"\n"
                },
                false,
            )?;
        }
        let is_well = answer
            .as_ref()
            .is_ok_and(|status| status.warnings.is_empty() && status.not_ready.is_empty());
        match (answer, global.output) {
            (Ok(status), Format::Json) => output::json(&to_json(&status))?,
            (Ok(status), Format::Table) => print(&status)?,
            (Err(error), format) if watch => _ = CommandError::from(error).report(format),
            (Err(error), _) => return Err(error.into()),
        }
        if !watch {
            return Ok(if check && !is_well {
                ExitCode::FAILURE
            } else {
                ExitCode::SUCCESS
            });
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Asks the given nodes in order, and returns the first answer. People name a node to learn how
/// that node sees the cluster.
async fn ask(global: &Global, client: &Client) -> Result<StatusResponse, ClientError> {
    for endpoint in global
        .target()?
        .endpoints
        .iter()
        .chain(&client.raw().addresses())
    {
        if let Ok(status) = client
            .admin()
            .status_in(endpoint, StatusScope::Cluster)
            .await
        {
            return Ok(status);
        }
    }
    client.admin().status().await
}

fn print(status: &StatusResponse) -> io::Result<()> {
    if status.cluster_id.is_empty() {
        output::line(format!(
            "node {} does not belong to a cluster yet",
            status.answering_node_id
        ))?;
    } else {
        output::line(format!(
            "cluster {}, feature level {}, as node {} (version {}) sees it\n",
            status.cluster_id, status.feature_level, status.answering_node_id, status.version
        ))?;
    }
    let mut nodes = output::table([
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
    ]);
    nodes.add_rows(status.nodes.iter().map(node_row));
    output::print_table(&nodes)?;
    output::line("")?;
    let mut shards = output::table([
        "SHARD", "SLOTS", "LEADER", "TERM", "VOTERS", "LEARNERS", "ROLE", "APPLIED", "LAST", "DATA",
    ]);
    for shard in &status.shards {
        shards.add_row(shard_row(shard));
    }
    output::print_table(&shards)?;
    let contended: Vec<_> = status.shards.iter().filter_map(contention_row).collect();
    if !contended.is_empty() {
        let mut locks = output::table(["SHARD", "LOCKS", "OLDEST", "HOT USERS (WAITS)"]);
        locks.add_rows(contended);
        output::line("")?;
        output::print_table(&locks)?;
    }
    let label = if output::is_coloured(&io::stdout()) {
        "\x1b[1;33mwarning:\x1b[0m"
    } else {
        "warning:"
    };
    if !status.warnings.is_empty() {
        output::line("")?;
    } else if !status.not_ready.is_empty() {
        // A node of version 0.1 reports no warnings.
        output::line(format!(
            "\n{label} node {} is not ready: {}",
            status.answering_node_id, status.not_ready
        ))?;
    }
    status
        .warnings
        .iter()
        .try_for_each(|warning| output::line(format!("{label} {}", output::on_one_line(warning))))
}

fn node_row(node: &NodeStatus) -> [String; 13] {
    let details = node.details.clone().unwrap_or_default();
    let if_known = |text: String| {
        if node.details.is_some() {
            text
        } else {
            String::new()
        }
    };
    let count = |count: u32| {
        if count > 0 {
            count.to_string()
        } else {
            if_known("0".to_owned())
        }
    };
    let free = match (
        details.disk_total_bytes,
        details.disk_full_in_seconds / 86_400,
    ) {
        (0, _) => String::new(),
        (_, days @ 1..=365) => format!("{} ({days} d)", size(details.disk_free_bytes)),
        _ => size(details.disk_free_bytes),
    };
    [
        node.node_id.to_string(),
        node.address.clone(),
        node.http_address.clone(),
        if node.reachable { "yes" } else { "no" }.to_owned(),
        node.state().name().to_owned(),
        node.zone.clone(),
        details.version,
        count(node.replicas),
        count(node.leaders),
        if_known(node.lag_entries.to_string()),
        if_known(size(node.state_bytes)),
        free,
        if_known(format!("{:+} ms", node.clock_ahead_ms)),
    ]
    .map(|cell| {
        if cell.is_empty() {
            "-".to_owned()
        } else {
            output::on_one_line(&cell)
        }
    })
}

fn shard_row(shard: &ShardStatus) -> [String; 10] {
    let slots: Vec<_> = shard.slots.iter().map(ToString::to_string).collect();
    [
        shard.shard_id.to_string(),
        if slots.is_empty() {
            "catalog".to_owned()
        } else {
            slots.join(",")
        },
        if shard.leader_node_id == 0 {
            "none".to_owned()
        } else {
            shard.leader_node_id.to_string()
        },
        shard.term.to_string(),
        node_ids(&shard.voters),
        node_ids(&shard.learners),
        if shard.role == "none" {
            "-"
        } else {
            &shard.role
        }
        .to_owned(),
        shard.applied_index.to_string(),
        shard.last_log_index.to_string(),
        size(
            shard
                .state_disk_bytes
                .saturating_add(shard.state_memory_bytes),
        ),
    ]
}

/// Returns `None` if the shard has neither locks nor hot users.
fn contention_row(shard: &ShardStatus) -> Option<[String; 4]> {
    let hot: Vec<_> = shard
        .hot_users
        .iter()
        .map(|hot| format!("{} ({})", hot.user.escape_ascii(), hot.waits))
        .collect();
    (shard.locks > 0 || !hot.is_empty()).then(|| {
        [
            shard.shard_id.to_string(),
            shard.locks.to_string(),
            if shard.locks == 0 {
                "-".to_owned()
            } else {
                format!("{} ms", shard.oldest_lock_ms)
            },
            if hot.is_empty() {
                "-".to_owned()
            } else {
                hot.join(", ")
            },
        ]
    })
}

pub(super) fn node_ids(ids: &[u64]) -> String {
    if ids.is_empty() {
        return "-".to_owned();
    }
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}
