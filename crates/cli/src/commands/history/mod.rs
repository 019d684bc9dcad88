//! `cirrus history`, and the other commands that read the stream of changes.

mod aftermath;
mod partners;
mod search;
mod timers;
pub(super) mod user_jobs;
pub(crate) mod users;
pub(super) mod watch;
pub(super) mod withdrawn_databases;

use std::collections::BTreeMap;
use std::io;
use std::process::ExitCode;

use bytes::Bytes;
use cirrus_client::Client;
use cirrus_client::v1::follow_request::Start;
use cirrus_client::v1::{Cause, Change, ChangedDatabase, ChangedKey, FollowRequest, SqlDatabase};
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

pub(super) async fn run(global: &Global, arguments: HistoryArgs) -> Outcome {
    let request = FollowRequest {
        user: arguments.user.map(argument_bytes).unwrap_or_default(),
        procedure: arguments.procedure.unwrap_or_default(),
        ..Default::default()
    };
    let client = global.client().await?;

    // Shards are read one after the other, so the latest changes are only known at the end.
    let mut latest = LatestRows::new(arguments.limit as usize);
    let begins_at_ms = read_since(&client, request, arguments.since, |change| {
        let cells = match global.output {
            Format::Json => vec![change_to_json(&change).to_string()],
            Format::Table => row(&change),
        };
        latest.insert(SortKey::of(&change), cells);
    })
    .await?;

    explain_beginning(begins_at_ms);
    if latest.left_out > 0 {
        output::explain(format!(
            "Earlier changes that are left out: {}. See --limit and --since.",
            latest.left_out
        ));
    }

    let rows: Vec<Vec<String>> = latest.rows.into_values().collect();
    match global.output {
        Format::Json => rows.iter().flatten().try_for_each(output::line)?,
        Format::Table if rows.is_empty() => {
            let since = output::time(arguments.since);
            output::explain(format!("No changes since {since}. {WHAT_A_USER_IS}"));
        }
        Format::Table => print_rows(rows)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The latest changes, ready for printing. With JSON, each row is a single cell.
struct LatestRows {
    rows: BTreeMap<SortKey, Vec<String>>,
    rows_max: usize,
    /// The size of all cells.
    bytes: usize,
    /// The number of earlier rows that were dropped.
    left_out: u64,
}

impl LatestRows {
    fn new(rows_max: usize) -> Self {
        LatestRows {
            rows: BTreeMap::new(),
            rows_max,
            bytes: 0,
            left_out: 0,
        }
    }

    /// Adds a row, and drops the earliest rows until the others are within the limits.
    fn insert(&mut self, key: SortKey, cells: Vec<String>) {
        self.bytes += row_bytes(&cells);
        self.rows.insert(key, cells);

        while self.rows.len() > self.rows_max || self.bytes > KEPT_BYTES_MAX {
            if let Some((_, earliest)) = self.rows.pop_first() {
                self.bytes -= row_bytes(&earliest);
            }
            self.left_out += 1;
        }
    }
}

fn row_bytes(cells: &[String]) -> usize {
    cells.iter().map(String::len).sum()
}

/// Prints the table. Leaves out the column for transactions if no row has one.
fn print_rows(mut rows: Vec<Vec<String>>) -> io::Result<()> {
    let mut header = vec!["TIME", "BY", "REQUEST", "TRANSACTION", "CHANGED"];
    let has_transactions = rows.iter().any(|cells| cells[TRANSACTION_COLUMN] != NONE);
    if !has_transactions {
        header.remove(TRANSACTION_COLUMN);
        for cells in &mut rows {
            cells.remove(TRANSACTION_COLUMN);
        }
    }
    output::line(output::rows_text(header, rows))
}

/// Calls `found` for each change from `since_ms` until now. If the history begins after `since_ms`,
/// returns the time from which it is complete. Otherwise, returns 0.
async fn read_since(
    client: &Client,
    request: FollowRequest,
    since_ms: u64,
    mut found: impl FnMut(Change),
) -> Result<u64, CommandError> {
    let mut changes = client.raw().follow(FollowRequest {
        start: Some(Start::SinceMs(since_ms)),
        until_now: true,
        ..request
    });

    let mut begins_at_ms = 0;
    while let Some(message) = changes.next().await? {
        begins_at_ms = begins_at_ms.max(message.begins_at_ms);
        message.changes.into_iter().for_each(&mut found);
    }
    Ok(begins_at_ms)
}

/// Formats names as arguments for a shell.
fn shell_words<'n>(names: impl IntoIterator<Item = &'n Bytes>) -> String {
    let words: Vec<String> = names.into_iter().map(shell_word).collect();
    words.join(" ")
}

/// Formats a name as one argument for a shell, with quotation marks if it needs them.
fn shell_word(name: &Bytes) -> String {
    let text = output::shell_cell(name);
    // `shell_cell` either leaves the name as it is, or quotes it as `$'…'`.
    let is_quoted = text.as_bytes() != &name[..];
    let is_plain = text
        .chars()
        .all(|letter| letter.is_alphanumeric() || "._@-".contains(letter));
    if is_quoted || is_plain {
        return text;
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Warns that the history is complete only from `begins_at_ms` on. Prints nothing for 0, which
/// means that it covers the whole requested period.
fn explain_beginning(begins_at_ms: u64) {
    if begins_at_ms != 0 {
        output::explain(format!(
            "The history is only complete from {} on.",
            time_with_ms(begins_at_ms)
        ));
    }
}

/// Sorts changes by time, and those of one shard in the order of its log.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    at_ms: u64,
    shard_id: u32,
    index: u64,
    number: u32,
}

impl SortKey {
    fn of(change: &Change) -> SortKey {
        let address = change.address.unwrap_or_default();
        SortKey {
            at_ms: change.at_ms,
            shard_id: address.shard_id,
            index: address.index,
            number: address.number,
        }
    }
}

fn row(change: &Change) -> Vec<String> {
    let request = match &change.request_id {
        Some(request_id) => request_id.to_text(),
        None => NONE.to_owned(),
    };
    let transaction = change.transaction().unwrap_or_else(|| NONE.to_owned());
    vec![
        time_with_ms(change.at_ms),
        author(change),
        request,
        transaction,
        changed_names(change),
    ]
}

/// Names the first few databases and keys of a change, and counts the others.
fn changed_names(change: &Change) -> String {
    let databases = change.databases.iter().map(changed_database_name);
    let keys = change.keys.iter().map(changed_key_name);
    let names: Vec<String> = databases.chain(keys).take(NAMES_MAX).collect();

    let mut text = names.join(", ");
    let unnamed_count = change.databases.len() + change.keys.len() - names.len();
    if unnamed_count > 0 {
        text.push_str(&format!(" and {unnamed_count} more"));
    }
    text
}

fn changed_database_name(changed: &ChangedDatabase) -> String {
    let name = database_name(changed.database.as_ref());
    if changed.removed {
        format!("{name} (removed)")
    } else {
        name
    }
}

fn changed_key_name(changed: &ChangedKey) -> String {
    let name = match &changed.pair {
        Some(pair) => cell(&pair.key),
        None => String::new(),
    };
    if changed.removed {
        format!("{name} (removed)")
    } else {
        name
    }
}

/// Returns the procedure with its version, or the kind of request.
fn author(change: &Change) -> String {
    let Some((library, function)) = change.procedure.split_once('.') else {
        return change.cause().name();
    };

    let version = change.library_version;
    let trigger = match change.cause() {
        Cause::Schedule => " (schedule)",
        Cause::Timer => " (timer)",
        Cause::Message => " (message)",
        _ => "",
    };
    output::on_one_line(&format!("{library}@{version}.{function}{trigger}"))
}

fn database_name(database: Option<&SqlDatabase>) -> String {
    format!(
        "database {}",
        output::database_name(&database.cloned().unwrap_or_default())
    )
}
