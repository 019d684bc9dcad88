//! Follows a restore of users that the cluster runs by itself.

use std::process::ExitCode;
use std::time::Instant;

use cirrus_client::Client;
use cirrus_client::v1::UserRestoreJob;
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::{Reason, counted, json_object};

use crate::arguments::{Format, Global};
use crate::commands::backup::LINE_INTERVAL;
use crate::failure::{CommandError, Outcome};
use crate::output::{self, on_one_line};

/// Says how far a job is.
pub(crate) fn progress_text(job: &UserRestoreJob) -> String {
    let users = counted(job.user_count, "user");
    format!("{} of {users} restored", job.finished_count)
}

/// Returns the command that takes a restore back, as far as it has come.
pub(crate) fn undo_command(restore_id: u64, with_partners: bool) -> String {
    let id = transaction_text(restore_id);
    let mut command = format!("cirrus restore-user --undo {id}");
    if with_partners {
        command.push_str(" --with-partners");
    }
    command
}

/// Cancels a job, and returns what to tell the operator. This also works for a job that is
/// cancelled already, whose shards may not all have confirmed that.
pub(crate) async fn cancel(client: &Client, restore_id: u64) -> Result<String, CommandError> {
    let jobs = client.admin().list_user_restores().await?;
    let job = jobs.iter().find(|job| job.restore_id == restore_id);
    let job = job.ok_or_else(|| UserRestoreJob::unknown(restore_id))?;

    client.admin().cancel_user_restore(restore_id).await?;
    let undo = undo_command(restore_id, job.with_partners);
    Ok(format!(
        "The restore has ended. To undo what it has changed: {undo}"
    ))
}

/// Waits for a job, and prints its outcome.
pub(crate) async fn follow(global: &Global, client: &Client, restore_id: u64) -> Outcome {
    let job = wait(global, client, restore_id).await.map_err(|error| {
        let id = transaction_text(restore_id);
        error.with("restore_id", id)
    })?;

    let mut users = counted(job.user_count, "user");
    if job.late_partner_count > 0 {
        let late = counted(job.late_partner_count, "partner");
        users += &format!(", including {late} from transactions during the restore");
    }
    let undo = undo_command(restore_id, job.with_partners);
    let text = if job.is_copy {
        "The copy is complete.".to_owned()
    } else if job.is_too_large_to_undo {
        format!("Restored {users}. What this has replaced is too large for an undo.")
    } else {
        format!("Restored {users}. To undo this: {undo}")
    };
    let object = json_object!(job {
        name: job.name(),
        restore_id: transaction_text(restore_id),
        user_count,
        late_partner_count,
        is_too_large_to_undo
    });
    output::conclude(global.output, &text, &object)?;
    Ok(ExitCode::SUCCESS)
}

/// Shows a job's progress, and returns the job once it is complete.
async fn wait(
    global: &Global,
    client: &Client,
    restore_id: u64,
) -> Result<UserRestoreJob, CommandError> {
    let mut shown_problem = String::new();
    let mut shown_at = Instant::now();
    let show = |job: &UserRestoreJob| {
        if global.output != Format::Table {
            return;
        }
        if job.problem != shown_problem && !job.problem.is_empty() {
            shown_problem.clone_from(&job.problem);
            let problem = on_one_line(&job.problem);
            output::explain(format!("The last attempt has failed: {problem}"));
        }
        if shown_at.elapsed() >= LINE_INTERVAL {
            shown_at = Instant::now();
            output::explain(format!("{}: {}", job.name(), progress_text(job)));
        }
    };

    let following = client.admin().follow_user_restore(restore_id, show);
    let job = following.await.map_err(|error| {
        let name = UserRestoreJob::name_of(restore_id);
        CommandError::from(error)
            .map_message(|message| format!("the outcome of {name} is not known: {message}"))
    })?;

    let Some(failure) = job.failure() else {
        return Ok(job);
    };
    let progress = progress_text(&job);
    let mut ways_on = "repeat the restore with the same moment to finish it".to_owned();
    // An undo reads the same logs.
    if failure.reason != Reason::HistoryPurged {
        let undo = undo_command(restore_id, job.with_partners);
        ways_on += &format!(", or take it back with `{undo}`");
    }
    Err(CommandError::from(failure)
        .map_message(|message| format!("{message}, with at least {progress}. To go on: {ways_on}")))
}
