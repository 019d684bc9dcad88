//! `cirrus recover`: makes a cluster go on after it has lost a majority for good.

use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::v1::{RecoverRequest, RecoverResponse, ShardRecovery};
use serde_json::{Value, json};

use super::Outcome;
use crate::arguments::{Format, Global};
use crate::output::{self, time_with_ms};

/// A recovery waits for several elections.
const TIMEOUT_MIN: Duration = Duration::from_secs(60);

pub(super) async fn run(global: &Global, lost_node_ids: Vec<u64>, accept_data_loss: bool) -> Outcome {
    let client = global.client().await?;
    let request = RecoverRequest { lost_node_ids, accept_data_loss };
    let answer = client.with_timeout(client.timeout().max(TIMEOUT_MIN)).recover_cluster(request).await?;
    match global.output {
        Format::Json => output::json(&object(&answer, accept_data_loss))?,
        Format::Table if answer.shards.is_empty() => {
            output::line("Every shard has a majority: there is nothing to recover.")?
        }
        Format::Table => {
            let header = ["SHARD", "SURVIVES ON NODE", "ITS LAST CHANGE", "THE ARCHIVE HAS MORE"];
            output::print_table(output::table(header).add_rows(answer.shards.iter().map(row)))?;
            output::line(format!("\n{}", conclusion(&answer, accept_data_loss)))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn row(shard: &ShardRecovery) -> [String; 4] {
    let or_none = |number: u64, text: String| if number == 0 { "none".to_owned() } else { text };
    [
        shard.shard_id.to_string(),
        or_none(shard.node_id, shard.node_id.to_string()),
        or_none(shard.last_change_at_ms, time_with_ms(shard.last_change_at_ms)),
        if shard.archive_is_ahead { "yes" } else { "no" }.to_owned(),
    ]
}

fn conclusion(answer: &RecoverResponse, is_done: bool) -> String {
    let lost = answer.lost_node_ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    let mut lines = Vec::new();
    if is_done {
        lines.push("These shards serve again. Writes after their last changes may be lost.".to_owned());
        lines.push(format!(
            "The lost nodes ({lost}) are removed for good: never start them again. `cirrus cluster add` adds new ones."
        ));
        if !answer.archive_url.is_empty() {
            let url = &answer.archive_url;
            lines.push(format!(
                "The cluster no longer writes to {url}. Begin an archive at a new place: `cirrus backup create URL`."
            ));
        }
        return lines.join("\n");
    }
    lines.push(
        "These shards have no majority. If the missing nodes can be started again, do that: it loses nothing."
            .to_owned(),
    );
    if answer.shards.iter().any(|shard| shard.archive_is_ahead) {
        lines.push(format!(
            "The archive has changes that the survivors lack: consider `cirrus restore {}` into a new cluster.",
            answer.archive_url
        ));
    }
    lines.push(match answer.shards.iter().any(|shard| shard.node_id == 0) {
        true => "Some shards have no surviving replica, so the cluster cannot be recovered. Restore a backup.".to_owned(),
        false if lost.is_empty() => "All nodes answer. To finish an interrupted recovery: cirrus recover --accept-data-loss".to_owned(),
        false => format!(
            "Otherwise, make sure that they never start again. Acknowledged writes after the last changes above may then be lost:\n\n    \
             cirrus recover --lost {lost} --accept-data-loss"
        ),
    });
    lines.join("\n")
}

fn object(answer: &RecoverResponse, is_done: bool) -> Value {
    let shard = |shard: &ShardRecovery| {
        json!({
            "shard_id": shard.shard_id,
            "node_id": shard.node_id,
            "last_change_at_ms": shard.last_change_at_ms,
            "archive_is_ahead": shard.archive_is_ahead,
        })
    };
    json!({
        "recovered": is_done && !answer.shards.is_empty(),
        "lost_node_ids": answer.lost_node_ids,
        "shards": answer.shards.iter().map(shard).collect::<Value>(),
        "archive_url": answer.archive_url,
    })
}
