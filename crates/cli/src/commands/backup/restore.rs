//! `cirrus restore`: fills an empty cluster from an archive. The cluster does the work, so ending
//! this command does not end the restore.

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Instant;

use cirrus_client::v1::restore_request::Until;
use cirrus_client::v1::{Origin, RestoreRequest, RestoreResponse, RestoreStatus};
use cirrus_client::{Client, ClientError};
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::{Reason, counted};

use super::status::origin_object;
use super::{LINE_INTERVAL, progress_bar};
use crate::arguments::{Format, Global, RestoreArgs};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, on_one_line, time_with_ms};

/// Runs the command. The exit status is 1 if transactions may have been restored only in part.
pub(crate) async fn run(global: &Global, arguments: RestoreArgs) -> Outcome {
    let until = match arguments.at {
        Some(at_ms) => Some(Until::AtMs(at_ms)),
        None => arguments.before.map(Until::BeforeRequest),
    };
    let request = RestoreRequest {
        url: arguments.url,
        // With 0, the cluster chooses the newest backup that fits.
        backup_number: arguments.backup.unwrap_or(0),
        until,
        pause_timers: arguments.pause_timers,
        key_ring_url: arguments.key_ring_from.unwrap_or_default(),
        without_access_control: arguments.without_access_control,
        ..RestoreRequest::default()
    };

    let client = global.client().await?;
    let origin = wait(global, &client, request).await?;
    let timers = if arguments.pause_timers {
        Timers::Paused
    } else {
        Timers::Running
    };
    let outcome = describe(global, &origin, timers);

    if arguments.at.is_some_and(|at_ms| origin.at_ms < at_ms) {
        output::explain(
            "The restored time is earlier than you requested, because the archive has only part \
             of a later transaction.",
        );
    }
    outcome
}

/// Waits for a restore that has begun already, and describes it as [`run`] does.
pub(crate) async fn follow(global: &Global, client: &Client, job_id: u64) -> Outcome {
    let request = RestoreRequest {
        job_id,
        ..RestoreRequest::default()
    };
    let origin = wait(global, client, request).await?;
    describe(global, &origin, Timers::Unknown)
}

/// What a restore has done with the timers and messages.
#[derive(Clone, Copy)]
enum Timers {
    Paused,
    Running,
    /// Another command has begun the restore.
    Unknown,
}

/// Sends the request, and shows the restore's progress and problems until it has ended.
async fn wait(
    global: &Global,
    client: &Client,
    request: RestoreRequest,
) -> Result<Origin, CommandError> {
    let show_bar = progress_bar();
    let mut shown = RestoreResponse {
        job_id: request.job_id,
        ..RestoreResponse::default()
    };
    let mut printed_at = Instant::now();
    let show = |latest: &RestoreResponse| {
        show_bar(latest.read_bytes, latest.total_bytes);
        if global.output != Format::Table || latest.restored.is_some() || latest.job_id == 0 {
            return;
        }

        explain_news(&shown, latest);
        shown = latest.clone();
        if printed_at.elapsed() >= LINE_INTERVAL && !std::io::stderr().is_terminal() {
            printed_at = Instant::now();
            let name = RestoreStatus::job_name_of(latest.job_id);
            let progress = RestoreStatus::progress_text(latest.read_bytes, latest.total_bytes);
            output::explain(format!("{name}: {progress}"));
        }
    };
    let outcome = client.admin().restore(request, show).await;
    outcome.map_err(restore_error)
}

/// Tells a person at a terminal that the restore has begun, and anybody of a new problem.
fn explain_news(shown: &RestoreResponse, latest: &RestoreResponse) {
    if latest.job_id != shown.job_id && std::io::stderr().is_terminal() {
        let name = RestoreStatus::job_name_of(latest.job_id);
        output::explain(format!(
            "The cluster continues if this command ends: see `cirrus jobs follow {name}`."
        ));
    }
    if latest.problem != shown.problem && !latest.problem.is_empty() {
        let problem = on_one_line(&latest.problem);
        output::explain(format!("The last attempt has failed: {problem}"));
    }
}

/// Prints what was restored. The exit status is 1 if transactions may be torn.
fn describe(global: &Global, origin: &Origin, timers: Timers) -> Outcome {
    let text = origin_text(origin, timers);
    let mut object = origin_object(origin);
    object["torn_users"] = torn_user_names(origin).into();
    object["torn_users_problem"] = origin.torn_users_problem.as_str().into();
    output::text_or_json(global.output, &text, &object)?;

    if origin.torn_transaction_count > 0 {
        explain_torn_transactions(origin);
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Converts a restore's error. Unless the restore has failed or was refused, it may be running.
fn restore_error(error: ClientError) -> CommandError {
    let is_final = error.failure.as_ref().is_some_and(|failure| {
        failure.is_permanent() || failure.reason == Reason::ArchiveUnavailable
    });
    if is_final {
        return error.into();
    }
    CommandError::from(error).map_message(|message| {
        format!(
            "{message}. If the restore has started, it continues in the background; see `cirrus \
             jobs`"
        )
    })
}

fn origin_text(origin: &Origin, timers: Timers) -> String {
    let mut lines = vec![format!(
        "Restored cluster {} as of {}, from backup {} and the log.",
        on_one_line(&origin.cluster_id),
        time_with_ms(origin.at_ms),
        origin.backup_number
    )];

    let count = origin.timer_count;
    if count > 0 {
        let advice = match timers {
            Timers::Paused => ", paused. To run them: `cirrus proc timers retry --state paused`.",
            Timers::Running => ". Those that are due run now: see `cirrus proc timers`.",
            Timers::Unknown => ". See `cirrus proc timers`.",
        };
        lines.push(format!("Timers and messages: {count}{advice}"));
    }

    lines.push("Back this cluster up to a new place: `cirrus backup create URL`.".to_owned());
    lines.join("\n")
}

fn explain_torn_transactions(origin: &Origin) {
    let ids: Vec<String> = origin
        .torn_transaction_ids
        .iter()
        .copied()
        .map(transaction_text)
        .collect();
    output::explain(format!(
        "{} MAY BE RESTORED ONLY IN PART, because a shard's clock was wrong at that time. \
         Restoring to a different time may avoid this. The first ids: {}",
        counted(origin.torn_transaction_count, "transaction"),
        ids.join(" ")
    ));

    output::explain(format!(
        "Keep this list, and check the data of these users: {}",
        torn_user_names(origin).join(", ")
    ));
    if !origin.torn_users_problem.is_empty() {
        let problem = on_one_line(&origin.torn_users_problem);
        output::explain(format!(
            "THERE MAY BE OTHER PARTLY RESTORED TRANSACTIONS: {problem}."
        ));
    }
}

fn torn_user_names(origin: &Origin) -> Vec<String> {
    let users = origin.torn_users.iter();
    users.map(|user| output::shell_cell(user)).collect()
}
