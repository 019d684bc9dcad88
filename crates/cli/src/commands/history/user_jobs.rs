//! Follows a restore of users that the cluster runs by itself.

use std::time::Instant;

use cirrus_client::Client;
use cirrus_client::v1::UserRestoreJob;
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::{counted, json_object};

use super::aftermath::{Aftermath, Ending};
use crate::arguments::{Format, Global};
use crate::commands::backup::LINE_INTERVAL;
use crate::failure::{CommandError, Outcome};
use crate::output::{self, on_one_line};

/// Returns a job that is running, or is among the latest that have ended.
pub(super) async fn find(client: &Client, restore_id: u64) -> Result<UserRestoreJob, CommandError> {
    let jobs = client.admin().list_user_restores().await?;
    let job = jobs.into_iter().find(|job| job.restore_id == restore_id);
    job.ok_or_else(|| UserRestoreJob::unknown(restore_id).into())
}

/// Adds to the error of a job that has ended early how far the job has come, and what to do.
pub(super) fn explain_failure(job: &UserRestoreJob, error: CommandError) -> CommandError {
    let error = error.with("restore_id", transaction_text(job.restore_id));
    if job.is_copy {
        return error;
    }
    let progress = job.progress_text();
    let advice = Aftermath::of_job(job).describe(Ending::Unfinished);
    error.map_message(|message| format!("{message}, with at least {progress}. {advice}"))
}

/// Cancels a job, and returns what to tell the operator. This also works for a job that is
/// cancelled already, whose shards may not all have confirmed that.
pub(crate) async fn cancel(client: &Client, restore_id: u64) -> Result<String, CommandError> {
    client.admin().cancel_user_restore(restore_id).await?;
    // Until now, the job could have changed a user who is too large for an undo.
    let job = find(client, restore_id).await?;
    Ok(Aftermath::of_job(&job).describe(Ending::Cancelled))
}

/// Waits for a job, and prints its outcome.
pub(crate) async fn follow(global: &Global, client: &Client, restore_id: u64) -> Outcome {
    let job = wait(global, client, restore_id).await?;
    if let Some(failure) = job.failure() {
        return Err(explain_failure(&job, failure.into()));
    }

    let mut users = counted(job.user_count, "user");
    if job.late_partner_count > 0 {
        let late = counted(job.late_partner_count, "partner");
        users += &format!(", including {late} from transactions during the restore");
    }
    let text = Aftermath::of_job(&job).describe(Ending::Complete { users });
    let object = json_object!(job {
        name: job.name(),
        restore_id: transaction_text(restore_id),
        user_count,
        late_partner_count,
        is_too_large_to_undo,
        has_incomplete_history
    });
    output::conclude(global.output, &text, &object)
}

/// Shows a job's progress, and returns the job once it has ended.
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
            output::explain(format!("{}: {}", job.name(), job.progress_text()));
        }
    };

    let following = client.admin().follow_user_restore(restore_id, show);
    following.await.map_err(|error| {
        let name = UserRestoreJob::name_of(restore_id);
        CommandError::from(error)
            .map_message(|message| {
                format!(
                    "the outcome of {name} is not known: {message}; check with `cirrus jobs \
                     follow {name}`"
                )
            })
            .with("restore_id", transaction_text(restore_id))
    })
}
