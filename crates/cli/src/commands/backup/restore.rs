//! `cirrus restore`: fills an empty cluster from an archive.

use std::process::ExitCode;

use cirrus_client::ClientError;
use cirrus_client::v1::restore_request::Until;
use cirrus_client::v1::{Origin, RestoreRequest};
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::counted;

use super::progress_bar;
use super::status::origin_object;
use crate::arguments::{Global, RestoreArgs};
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
    };

    let client = global.client().await?;
    let show_progress = progress_bar();
    let outcome = client
        .admin()
        .restore(request, move |progress| {
            show_progress(progress.read_bytes, progress.total_bytes)
        })
        .await;
    let origin = outcome.map_err(restore_error)?;

    let text = origin_text(&origin, arguments.pause_timers);
    let mut object = origin_object(&origin);
    object["torn_users"] = torn_user_names(&origin).into();
    object["torn_users_problem"] = origin.torn_users_problem.as_str().into();
    output::conclude(global.output, &text, &object)?;

    if arguments.at.is_some_and(|at_ms| origin.at_ms < at_ms) {
        output::explain(
            "This is earlier than you asked for, since the archive has only a part of a later \
             transaction.",
        );
    }
    if origin.torn_transaction_count > 0 {
        explain_torn_transactions(&origin);
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Converts a restore's error. Unless a node has reported a failure, adds the advice to try again.
fn restore_error(error: ClientError) -> CommandError {
    if error.failure.is_some() {
        return error.into();
    }
    CommandError::from(error)
        .map_message(|message| format!("{message}. Repeat the command to begin again"))
}

fn origin_text(origin: &Origin, timers_are_paused: bool) -> String {
    let mut lines = vec![format!(
        "Restored cluster {} as of {}, from backup {} and the log.",
        on_one_line(&origin.cluster_id),
        time_with_ms(origin.at_ms),
        origin.backup_number
    )];

    let count = origin.timer_count;
    if count > 0 && timers_are_paused {
        lines.push(format!(
            "Timers and messages: {count}, paused. To run them: `cirrus proc timers retry --state \
             paused`."
        ));
    } else if count > 0 {
        lines.push(format!(
            "Timers and messages: {count}. Those that are due run now: see `cirrus proc timers`."
        ));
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
        "{} MAY BE RESTORED ONLY IN PART, since a shard's clock was wrong then. Another moment \
         may avoid that. The first ids: {}",
        counted(origin.torn_transaction_count, "transaction"),
        ids.join(" ")
    ));

    output::explain(format!(
        "Keep this list, and check the data of these users: {}",
        torn_user_names(origin).join(", ")
    ));
    if !origin.torn_users_problem.is_empty() {
        let problem = on_one_line(&origin.torn_users_problem);
        output::explain(format!("THERE MAY BE OTHERS: {problem}."));
    }
}

fn torn_user_names(origin: &Origin) -> Vec<String> {
    let users = origin.torn_users.iter();
    users.map(|user| output::shell_cell(user)).collect()
}
