//! `cirrus jobs`: lists, follows and cancels the long operations that the cluster runs by itself.

use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{
    Backfill, CreateBackupResponse, Job, JobKind, JobState, ListJobsResponse, PauseMovesRequest,
    RestoreStatus, SqlChangeRolloutRequest, SqlRolloutState, UserRestoreJob,
};
use cirrus_proto::json::array;
use cirrus_proto::json_object;
use serde_json::{Value, json};

use super::backup::{self, create, restore};
use super::history::user_jobs;
use super::procedures::backfill;
use crate::arguments::{Format, Global, JobsArgs, JobsCommand};
use crate::failure::{CommandError, Outcome, success_if};
use crate::output::{self, on_one_line};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(global: &Global, arguments: JobsArgs) -> Outcome {
    let client = global.client().await?;
    match arguments.command {
        None => print_list(global, &client.admin().list_jobs().await?),
        Some(JobsCommand::Follow { job }) => follow(global, &client, &job).await,
        Some(JobsCommand::Cancel { job }) => cancel(global, &client, &job).await,
    }
}

fn object_of(job: &Job) -> Value {
    json_object!(job {
        name,
        state: job.state().name(),
        progress,
        problem
    })
}

/// Prints the jobs. The exit status is 1 if some may be missing.
fn print_list(global: &Global, listing: &ListJobsResponse) -> Outcome {
    let mut table = output::table(["JOB", "STATE", "PROGRESS", "PROBLEM"]);
    for job in &listing.jobs {
        let cells = [&job.name, &job.state().name(), &job.progress, &job.problem];
        table.add_row(cells.map(|cell| on_one_line(cell)));
    }
    let is_complete = listing.failures.is_empty();
    let text = if listing.jobs.is_empty() && is_complete {
        "No job is running.".to_owned()
    } else {
        output::table_text(&table)
    };

    let object = json!({ "jobs": array(&listing.jobs, object_of), "is_complete": is_complete });
    output::text_or_json(global.output, &text, &object)?;
    for failure in &listing.failures {
        output::explain(format!("Some jobs may be missing: {}", failure.message));
    }
    Ok(success_if(is_complete))
}

async fn find(client: &Client, name: &str) -> Result<Job, CommandError> {
    let job = client.admin().find_job(name).await?;
    job.ok_or_else(|| not_running(name))
}

fn not_running(name: &str) -> CommandError {
    let name = on_one_line(name);
    CommandError::local(format!("{name} is not running: see `cirrus jobs`"))
}

/// Waits for a job. The exit status is 0 only if it has done all its work.
async fn follow(global: &Global, client: &Client, name: &str) -> Outcome {
    // The cluster remembers its latest restores and backfills, so these also work after the end.
    if let Some(backfill_id) = Backfill::id_of(name) {
        return backfill::follow(global, client, backfill_id).await;
    }
    if let Some(restore_id) = UserRestoreJob::restore_id_of(name) {
        return user_jobs::follow(global, client, restore_id).await;
    }
    if let Some(job_id) = RestoreStatus::job_id_of(name) {
        return restore::follow(global, client, job_id).await;
    }

    let job = find(client, name).await?;
    if matches!(job.kind(), JobKind::ArchiveBackup | JobKind::SingleBackup) {
        let begun = CreateBackupResponse {
            is_archive: job.kind() == JobKind::ArchiveBackup,
            url: job.subject,
            number: job.number,
            was_running: true,
        };
        return create::wait_and_describe(global, client, &begun).await;
    }

    let mut shown = String::new();
    let mut show = |job: &Job| {
        let line = format!("{}, {}. {}", job.state().name(), job.progress, job.problem);
        if line != shown && global.output == Format::Table {
            output::explain(on_one_line(line.trim_end()));
            shown = line;
        }
    };
    let last = client.admin().follow_job(name, &mut show).await?;
    last.iter().for_each(show);

    let has_ended = last.is_some_and(|job| job.state() == JobState::Done);
    let verdict = if has_ended {
        "has ended"
    } else {
        "has stopped before its end"
    };
    let text = format!("{} {verdict}.", on_one_line(name));
    let object = json!({ "name": name, "has_ended": has_ended });
    output::text_or_json(global.output, &text, &object)?;
    Ok(success_if(has_ended))
}

async fn cancel(global: &Global, client: &Client, name: &str) -> Outcome {
    let admin = client.admin();
    let job = find(client, name).await?;
    let text = match job.kind() {
        // If it has ended, this says how.
        JobKind::UserRestore => user_jobs::cancel(client, job.number).await?,
        _ if job.has_ended() => return Err(not_running(name)),
        JobKind::Restore => {
            cancel_restore(client, job.number).await?;
            "The restore is undone, and the cluster serves again.".to_owned()
        }
        JobKind::ArchiveBackup => {
            return Err(CommandError::local(
                "this backup cannot be cancelled, because the archive needs it. Lower the setting \
                 backup_mib_per_second to slow the backup down, or stop all archiving with \
                 `cirrus backup stop`",
            ));
        }
        JobKind::SingleBackup => {
            admin.stop_backups(job.subject.clone()).await?;
            format!("The cluster no longer backs up to {}.", job.subject)
        }
        JobKind::Backfill => {
            admin.cancel_backfill(job.number).await?;
            "The backfill is cancelled. What it has changed stays so.".to_owned()
        }
        JobKind::Rollout => {
            let request = SqlChangeRolloutRequest {
                dbname: job.subject,
                state: SqlRolloutState::Paused.into(),
                ..SqlChangeRolloutRequest::default()
            };
            client.raw().send(request).await?;
            "The rollout is paused until `cirrus sql schema rollout resume`.".to_owned()
        }
        JobKind::Timers => {
            if !admin.cancel_timer_job(job.subject).await?.is_cancelled {
                return Err(CommandError::local(
                    "the job had finished already, so there is nothing to cancel",
                ));
            }
            "The job is cancelled. What it has changed stays so.".to_owned()
        }
        JobKind::Unspecified => {
            return Err(CommandError::local(
                "this version of `cirrus` cannot cancel such a job; use that of the nodes",
            ));
        }
        JobKind::Moves => {
            admin.pause_moves(PauseMovesRequest::default()).await?;
            "The moves and splits are paused until `cirrus cluster resume`.".to_owned()
        }
    };
    output::text_or_json(global.output, &text, &json!({ "cancelled": name }))?;
    Ok(ExitCode::SUCCESS)
}

/// Cancels a restore, and waits until the cluster has removed its data.
async fn cancel_restore(client: &Client, job_id: u64) -> Result<(), CommandError> {
    client.admin().cancel_restore(job_id).await?;
    let mut shown_problem = String::new();
    loop {
        let restore = backup::current_status(client).await?.restore;
        let Some(restore) = restore.filter(|restore| restore.job_id == job_id) else {
            return Ok(());
        };
        if restore.problem != shown_problem && !restore.problem.is_empty() {
            output::explain(on_one_line(&restore.problem));
            shown_problem = restore.problem;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
