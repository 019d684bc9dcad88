//! `cirrus recover`: makes a cluster go on after it has lost a majority for good.

use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use cirrus_client::Client;
use cirrus_client::v1::{
    ListTornTransactions, RecoverRequest, RecoverResponse, RequestId, ShardRecovery,
    TornTransaction, TornTransactions,
};
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::json::{array, null_if_unset};
use cirrus_proto::{counted, json_object};
use serde_json::{Value, json};

use super::status::node_ids;
use crate::arguments::Global;
use crate::failure::{CommandError, Outcome, success_if};
use crate::output::{self, shell_cell, time_with_ms};

/// A recovery waits for several elections.
const TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// Whether the cluster was asked to recover, or only to say what a recovery would lose.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Preview,
    Recovery,
}

/// Recovers the cluster, or previews that. The exit status only says whether that has succeeded,
/// since scripts take any other than 0 for a cluster that is still down.
pub(super) async fn run(
    global: &Global,
    lost_node_ids: Vec<u64>,
    accept_data_loss: bool,
) -> Outcome {
    let client = global.client_waiting(TIMEOUT_MIN).await?;
    let request = RecoverRequest {
        lost_node_ids,
        accept_data_loss,
        list_torn: None,
    };
    let mut answer = client.admin().recover_cluster(request).await?;
    if let Some(torn) = &mut answer.torn {
        add_later_pages(&client, torn).await;
    }

    let mode = if accept_data_loss {
        Mode::Recovery
    } else {
        Mode::Preview
    };
    output::text_or_json(global.output, &text(&answer, mode), &object(&answer, mode))?;

    // The status is 0 even with an incomplete list: a script must not take the cluster for down.
    let is_list_complete = answer.torn.as_ref().is_none_or(names_all_users);
    if !is_list_complete {
        output::explain(
            "warning: the cluster is recovered, but the list of affected users may be incomplete",
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether the list surely has every harmed user.
fn names_all_users(torn: &TornTransactions) -> bool {
    let has_unnamed_users = torn.transactions.iter().any(|one| one.has_unnamed_users);
    torn.problem.is_empty() && !has_unnamed_users
}

/// Lists the torn transactions again. The exit status is 1 if there may be other users.
pub(super) async fn list_torn(global: &Global, lost_since_ms: u64) -> Outcome {
    let client = global.client_waiting(TIMEOUT_MIN).await?;
    let first_page = ListTornTransactions {
        lost_since_ms,
        ..Default::default()
    };
    let mut torn = fetch_page(&client, first_page).await?;
    add_later_pages(&client, &mut torn).await;

    let object = json!({ "torn": torn_object(&torn) });
    output::text_or_json(global.output, &torn_lines(&torn).join("\n"), &object)?;
    Ok(success_if(names_all_users(&torn)))
}

async fn fetch_page(
    client: &Client,
    page: ListTornTransactions,
) -> Result<TornTransactions, CommandError> {
    let request = RecoverRequest {
        list_torn: Some(page),
        ..Default::default()
    };
    let answer = client.admin().recover_cluster(request).await?;
    answer.torn.ok_or_else(|| {
        CommandError::local(
            "the node runs an older version, which cannot search the logs for partly lost \
             transactions; upgrade the node, and run the command again",
        )
    })
}

/// Completes a list from its first page. A failure becomes the list's problem, since the operator
/// must still learn that the recovery is complete, and which users are known so far.
async fn add_later_pages(client: &Client, torn: &mut TornTransactions) {
    while let Some(page) = torn.next_page.take() {
        match fetch_page(client, page).await {
            Ok(later) => {
                torn.transactions.extend(later.transactions);
                torn.next_page = later.next_page;
                if !later.problem.is_empty() {
                    torn.problem = later.problem;
                }
            }
            Err(error) => torn.problem = error.message().to_owned(),
        }
    }
}

fn text(answer: &RecoverResponse, mode: Mode) -> String {
    // The answer lists only the shards that have no majority.
    if answer.shards.is_empty() {
        if !answer.was_interrupted {
            return "Every shard has a quorum: there is nothing to recover.".to_owned();
        }
        return match mode {
            Mode::Preview => format!(
                "A recovery was interrupted. To finish it: {}",
                recovery_command(answer)
            ),
            Mode::Recovery => conclusion(answer, mode),
        };
    }

    let header = [
        "SHARD",
        "SURVIVES ON NODE",
        "ITS LAST CHANGE",
        "THE ARCHIVE HAS MORE",
    ];
    let rows = answer.shards.iter().map(|shard| row(shard, answer));
    let table = output::rows_text(header, rows);
    format!("{table}\n\n{}", conclusion(answer, mode))
}

fn row(shard: &ShardRecovery, answer: &RecoverResponse) -> [String; 4] {
    let last_change = match shard.last_change_at_ms {
        0 => "none".to_owned(),
        at_ms => time_with_ms(at_ms),
    };
    let archive_has_more = if shard.archive_is_ahead {
        "yes"
    } else if answer.archive_problem.is_empty() {
        "no"
    } else {
        "unknown"
    };

    [
        shard.shard_id.to_string(),
        output::number_or(shard.node_id, "none"),
        last_change,
        archive_has_more.to_owned(),
    ]
}

/// Returns the command line that recovers the cluster from its surviving nodes.
fn recovery_command(answer: &RecoverResponse) -> String {
    if answer.lost_node_ids.is_empty() {
        return "cirrus recover --accept-data-loss".to_owned();
    }
    let lost_nodes = node_ids(&answer.lost_node_ids);
    format!("cirrus recover --lost {lost_nodes} --accept-data-loss")
}

/// Says what is or would be lost, and what to do next.
fn conclusion(answer: &RecoverResponse, mode: Mode) -> String {
    let mut lines = warnings(answer);
    match mode {
        Mode::Preview => lines.extend(advice_before_recovery(answer)),
        Mode::Recovery => lines.extend(advice_after_recovery(answer)),
    }
    lines.join("\n")
}

fn warnings(answer: &RecoverResponse) -> Vec<String> {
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
            "SOME OF THESE CHANGES CONCERNED PERMISSIONS OR ENCRYPTION KEYS. Revoked roles, \
             accounts and tokens may work again: repeat your latest changes."
                .to_owned(),
        );
    }
    lines
}

fn advice_before_recovery(answer: &RecoverResponse) -> Vec<String> {
    let mut lines = vec![
        "These shards have no quorum. If possible, restart the missing nodes instead, which loses \
         no data."
            .to_owned(),
        "A recovery can lose part of a cross-shard transaction, and lists such transactions \
         afterwards. A restore from a backup keeps transactions atomic."
            .to_owned(),
    ];
    if answer.shards.iter().any(|shard| shard.archive_is_ahead) {
        lines.push(format!(
            "The archive has changes that the survivors lack: consider `cirrus restore {}` into a \
             new cluster.",
            answer.archive_url
        ));
    }

    // Node id 0 means that no replica of the shard has survived.
    let lacks_survivor = answer.shards.iter().any(|shard| shard.node_id == 0);
    let next_step = if lacks_survivor {
        "Some shards have no surviving replica, so the cluster cannot be recovered. Restore a \
         backup."
            .to_owned()
    } else if answer.lost_node_ids.is_empty() {
        format!(
            "All nodes respond. To finish an interrupted recovery: {}",
            recovery_command(answer)
        )
    } else {
        format!(
            "Otherwise, make sure that the missing nodes never start again. Acknowledged writes \
             after the last changes above may then be lost:\n\n    {}",
            recovery_command(answer)
        )
    };
    lines.push(next_step);
    lines
}

fn advice_after_recovery(answer: &RecoverResponse) -> Vec<String> {
    let mut lines = vec![
        "Every shard accepts writes again. Writes after the survivors' last changes may be lost."
            .to_owned(),
    ];
    if let Some(torn) = &answer.torn {
        lines.extend(torn_lines(torn));
        if torn.count > 0 || !torn.problem.is_empty() {
            lines.push(format!(
                "Until the logs are purged, you can list these transactions again with: cirrus \
                 recover --list-torn-since {}",
                time_with_ms(torn.lost_since_ms)
            ));
        }
    }

    let node_list = if answer.lost_node_ids.is_empty() {
        String::new()
    } else {
        format!(" ({})", node_ids(&answer.lost_node_ids))
    };
    lines.push(format!(
        "The lost nodes{node_list} are removed permanently: never start them again. Add new nodes \
         with `cirrus cluster add`."
    ));

    if !answer.archive_url.is_empty() {
        let url = &answer.archive_url;
        lines.push(format!(
            "The backups at {url} end here. Check with `cirrus backup status` that the cluster has \
             begun a new archive in a folder of that location. If not, run `cirrus backup create \
             URL` with an empty location."
        ));
    }
    lines
}

/// Lists the transactions across shards of which the recovery has lost a part.
fn torn_lines(torn: &TornTransactions) -> Vec<String> {
    let mut lines = Vec::new();
    if torn.count > 0 {
        let count = counted(torn.count, "transaction");
        lines.push(format!(
            "PARTLY LOST: {count}. Keep this list, and repair these users' data:"
        ));
    } else if torn.problem.is_empty() {
        lines.push("No cross-shard transaction was partly lost.".to_owned());
    }

    lines.extend(torn.transactions.iter().map(transaction_line));
    let unlisted = torn.count.saturating_sub(torn.transactions.len() as u64);
    if unlisted > 0 {
        lines.push(format!("  and {unlisted} more"));
    }

    if !torn.problem.is_empty() {
        let problem = output::on_one_line(&torn.problem);
        lines.push(format!(
            "ANY TRANSACTION AFTER THE SURVIVORS' LAST CHANGES MAY BE PARTLY LOST: {problem}."
        ));
    }
    lines
}

fn transaction_line(transaction: &TornTransaction) -> String {
    let id = transaction_text(transaction.transaction_id);
    let time = time_with_ms(transaction.committed_at_ms);
    let procedure = if transaction.procedure.is_empty() {
        "-".to_owned()
    } else {
        output::on_one_line(&transaction.procedure)
    };
    let request = match &transaction.request_id {
        Some(request_id) => request_id.to_text(),
        None => "-".to_owned(),
    };
    let kept = names(&transaction.kept_users).join(", ");
    let lost = names(&transaction.lost_users).join(", ");

    let line =
        format!("  {id}  {time}  {procedure}  {request}  kept for: {kept}  lost for: {lost}");
    if transaction.has_unnamed_users {
        return format!("{line}  AND PERHAPS FOR THE REQUEST'S OTHER USERS, whose names are lost");
    }
    line
}

fn names(users: &[Bytes]) -> Vec<String> {
    users.iter().map(|user| shell_cell(user)).collect()
}

fn torn_object(torn: &TornTransactions) -> Value {
    json_object!(torn {
        is_complete: names_all_users(torn),
        count,
        transactions: array(&torn.transactions, transaction_object),
        problem: null_if_unset(&torn.problem),
        lost_since_ms
    })
}

fn transaction_object(transaction: &TornTransaction) -> Value {
    json_object!(transaction {
        transaction_id: transaction_text(transaction.transaction_id),
        committed_at_ms,
        procedure: null_if_unset(&transaction.procedure),
        request_id: transaction.request_id.as_ref().map(RequestId::to_text),
        kept_users: names(&transaction.kept_users),
        lost_users: names(&transaction.lost_users),
        has_unnamed_users
    })
}

fn object(answer: &RecoverResponse, mode: Mode) -> Value {
    let needed_recovery = answer.was_interrupted || !answer.shards.is_empty();

    json_object!(answer {
        recovered: mode == Mode::Recovery && needed_recovery,
        was_interrupted,
        catalog_is_behind,
        rights_are_behind,
        lost_node_ids,
        shards,
        archive_url,
        archive_problem,
        torn: answer.torn.as_ref().map(torn_object)
    })
}
