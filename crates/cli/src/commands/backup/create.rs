//! `cirrus backup create`: begins a backup, and waits for it. The cluster does the work, so ending
//! this command does not end the backup.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use cirrus_client::Client;
use cirrus_client::v1::{Backup, BackupTargetStatus, CreateBackupRequest, CreateBackupResponse};
use cirrus_proto::json::ToJson;
use cirrus_proto::json_object;

use super::{LINE_INTERVAL, progress_bar};
use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, OUTDATED, size, time_with_ms};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After the nodes have reported problems and no progress for this long, the command stops waiting.
const STUCK_MAX: Duration = Duration::from_secs(30);

/// Begins a backup and, unless `no_wait` is set, describes it when it is complete.
pub(super) async fn run(global: &Global, request: CreateBackupRequest, no_wait: bool) -> Outcome {
    let client = global.client().await?;
    let begun = client.admin().create_backup(request).await?;
    if no_wait {
        return describe_begun(global, &begun);
    }

    if begun.was_running && global.output == Format::Table {
        output::explain(format!("Backup {} was running already.", begun.number));
    }
    wait_and_describe(global, &client, &begun).await
}

/// Describes a backup that the command does not wait for.
fn describe_begun(global: &Global, begun: &CreateBackupResponse) -> Outcome {
    let text = format!(
        "Backup {} to {} is running: see `cirrus backup status`.",
        begun.number, begun.url
    );
    let object = json_object!(begun {
        url,
        number,
        is_archive
    });
    output::conclude(global.output, &text, &object)
}

/// Waits for a running backup, and describes it when it is complete.
pub(crate) async fn wait_and_describe(
    global: &Global,
    client: &Client,
    begun: &CreateBackupResponse,
) -> Outcome {
    let backup = wait(global, client, begun).await?;

    let mut text = format!(
        "Backup {} is complete: {}, of which {} are new, as of {}.",
        backup.number,
        size(backup.bytes),
        size(backup.new_bytes),
        time_with_ms(backup.at_ms)
    );
    if begun.is_archive {
        text.push_str(&format!(
            "\nThe cluster keeps writing its changes to {}, so any later moment can be restored.",
            begun.url
        ));
    }

    let mut object = backup.to_json();
    object["is_archive"] = begun.is_archive.into();
    output::conclude(global.output, &text, &object)
}

/// Shows a backup's progress until it is complete. Fails if it is stopped, or is stuck.
async fn wait(
    global: &Global,
    client: &Client,
    begun: &CreateBackupResponse,
) -> Result<Backup, CommandError> {
    let show_progress = progress_bar();
    let mut printed_at = Instant::now();
    let mut copied_bytes = 0;
    let mut healthy_at = Instant::now();
    loop {
        let status = match client.admin().backup_status().await {
            Ok(status) => status,
            Err(error) => return Err(stopped_waiting(error.into(), &begun.url)),
        };
        if status.may_be_outdated {
            if healthy_at.elapsed() > STUCK_MAX {
                return Err(stopped_waiting(CommandError::local(OUTDATED), &begun.url));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }

        // `running` is the number of the running backup, or 0 if none is running.
        let running_target = status
            .targets
            .into_iter()
            .find(|target| target.url == begun.url && target.running != 0);

        // Backup numbers start over if the files at the URL were deleted, so an old backup may have
        // the same number. Therefore search the recent backups only once this backup has stopped
        // running.
        let running_number = running_target.as_ref().map(|target| target.running);
        if running_number != Some(begun.number)
            && let Some(backup) = find_complete(status.recent, begun)
        {
            return Ok(backup);
        }
        let Some(target) = running_target else {
            return Err(CommandError::local(
                "the backup was stopped before it completed; see `cirrus cluster events`",
            ));
        };
        show_progress(target.copied_bytes, target.total_bytes);

        let is_healthy = target.problems.is_empty() || target.copied_bytes > copied_bytes;
        if is_healthy {
            copied_bytes = target.copied_bytes;
            healthy_at = Instant::now();
        } else if healthy_at.elapsed() > STUCK_MAX {
            let problems = output::on_one_line(&target.problems.join("; "));
            return Err(stopped_waiting(CommandError::local(problems), &begun.url));
        }

        if printed_at.elapsed() >= LINE_INTERVAL && global.output == Format::Table {
            printed_at = Instant::now();
            explain_progress(&target);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the latest complete backup at the URL, unless it is older than the one that was begun.
fn find_complete(recent: Vec<Backup>, begun: &CreateBackupResponse) -> Option<Backup> {
    let latest = recent.into_iter().rfind(|backup| backup.url == begun.url)?;
    (latest.number >= begun.number).then_some(latest)
}

/// Prints the nodes' problems, and also the progress if no bar shows it.
fn explain_progress(target: &BackupTargetStatus) {
    for problem in &target.problems {
        output::explain(output::on_one_line(problem));
    }
    if !std::io::stderr().is_terminal() {
        let copied = size(target.copied_bytes);
        let total = size(target.total_bytes);
        output::explain(format!("{copied} of about {total} copied"));
    }
}

/// Adds a note to an error: the command has stopped waiting, but the backup continues.
fn stopped_waiting(error: CommandError, url: &str) -> CommandError {
    error.map_message(|message| {
        format!(
            "{message}. The backup continues in the background; see `cirrus backup status`, or \
             stop it with `cirrus backup stop {url}`"
        )
    })
}
