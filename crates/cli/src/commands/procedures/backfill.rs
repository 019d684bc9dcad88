//! `cirrus backfill`: has the cluster call a procedure for each user, and follows that job.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use cirrus_client::Client;
use cirrus_client::v1::{
    Backfill, BackfillFailure, BackfillOptions, BackfillState, StartBackfillRequest,
};
use cirrus_proto::json::array;
use cirrus_proto::json_object;
use serde_json::Value;

use super::call::call_arguments;
use crate::arguments::{BackfillArgs, Format, Global};
use crate::commands::backup::LINE_INTERVAL;
use crate::failure::{CommandError, Outcome, success_if};
use crate::output::{self, on_one_line, shell_cell};

/// A person at a terminal sees the progress more often than a log does.
const TERMINAL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn run(global: &Global, arguments: BackfillArgs) -> Outcome {
    let client = global.client().await?;
    let options = BackfillOptions {
        users_per_second: arguments.rate,
        failures_max: arguments.max_failures,
    };
    let backfill = match arguments.resume {
        Some(backfill_id) => client.admin().resume_backfill(backfill_id, options).await?,
        None => {
            let request = start_request(global, arguments, options).await?;
            client.admin().start_backfill(request).await?
        }
    };

    if global.output == Format::Table && std::io::stderr().is_terminal() {
        let name = Backfill::name_of(backfill.id);
        output::explain(format!(
            "{name} is running, also if you press Ctrl-C. To end it: cirrus jobs cancel {name}"
        ));
    }
    follow(global, &client, backfill.id).await
}

async fn start_request(
    global: &Global,
    arguments: BackfillArgs,
    options: BackfillOptions,
) -> Result<StartBackfillRequest, CommandError> {
    let mut request = StartBackfillRequest {
        // The parser requires a procedure, unless a backfill is resumed.
        procedure: arguments.procedure.unwrap_or_default(),
        dry_run: arguments.dry_run,
        options: Some(options),
        ..StartBackfillRequest::default()
    };

    (request.args, request.values) =
        call_arguments(global, &request.procedure, arguments.args, arguments.json).await?;
    Ok(request)
}

/// Waits for a backfill, and prints its outcome. The exit status is 0 only if every user's call has
/// succeeded.
pub(crate) async fn follow(global: &Global, client: &Client, backfill_id: u64) -> Outcome {
    let name = Backfill::name_of(backfill_id);
    let backfill = wait(global, client, backfill_id).await?;
    let failures = client.admin().backfill_failures(backfill_id).await?;

    let state = match backfill.state() {
        BackfillState::Done => "done",
        BackfillState::Cancelled => "cancelled",
        _ => "stopped",
    };
    let mut lines = vec![format!("{name} is {state}: {}.", backfill.progress_text())];
    if !failures.is_empty() {
        lines.push(failures_table(&failures));
    }
    if !backfill.is_at_end {
        lines.push("It has not reached all users.".to_owned());
    }
    if backfill.state() == BackfillState::Stopped {
        lines.push(format!(
            "To call only the remaining users: cirrus backfill --resume {name}"
        ));
    }

    let object = json_object!(backfill {
        name: name,
        procedure,
        dry_run,
        state: state,
        changed,
        unchanged,
        failed,
        is_at_end,
        failures: array(&failures, failure_object)
    });
    output::text_or_json(global.output, &lines.join("\n"), &object)?;
    Ok(success_if(
        backfill.state() == BackfillState::Done && backfill.failed == 0,
    ))
}

/// Shows a backfill's progress, and returns the backfill once it no longer runs.
async fn wait(
    global: &Global,
    client: &Client,
    backfill_id: u64,
) -> Result<Backfill, CommandError> {
    let name = Backfill::name_of(backfill_id);
    let interval = if std::io::stderr().is_terminal() {
        TERMINAL_INTERVAL
    } else {
        LINE_INTERVAL
    };

    let mut shown_at = Instant::now();
    let show = |backfill: &Backfill| {
        if global.output == Format::Table && shown_at.elapsed() >= interval {
            shown_at = Instant::now();
            let progress = backfill.progress_text();
            let line = format!("{name}: {progress}. {}", backfill.problem_text());
            output::explain(line.trim_end());
        }
    };

    let outcome = client.admin().follow_backfill(backfill_id, show).await;
    outcome.map_err(|error| {
        CommandError::from(error)
            .map_message(|message| {
                format!(
                    "the outcome of {name} is not known: {message}; check with `cirrus jobs \
                     follow {name}`"
                )
            })
            .with("job", name.as_str())
    })
}

fn failures_table(failures: &[BackfillFailure]) -> String {
    let mut table = output::table(["USER", "REASON", "MESSAGE"]);
    for failure in failures {
        table.add_row([
            shell_cell(&failure.user),
            failure.reason.clone(),
            on_one_line(&failure.message),
        ]);
    }
    output::table_text(&table)
}

fn failure_object(failure: &BackfillFailure) -> Value {
    json_object!(failure {
        user,
        reason,
        message
    })
}
