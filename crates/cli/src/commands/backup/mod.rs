//! The `cirrus backup` commands, and `cirrus restore`.

pub(super) mod create;
mod files;
mod key_check;
pub(super) mod restore;
mod status;

use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{BackupSchedule, CreateBackupRequest, GetBackupStatusResponse, Retention};
use cirrus_proto::{Failure, Reason};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use crate::arguments::{BackupCommand, Global};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, OUTDATED};

/// How often to print the progress if standard error is no terminal.
pub(super) const LINE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn run(global: &Global, command: BackupCommand) -> Outcome {
    match command {
        BackupCommand::Create {
            url,
            full,
            once,
            no_wait,
        } => {
            let url = url_or_archive(global, url).await?;
            let request = CreateBackupRequest { url, full, once };
            create::run(global, request, no_wait).await
        }
        BackupCommand::Status => status::run(global).await,
        BackupCommand::List { url } => {
            let url = url_or_archive(global, url).await?;
            files::list(global, &url).await
        }
        BackupCommand::Verify { url } => {
            let url = url_or_archive(global, url).await?;
            files::verify(global, &url).await
        }
        BackupCommand::Prune { url, keep, dry_run } => {
            let url = url_or_archive(global, url).await?;
            files::prune(global, &url, keep, dry_run).await
        }
        BackupCommand::Schedule { every, keep, .. } => set_schedule(global, every, keep).await,
        BackupCommand::Stop { url } => stop(global, url).await,
    }
}

/// Returns the status of backups. Fails if it may lack acknowledged changes.
pub(super) async fn current_status(
    client: &Client,
) -> Result<GetBackupStatusResponse, CommandError> {
    let status = client.admin().backup_status().await?;
    if status.may_be_outdated {
        return Err(Failure::new(Reason::NoLeader, OUTDATED).into());
    }
    Ok(status)
}

/// Sets the schedule, or ends it if there is no `every_ms`. Without `keep`, the cluster keeps as
/// many backups as before.
async fn set_schedule(global: &Global, every_ms: Option<u64>, keep: Option<Retention>) -> Outcome {
    let client = global.client().await?;
    let targets = current_status(&client).await?.targets;
    let earlier_keep = targets.iter().find_map(|target| target.schedule?.keep);

    let schedule = match every_ms {
        Some(every_ms) => BackupSchedule {
            every_ms,
            // `--keep all` is parsed as a retention without a rule. A schedule expresses the same
            // with `None`.
            keep: keep.or(earlier_keep).filter(|keep| keep.rule.is_some()),
        },
        None => BackupSchedule::default(),
    };
    client.admin().schedule_backups(schedule).await?;

    let text = format!("Scheduled backups: {}.", status::schedule_text(&schedule));
    output::conclude(global.output, &text, &status::schedule_object(&schedule))
}

/// Makes the cluster stop writing to a URL or, without one, to its archive.
async fn stop(global: &Global, url: Option<String>) -> Outcome {
    let client = global.client().await?;
    let targets = current_status(&client).await?.targets;
    let answer = client.admin().stop_backups(url.unwrap_or_default()).await?;

    let stopped_url = answer.url;
    if stopped_url.is_empty() {
        let text = "The cluster was not backing up there.";
        return output::conclude(global.output, text, &json!({ "stopped": null }));
    }
    let text = if targets.iter().any(|target| target.url == stopped_url) {
        format!("The cluster no longer backs up to {stopped_url}. The backups there stay.")
    } else {
        format!(
            "The cluster no longer renews the key ring at {stopped_url}. AFTER THE NEXT ERASURE OR \
             ROTATION, THE BACKUPS THERE CANNOT BE READ without newer ones: see `cirrus restore \
             --key-ring-from`."
        )
    };
    output::conclude(global.output, &text, &json!({ "stopped": stopped_url }))
}

/// Returns the URL that the user has named, or else asks the cluster for that of its archive.
async fn url_or_archive(global: &Global, url: Option<String>) -> Result<String, CommandError> {
    if let Some(url) = url {
        return Ok(url);
    }

    let client = global.client().await?;
    let status = client.admin().backup_status().await?;
    match status.targets.into_iter().find(|target| target.is_archive) {
        Some(archive) => Ok(archive.url),
        None if status.may_be_outdated => Err(CommandError::local(format!(
            "{OUTDATED}; pass the URL of a backup location"
        ))),
        None => Err(CommandError::local(
            "the cluster has no backup archive; pass the URL of a backup location",
        )),
    }
}

/// Returns a function that shows how many bytes are done of how many, if standard error is a
/// terminal. Dropping the function clears the line.
fn progress_bar() -> impl Fn(u64, u64) {
    let template = "{wide_bar} {decimal_bytes} of {decimal_total_bytes}, {eta} left";
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::no_length().with_style(style);
    move |done_bytes, total_bytes| {
        bar.set_length(total_bytes);
        bar.set_position(done_bytes);
    }
}
