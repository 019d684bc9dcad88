//! `cirrus backup status`: where the cluster writes, and how far it is.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_client::v1::retention::Rule;
use cirrus_client::v1::{BackupSchedule, BackupTargetStatus, GetBackupStatusResponse, Origin};
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::counted;
use humantime::format_duration;
use serde_json::{Value, json};

use super::{conclude, object};
use crate::arguments::Global;
use crate::failure::Outcome;
use crate::output::{self, on_one_line, size, time, time_with_ms};

pub(super) async fn run(global: &Global) -> Outcome {
    let status = global.client().await?.admin().backup_status().await?;
    let object = json!({
        "targets": status.targets.iter().map(target_object).collect::<Value>(),
        "recent": status.recent.iter().map(object).collect::<Value>(),
        "origin": status.origin.as_ref().map(origin_object),
    });
    conclude(global, &text(&status), &object)
}

fn text(status: &GetBackupStatusResponse) -> String {
    let mut table = output::table([]);
    let mut row =
        |name: &str, text: String| _ = table.add_row([name.to_owned(), on_one_line(&text)]);
    if !status.targets.iter().any(|target| target.is_archive) {
        row(
            "archive",
            "none: `cirrus backup create URL` begins one".to_owned(),
        );
    }
    for target in &status.targets {
        row(
            if target.is_archive {
                "archive"
            } else {
                "single backup"
            },
            target.url.clone(),
        );
        if target.is_archive {
            let until_ms = target.archived_until_ms;
            row(
                "  archived until",
                if until_ms == 0 {
                    "not known".to_owned()
                } else {
                    time_with_ms(until_ms)
                },
            );
            row(
                "  schedule",
                schedule_text(&target.schedule.unwrap_or_default()),
            );
        }
        if target.running != 0 {
            let copied = size(target.copied_bytes);
            let total = size(target.total_bytes);
            row(
                "  running",
                format!(
                    "backup {}, {copied} of about {total} copied",
                    target.running
                ),
            );
        }
        target
            .problems
            .iter()
            .for_each(|problem| row("  problem", problem.clone()));
    }
    let lasts: BTreeMap<_, _> = status
        .recent
        .iter()
        .map(|backup| (&backup.url, backup))
        .collect();
    for last in lasts.values() {
        row(
            "last backup",
            format!(
                "{} at {}, {}, as of {}",
                last.number,
                last.url,
                size(last.bytes),
                time(last.at_ms)
            ),
        );
    }
    if let Some(Origin {
        cluster_id,
        url,
        at_ms,
        ..
    }) = &status.origin
    {
        row(
            "restored from",
            format!("{url}, cluster {cluster_id} as of {}", time_with_ms(*at_ms)),
        );
    }
    output::table_text(&table)
}

pub(super) fn schedule_text(schedule: &BackupSchedule) -> String {
    let duration = |ms| format_duration(Duration::from_millis(ms));
    let keep = match schedule.keep.and_then(|keep| keep.rule) {
        None => "everything".to_owned(),
        Some(Rule::Backups(backups)) => counted(backups, "backup"),
        Some(Rule::DurationMs(ms)) => duration(ms).to_string(),
    };
    if schedule.every_ms == 0 {
        "none".to_owned()
    } else {
        format!("every {}, keeping {keep}", duration(schedule.every_ms))
    }
}

pub(super) fn schedule_object(schedule: &BackupSchedule) -> Value {
    let mut object =
        json!({ "every_ms": schedule.every_ms, "keep_backups": null, "keep_ms": null });
    match schedule.keep.and_then(|keep| keep.rule) {
        Some(Rule::Backups(backups)) => object["keep_backups"] = backups.into(),
        Some(Rule::DurationMs(ms)) => object["keep_ms"] = ms.into(),
        None => {}
    }
    object
}

pub(super) fn origin_object(origin: &Origin) -> Value {
    json!({
        "cluster_id": origin.cluster_id,
        "url": origin.url,
        "backup_number": origin.backup_number,
        "at_ms": origin.at_ms,
        "timer_count": origin.timer_count,
        "torn_transaction_count": origin.torn_transaction_count,
        "torn_transaction_ids": origin.torn_transaction_ids.iter().copied().map(transaction_text).collect::<Value>(),
    })
}

fn target_object(target: &BackupTargetStatus) -> Value {
    json!({
        "url": target.url,
        "is_archive": target.is_archive,
        "running": target.running,
        "copied_bytes": target.copied_bytes,
        "total_bytes": target.total_bytes,
        "archived_until_ms": target.archived_until_ms,
        "schedule": schedule_object(&target.schedule.unwrap_or_default()),
        "problems": target.problems,
    })
}
