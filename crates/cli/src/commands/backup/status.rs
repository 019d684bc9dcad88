//! `cirrus backup status`: where the cluster writes, and how far it is.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_client::v1::retention::Rule;
use cirrus_client::v1::{BackupSchedule, BackupTargetStatus, GetBackupStatusResponse, Origin};
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::json::{ToJson, array};
use cirrus_proto::{counted, json_object};
use comfy_table::Table;
use humantime::format_duration;
use serde_json::{Value, json};

use crate::arguments::Global;
use crate::failure::Outcome;
use crate::output::{self, OUTDATED, on_one_line, size, time, time_with_ms};

pub(super) async fn run(global: &Global) -> Outcome {
    let status = global.client().await?.admin().backup_status().await?;
    let object = json!({
        "targets": array(&status.targets, target_object),
        "recent": status.recent.to_json(),
        "origin": status.origin.as_ref().map(origin_object),
        "may_be_outdated": status.may_be_outdated,
    });
    output::conclude(global.output, &text(&status), &object)
}

fn text(status: &GetBackupStatusResponse) -> String {
    let mut table = output::table([]);
    if status.may_be_outdated {
        add_row(&mut table, "warning", OUTDATED);
    }
    if !status.targets.iter().any(|target| target.is_archive) {
        let advice = "none: `cirrus backup create URL` begins one";
        add_row(&mut table, "archive", advice);
    }
    for target in &status.targets {
        add_target_rows(&mut table, target);
    }

    // The latest backups come last, so they replace the earlier ones of their URLs.
    let mut latest_by_url = BTreeMap::new();
    for backup in &status.recent {
        latest_by_url.insert(&backup.url, backup);
    }
    for (url, backup) in latest_by_url {
        let text = format!(
            "{} at {url}, {}, as of {}",
            backup.number,
            size(backup.bytes),
            time(backup.at_ms)
        );
        add_row(&mut table, "last backup", &text);
    }

    if let Some(origin) = &status.origin {
        let text = format!(
            "{}, cluster {} as of {}",
            origin.url,
            origin.cluster_id,
            time_with_ms(origin.at_ms)
        );
        add_row(&mut table, "restored from", &text);
    }
    output::table_text(&table)
}

fn add_target_rows(table: &mut Table, target: &BackupTargetStatus) {
    if target.is_archive {
        let archived_until = match target.archived_until_ms {
            0 => "not known".to_owned(),
            until_ms => time_with_ms(until_ms),
        };
        let schedule = schedule_text(&target.schedule.unwrap_or_default());
        add_row(table, "archive", &target.url);
        add_row(table, "  archived until", &archived_until);
        add_row(table, "  schedule", &schedule);
    } else {
        add_row(table, "single backup", &target.url);
    }

    // Backups are numbered from 1, and 0 means that none is running.
    let number = target.running;
    if number != 0 {
        let copied = size(target.copied_bytes);
        let total = size(target.total_bytes);
        let text = format!("backup {number}, {copied} of about {total} copied");
        add_row(table, "  running", &text);
    }

    for problem in &target.problems {
        add_row(table, "  problem", problem);
    }
}

fn add_row(table: &mut Table, name: &str, text: &str) {
    table.add_row([name.to_owned(), on_one_line(text)]);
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
    let torn_ids = origin.torn_transaction_ids.iter().copied();
    json_object!(origin {
        cluster_id,
        url,
        backup_number,
        at_ms,
        timer_count,
        torn_transaction_count,
        torn_transaction_ids: torn_ids.map(transaction_text).collect::<Value>()
    })
}

fn target_object(target: &BackupTargetStatus) -> Value {
    json_object!(target {
        url,
        is_archive,
        running,
        copied_bytes,
        total_bytes,
        archived_until_ms,
        schedule: schedule_object(&target.schedule.unwrap_or_default()),
        problems
    })
}
