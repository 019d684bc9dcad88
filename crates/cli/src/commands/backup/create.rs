//! `cirrus backup create`: begins a backup, and waits for it. The cluster does the work, so ending
//! this command does not end the backup.

use std::time::{Duration, Instant};

use cirrus_client::Client;
use cirrus_client::v1::{Backup, CreateBackupRequest, CreateBackupResponse};
use serde_json::json;

use super::{conclude, object, progress_bar};
use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, size, time_with_ms};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After the nodes have reported problems and no progress for this long, the command stops waiting.
const STUCK_MAX: Duration = Duration::from_secs(30);
/// How often to print the progress if standard error is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn run(global: &Global, request: CreateBackupRequest, no_wait: bool) -> Outcome {
    let client = global.client().await?;
    let begun = client.admin().create_backup(request).await?;
    let CreateBackupResponse {
        url,
        number,
        was_running,
        is_archive,
    } = &begun;
    if no_wait {
        let text = format!("Backup {number} to {url} is running: see `cirrus backup status`.");
        return conclude(
            global,
            &text,
            &json!({ "url": url, "number": number, "is_archive": is_archive }),
        );
    }
    if *was_running && global.output == Format::Table {
        output::explain(format!("Backup {number} was running already."));
    }
    let backup = wait(global, &client, &begun).await?;
    let mut text = format!(
        "Backup {} is complete: {}, of which {} are new, as of {}.",
        backup.number,
        size(backup.bytes),
        size(backup.new_bytes),
        time_with_ms(backup.at_ms)
    );
    if *is_archive {
        text.push_str(&format!(
            "\n\
             The cluster keeps writing its changes to {url}, so any later moment can be restored."
        ));
    }
    let mut object = object(&backup);
    object["is_archive"] = (*is_archive).into();
    conclude(global, &text, &object)
}

async fn wait(
    global: &Global,
    client: &Client,
    begun: &CreateBackupResponse,
) -> Result<Backup, CommandError> {
    let unwatched = |message| {
        format!(
            "{message}. The cluster goes on by itself: see `cirrus backup status`, or use `cirrus \
             backup stop {}`",
            begun.url
        )
    };
    let show = progress_bar();
    let mut printed = Instant::now();
    let mut copied_bytes = 0;
    let mut moved = Instant::now();
    loop {
        let status = client
            .admin()
            .backup_status()
            .await
            .map_err(|error| CommandError::from(error).map_message(unwatched))?;
        let target = status
            .targets
            .into_iter()
            .find(|target| target.url == begun.url && target.running != 0);
        // Numbers begin again if a place was emptied, so an old backup may have the same number.
        let is_running = target
            .as_ref()
            .is_some_and(|target| target.running == begun.number);
        let is_complete =
            |backup: &Backup| backup.url == begun.url && backup.number >= begun.number;
        if let Some(backup) = status
            .recent
            .into_iter()
            .rfind(|backup| backup.url == begun.url)
            .filter(is_complete)
            && !is_running
        {
            return Ok(backup);
        }
        let target = target.ok_or_else(|| {
            CommandError::local("the backup was stopped: see `cirrus cluster events`")
        })?;
        show(target.copied_bytes, target.total_bytes);
        if target.problems.is_empty() || target.copied_bytes > copied_bytes {
            copied_bytes = target.copied_bytes;
            moved = Instant::now();
        } else if moved.elapsed() > STUCK_MAX {
            return Err(CommandError::local(unwatched(output::on_one_line(
                &target.problems.join("; "),
            ))));
        }
        if printed.elapsed() >= LINE_INTERVAL && global.output == Format::Table {
            printed = Instant::now();
            target
                .problems
                .iter()
                .for_each(|problem| output::explain(output::on_one_line(problem)));
            if !std::io::IsTerminal::is_terminal(&std::io::stderr()) {
                output::explain(format!(
                    "{} of about {} copied",
                    size(target.copied_bytes),
                    size(target.total_bytes)
                ));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
