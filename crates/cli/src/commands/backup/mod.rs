//! The `cirrus backup` commands, and `cirrus restore`.

mod create;
mod files;
pub(super) mod restore;
mod status;

use std::process::ExitCode;

use cirrus_client::v1::{Backup, BackupSchedule, CreateBackupRequest};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::arguments::{BackupCommand, Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(super) async fn run(global: &Global, command: BackupCommand) -> Outcome {
    match command {
        BackupCommand::Create {
            url,
            full,
            once,
            no_wait,
        } => {
            let url = or_archive(global, url).await?;
            create::run(global, CreateBackupRequest { url, full, once }, no_wait).await
        }
        BackupCommand::Status => status::run(global).await,
        BackupCommand::List { url } => files::list(global, &or_archive(global, url).await?).await,
        BackupCommand::Verify { url } => {
            files::verify(global, &or_archive(global, url).await?).await
        }
        BackupCommand::Prune { url, keep, dry_run } => {
            files::prune(global, &or_archive(global, url).await?, keep, dry_run).await
        }
        BackupCommand::Schedule { every, keep, .. } => {
            let client = global.client().await?;
            let earlier = client
                .admin()
                .backup_status()
                .await?
                .targets
                .into_iter()
                .find_map(|target| target.schedule?.keep);
            let keep = keep
                .or(earlier)
                .filter(|keep| keep.rule.is_some() && every.is_some());
            let schedule = BackupSchedule {
                every_ms: every.unwrap_or(0),
                keep,
            };
            client.admin().schedule_backups(schedule).await?;
            let text = format!("Scheduled backups: {}.", status::schedule_text(&schedule));
            conclude(global, &text, &status::schedule_object(&schedule))
        }
        BackupCommand::Stop { url } => {
            let url = global
                .client()
                .await?
                .admin()
                .stop_backups(url.unwrap_or_default())
                .await?
                .url;
            let text = match url.is_empty() {
                true => "The cluster was not writing there.".to_owned(),
                false => format!("The cluster no longer writes to {url}. The backups there stay."),
            };
            conclude(
                global,
                &text,
                &json!({ "stopped": (!url.is_empty()).then_some(url) }),
            )
        }
    }
}

async fn or_archive(global: &Global, url: Option<String>) -> Result<String, CommandError> {
    if let Some(url) = url {
        return Ok(url);
    }
    let mut targets = global
        .client()
        .await?
        .admin()
        .backup_status()
        .await?
        .targets
        .into_iter();
    let archive = targets.find(|target| target.is_archive);
    archive
        .map(|archive| archive.url)
        .ok_or_else(|| CommandError::local("the cluster has no archive, so name a URL"))
}

fn conclude(global: &Global, text: &str, object: &Value) -> Outcome {
    match global.output {
        Format::Table => output::line(text)?,
        Format::Json => output::json(object)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn object(backup: &Backup) -> Value {
    json!({
        "url": backup.url,
        "number": backup.number,
        "at_ms": backup.at_ms,
        "bytes": backup.bytes,
        "new_bytes": backup.new_bytes,
        "shard_count": backup.shard_count,
        "automatic": backup.automatic,
    })
}

/// Shows how many bytes are done, if standard error is a terminal. Dropping it clears the line.
fn progress_bar() -> impl Fn(u64, u64) {
    let style = ProgressStyle::with_template(
        "{wide_bar} {decimal_bytes} of {decimal_total_bytes}, {eta} left",
    );
    let bar =
        ProgressBar::no_length().with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    move |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    }
}
