//! `cirrus history`, and the other commands that read the stream of changes.

mod first_changes;
mod partners;
pub(super) mod users;
pub(super) mod watch;

use std::collections::BTreeMap;
use std::process::ExitCode;

use cirrus_client::Client;
use cirrus_client::v1::follow_request::Start;
use cirrus_client::v1::{Cause, Change, FollowRequest, RequestId, SqlDatabase};
use cirrus_proto::change_json::change_to_json;

use crate::arguments::{Format, Global, HistoryArgs};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, argument_bytes, cell, time_with_ms};

const WHAT_A_USER_IS: &str =
    "(The user of the key {ada}.mail and of the database ada/notes is ada.)";
/// A table names this many of a change's keys and databases.
const NAMES_MAX: usize = 3;
/// `history` keeps no more than this in memory.
const KEPT_BYTES_MAX: usize = 512 << 20;
/// The table has this column only if a change belongs to a transaction across shards.
const TRANSACTION_COLUMN: usize = 3;
const NONE: &str = "-";

pub(super) async fn run(global: &Global, args: HistoryArgs) -> Outcome {
    let user = args.user.map(argument_bytes).unwrap_or_default();
    let request = FollowRequest {
        user,
        procedure: args.procedure.unwrap_or_default(),
        ..Default::default()
    };
    // Shards are read one after the other, so the latest changes are only known at the end.
    let mut latest = BTreeMap::new();
    let mut bytes = 0;
    let mut left_out = 0u64;
    let size = |cells: &Vec<String>| cells.iter().map(String::len).sum::<usize>();
    let begins_at_ms = read_since(&global.client().await?, request, args.since, |change| {
        let cells = if global.output == Format::Json {
            vec![change_to_json(&change).to_string()]
        } else {
            row(&change)
        };
        bytes += size(&cells);
        latest.insert(order(&change), cells);
        while latest.len() > args.limit as usize || bytes > KEPT_BYTES_MAX {
            bytes -= latest.pop_first().map_or(0, |(_, cells)| size(&cells));
            left_out += 1;
        }
    })
    .await?;
    explain_beginning(begins_at_ms);
    if left_out > 0 {
        output::explain(format!(
            "Earlier changes that are left out: {left_out}. See --limit and --since."
        ));
    }
    match global.output {
        Format::Json => latest.values().flatten().try_for_each(output::line)?,
        Format::Table if latest.is_empty() => output::explain(format!(
            "No changes since {}. {WHAT_A_USER_IS}",
            output::time(args.since)
        )),
        Format::Table
            if latest
                .values()
                .any(|cells| cells[TRANSACTION_COLUMN] != NONE) =>
        {
            output::print_table(
                output::table(["TIME", "BY", "REQUEST", "TRANSACTION", "CHANGED"])
                    .add_rows(latest.into_values()),
            )?
        }
        Format::Table => {
            latest
                .values_mut()
                .for_each(|cells| drop(cells.remove(TRANSACTION_COLUMN)));
            output::print_table(
                output::table(["TIME", "BY", "REQUEST", "CHANGED"]).add_rows(latest.into_values()),
            )?
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Passes on the changes from a time until now. Returns the time from which they are complete if
/// that is later, and otherwise 0.
async fn read_since(
    client: &Client,
    request: FollowRequest,
    since_ms: u64,
    mut found: impl FnMut(Change),
) -> Result<u64, CommandError> {
    let mut begins_at_ms = 0;
    let mut changes = client.raw().follow(FollowRequest {
        start: Some(Start::SinceMs(since_ms)),
        until_now: true,
        ..request
    });
    while let Some(message) = changes.next().await? {
        begins_at_ms = begins_at_ms.max(message.begins_at_ms);
        message.changes.into_iter().for_each(&mut found);
    }
    Ok(begins_at_ms)
}

/// Formats names as arguments for a shell.
fn shell_words<'n>(names: impl IntoIterator<Item = &'n bytes::Bytes>) -> String {
    let word = |name: &bytes::Bytes| match output::shell_cell(name) {
        text if text.as_bytes() != &name[..]
            || text
                .chars()
                .all(|letter| letter.is_alphanumeric() || "._@-".contains(letter)) =>
        {
            text
        }
        text => format!("'{}'", text.replace('\'', r"'\''")),
    };
    names.into_iter().map(word).collect::<Vec<_>>().join(" ")
}

fn explain_beginning(begins_at_ms: u64) {
    if begins_at_ms != 0 {
        output::explain(format!(
            "The history is only complete from {} on.",
            time_with_ms(begins_at_ms)
        ));
    }
}

/// Sorts changes by time, and those of one shard in the order of its log.
fn order(change: &Change) -> (u64, u32, u64, u32) {
    let address = change.address.unwrap_or_default();
    (
        change.at_ms,
        address.shard_id,
        address.index,
        address.number,
    )
}

fn row(change: &Change) -> Vec<String> {
    let marked = |name: String, removed| {
        if removed {
            format!("{name} (removed)")
        } else {
            name
        }
    };
    let keys = change.keys.iter().map(|key| {
        marked(
            cell(key.pair.as_ref().map_or(&[], |pair| &pair.key)),
            key.removed,
        )
    });
    let databases = change
        .databases
        .iter()
        .map(|one| marked(database_name(one.database.as_ref()), one.removed));
    let mut changed = databases
        .chain(keys)
        .take(NAMES_MAX)
        .collect::<Vec<_>>()
        .join(", ");
    if let more @ 1.. = (change.keys.len() + change.databases.len()).saturating_sub(NAMES_MAX) {
        changed.push_str(&format!(" and {more} more"));
    }
    let request = change
        .request_id
        .as_ref()
        .map_or_else(|| NONE.to_owned(), RequestId::to_text);
    let transaction = change.transaction().unwrap_or_else(|| NONE.to_owned());
    vec![
        time_with_ms(change.at_ms),
        author(change),
        request,
        transaction,
        changed,
    ]
}

/// Returns the procedure with its version, or the kind of request.
fn author(change: &Change) -> String {
    match (change.procedure.split_once('.'), change.cause()) {
        (Some((library, function)), cause) => {
            let how = match cause {
                Cause::Schedule => " (schedule)",
                Cause::Timer => " (timer)",
                Cause::Message => " (message)",
                _ => "",
            };
            output::on_one_line(&format!(
                "{library}@{}.{function}{how}",
                change.library_version
            ))
        }
        (None, cause) => cause.name(),
    }
}

fn database_name(database: Option<&SqlDatabase>) -> String {
    format!(
        "database {}",
        output::database_name(&database.cloned().unwrap_or_default())
    )
}
