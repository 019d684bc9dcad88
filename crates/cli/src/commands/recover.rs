//! `cirrus recover`: makes a cluster go on after it has lost a majority for good.

use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use cirrus_client::v1::{
    RecoverRequest, RecoverResponse, RequestId, ShardRecovery, TornTransaction, TornTransactions,
};
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::counted;
use serde_json::{Value, json};

use crate::arguments::{Format, Global};
use crate::failure::Outcome;
use crate::output::{self, cell, time_with_ms};

/// A recovery waits for several elections.
const TIMEOUT_MIN: Duration = Duration::from_secs(60);

pub(super) async fn run(
    global: &Global,
    lost_node_ids: Vec<u64>,
    accept_data_loss: bool,
) -> Outcome {
    let client = global.client().await?;
    let request = RecoverRequest {
        lost_node_ids,
        accept_data_loss,
    };
    let answer = client
        .with_timeout(client.timeout().max(TIMEOUT_MIN))
        .admin()
        .recover_cluster(request)
        .await?;
    match global.output {
        Format::Json => output::json(&object(&answer, accept_data_loss))?,
        Format::Table if answer.shards.is_empty() => {
            output::line(match (answer.was_interrupted, accept_data_loss) {
                (false, _) => "Every shard has a majority: there is nothing to recover.".to_owned(),
                (true, false) => format!(
                    "A recovery was interrupted. To finish it: {}",
                    command(&answer)
                ),
                (true, true) => conclusion(&answer, true),
            })?
        }
        Format::Table => {
            let header = [
                "SHARD",
                "SURVIVES ON NODE",
                "ITS LAST CHANGE",
                "THE ARCHIVE HAS MORE",
            ];
            output::print_table(
                output::table(header)
                    .add_rows(answer.shards.iter().map(|shard| row(shard, &answer))),
            )?;
            output::line(format!("\n{}", conclusion(&answer, accept_data_loss)))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn row(shard: &ShardRecovery, answer: &RecoverResponse) -> [String; 4] {
    let or_none = |number: u64, text: String| if number == 0 { "none".to_owned() } else { text };
    [
        shard.shard_id.to_string(),
        or_none(shard.node_id, shard.node_id.to_string()),
        or_none(
            shard.last_change_at_ms,
            time_with_ms(shard.last_change_at_ms),
        ),
        match (shard.archive_is_ahead, answer.archive_problem.is_empty()) {
            (true, _) => "yes",
            (false, true) => "no",
            (false, false) => "unknown",
        }
        .to_owned(),
    ]
}

fn lost(answer: &RecoverResponse) -> String {
    answer
        .lost_node_ids
        .iter()
        .map(u64::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

/// Returns the command that goes on with the survivors.
fn command(answer: &RecoverResponse) -> String {
    let named = if answer.lost_node_ids.is_empty() {
        String::new()
    } else {
        format!(" --lost {}", lost(answer))
    };
    format!("cirrus recover{named} --accept-data-loss")
}

fn conclusion(answer: &RecoverResponse, is_done: bool) -> String {
    let lost = lost(answer);
    let mut lines = Vec::new();
    if !answer.archive_problem.is_empty() {
        lines.push(format!(
            "The archive may have more, but cannot be read: {}",
            output::on_one_line(&answer.archive_problem)
        ));
    }
    if answer.catalog_is_behind {
        lines.push(
            "The catalog lacks changes that the data shards have seen. A recovery repeats splits \
             and erasures, but libraries, schemas, schedules and settings may be outdated: deploy \
             them again."
                .to_owned(),
        );
    }
    if answer.rights_are_behind {
        lines.push(
            "SOME OF THEM CONCERNED RIGHTS OR KEYS. Revoked roles, accounts and tokens may work \
             again: repeat your latest changes, and copy the key ring again if the cluster has \
             one."
                .to_owned(),
        );
    }
    if is_done {
        lines.push(
            "Every shard has taken a write again. Writes after the survivors' last changes may be \
             lost."
                .to_owned(),
        );
        lines.extend(answer.torn.iter().flat_map(torn_lines));
        let named = if lost.is_empty() {
            String::new()
        } else {
            format!(" ({lost})")
        };
        lines.push(format!(
            "The lost nodes{named} are removed for good: never start them again. `cirrus cluster \
             add` adds new ones."
        ));
        if !answer.archive_url.is_empty() {
            let url = &answer.archive_url;
            lines.push(format!(
                "The cluster no longer writes to {url}. Begin an archive at a new place: `cirrus \
                 backup create URL`."
            ));
        }
        return lines.join("\n");
    }
    lines.push(
        "These shards have no majority. If the missing nodes can be started again, do that: it \
         loses nothing."
            .to_owned(),
    );
    lines.push(
        "A recovery can lose one side of a transaction across shards, and lists these afterwards. \
         A restore keeps them whole."
            .to_owned(),
    );
    if answer.shards.iter().any(|shard| shard.archive_is_ahead) {
        lines.push(format!(
            "The archive has changes that the survivors lack: consider `cirrus restore {}` into a \
             new cluster.",
            answer.archive_url
        ));
    }
    lines.push(match answer.shards.iter().any(|shard| shard.node_id == 0) {
        true => "Some shards have no surviving replica, so the cluster cannot be recovered. \
                 Restore a backup."
            .to_owned(),
        false if lost.is_empty() => format!(
            "All nodes answer. To finish an interrupted recovery: {}",
            command(answer)
        ),
        false => format!(
            "Otherwise, make sure that they never start again. Acknowledged writes after the \
             last changes above may then be lost:\n\n    {}",
            command(answer)
        ),
    });
    lines.join("\n")
}

fn torn_lines(torn: &TornTransactions) -> Vec<String> {
    let mut lines = Vec::new();
    if torn.count > 0 {
        let count = counted(torn.count, "transaction");
        lines.push(format!(
            "A PART IS LOST OF {count}. Keep this list, and repair these users' data:"
        ));
    } else if torn.problem.is_empty() {
        lines.push("No transaction across shards has lost a part.".to_owned());
    }
    lines.extend(torn.transactions.iter().map(|one| {
        let request = one
            .request_id
            .as_ref()
            .map_or_else(|| "-".to_owned(), RequestId::to_text);
        let by = if one.procedure.is_empty() {
            "-".to_owned()
        } else {
            output::on_one_line(&one.procedure)
        };
        let id = transaction_text(one.transaction_id);
        let time = time_with_ms(one.committed_at_ms);
        let kept = names(&one.kept_users).join(", ");
        let lost = names(&one.lost_users).join(", ");
        format!("  {id}  {time}  {by}  {request}  kept for: {kept}  lost for: {lost}")
    }));
    if let more @ 1.. = torn.count.saturating_sub(torn.transactions.len() as u64) {
        lines.push(format!("  and {more} later ones"));
    }
    if !torn.problem.is_empty() {
        let problem = output::on_one_line(&torn.problem);
        lines.push(format!(
            "ANY TRANSACTION AFTER THE SURVIVORS' LAST CHANGES MAY HAVE LOST A PART: {problem}."
        ));
    }
    lines
}

fn names(users: &[Bytes]) -> Vec<String> {
    users.iter().map(|user| cell(user)).collect()
}

fn torn_object(torn: &TornTransactions) -> Value {
    let transaction = |one: &TornTransaction| {
        json!({
            "transaction_id": transaction_text(one.transaction_id),
            "committed_at_ms": one.committed_at_ms,
            "procedure": (!one.procedure.is_empty()).then_some(&one.procedure),
            "request_id": one.request_id.as_ref().map(RequestId::to_text),
            "kept_users": names(&one.kept_users),
            "lost_users": names(&one.lost_users),
        })
    };
    json!({
        "count": torn.count,
        "transactions": torn.transactions.iter().map(transaction).collect::<Value>(),
        "problem": (!torn.problem.is_empty()).then_some(&torn.problem),
    })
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
        "recovered": is_done && (answer.was_interrupted || !answer.shards.is_empty()),
        "was_interrupted": answer.was_interrupted,
        "catalog_is_behind": answer.catalog_is_behind,
        "rights_are_behind": answer.rights_are_behind,
        "lost_node_ids": answer.lost_node_ids,
        "shards": answer.shards.iter().map(shard).collect::<Value>(),
        "archive_url": answer.archive_url,
        "archive_problem": answer.archive_problem,
        "torn": answer.torn.as_ref().map(torn_object),
    })
}
