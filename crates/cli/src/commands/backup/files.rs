//! `cirrus backup list`, `verify` and `prune`. They work on the files themselves, so they also work
//! when the cluster is gone.

use std::io;
use std::process::ExitCode;

use cirrus_archive::{Archive, Restorable, Span, Verified};
use cirrus_client::v1::{Backup, Retention};
use cirrus_proto::json::{ToJson, array};
use cirrus_proto::{counted, json_object};
use serde_json::{Value, json};

use super::{key_check, progress_bar};
use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, on_one_line, size, time_with_ms};

pub(super) async fn list(global: &Global, url: &str) -> Outcome {
    let archive = Archive::open(url).await?;
    let cluster_id = archive.required_marker().await?.cluster_id;
    let archive = archive.with_retries();
    let (manifests, damaged_numbers) = archive.manifests().await?;
    for number in &damaged_numbers {
        output::explain(format!(
            "Backup {number} is damaged: see `cirrus backup verify`."
        ));
    }
    let backups: Vec<Backup> = manifests
        .iter()
        .map(|manifest| archive.summary(manifest))
        .collect();
    let restorable = archive.restorable(&manifests).await?;

    let mut text = if backups.is_empty() {
        format!("{url} has no complete backup.")
    } else {
        format!(
            "{}\n\nThe history of cluster {} {}.",
            backups_table(&backups),
            on_one_line(&cluster_id),
            reach_text(&restorable.spans)
        )
    };
    if let Some(interruption) = &restorable.interruption {
        let reason = on_one_line(interruption);
        text.push_str(&format!("\nNothing later can be restored: {reason}."));
    }

    let superseded_by = archive.superseded_by().await?;
    if let Some(later_url) = &superseded_by {
        text.push_str(&format!(
            "\nSince a recovery of the cluster, the later backups are at {later_url}."
        ));
    }

    let mut object = list_object(&cluster_id, &backups, &restorable);
    object["superseded_by"] = json!(superseded_by);
    object["damaged_backups"] = json!(damaged_numbers);
    output::conclude(global.output, &text, &object)
}

fn backups_table(backups: &[Backup]) -> String {
    let mut table = output::table(["BACKUP", "AS OF", "SIZE", "NEW", "SHARDS", "MADE"]);
    for backup in backups {
        let made = if backup.automatic {
            "automatically"
        } else {
            "as requested"
        };
        table.add_row([
            backup.number.to_string(),
            time_with_ms(backup.at_ms),
            size(backup.bytes),
            size(backup.new_bytes),
            backup.shard_count.to_string(),
            made.to_owned(),
        ]);
    }
    output::table_text(&table)
}

/// Says which times can be restored, as the end of the sentence "The history of the cluster …".
fn reach_text(spans: &[Span]) -> String {
    if spans.is_empty() {
        return "cannot be restored".to_owned();
    }

    let mut periods = Vec::new();
    for span in spans {
        let from = time_with_ms(span.from_ms);
        let until = time_with_ms(span.until_ms);
        periods.push(format!("from {from} to {until}"));
    }
    format!("reaches {}", periods.join(", and "))
}

fn list_object(cluster_id: &str, backups: &[Backup], restorable: &Restorable) -> Value {
    let span_object = |span: &Span| json_object!(span { from_ms, until_ms });
    let last_span = restorable.spans.last();
    json!({
        "cluster_id": cluster_id,
        "backups": backups.to_json(),
        "spans": array(&restorable.spans, span_object),
        // These name the last span, so that every moment between them can be restored.
        "from_ms": last_span.map(|span| span.from_ms),
        "until_ms": last_span.map(|span| span.until_ms),
        "interruption": restorable.interruption,
    })
}

pub(super) async fn verify(global: &Global, url: &str) -> Outcome {
    let archive = Archive::open(url).await?;
    let verified = archive.verify(progress_bar()).await?;

    let mut problem = worst_problem(url, &verified);
    let is_encrypted = !verified.cluster_key_ids.is_empty();
    if problem.is_none() && is_encrypted {
        problem = key_check::problem(global, &archive).await?;
    }

    match global.output {
        Format::Json => {
            let mut object = verified_object(&verified);
            object["problem"] = json!(problem);
            output::json(&object)?;
        }
        Format::Table => print_findings(&verified)?,
    }
    match problem {
        Some(problem) => Err(CommandError::local(problem).into_answer()),
        None => Ok(ExitCode::SUCCESS),
    }
}

fn verified_object(verified: &Verified) -> Value {
    json_object!(verified {
        backups,
        files,
        bytes,
        damage,
        gaps,
        interruption,
        superseded_by,
        cluster_key_ids
    })
}

fn print_findings(verified: &Verified) -> io::Result<()> {
    for finding in verified.damage.iter().chain(&verified.gaps) {
        output::line(on_one_line(finding))?;
    }

    if !verified.cluster_key_ids.is_empty() {
        output::line(format!(
            "A restore needs one of these cluster keys, or a newer key ring: {}.",
            on_one_line(&verified.cluster_key_ids.join(", "))
        ))?;
    }

    let is_intact = verified.damage.is_empty() && verified.interruption.is_none();
    let verdict = if is_intact { ": no damage" } else { "" };
    output::line(format!(
        "Checked {} and {} with {}{verdict}.",
        counted(verified.backups.len(), "backup"),
        counted(verified.files, "file"),
        size(verified.bytes)
    ))
}

/// Returns why the archive at the URL fails its verification, if it does.
fn worst_problem(url: &str, verified: &Verified) -> Option<String> {
    if !verified.damage.is_empty() {
        return Some(format!(
            "{url} is damaged. If the cluster is still running, make an independent backup with \
             `cirrus backup create --full`, then delete the old files with `cirrus backup prune \
             --keep 1`"
        ));
    }
    if let Some(later_url) = &verified.superseded_by {
        return Some(format!(
            "{url} ends at a recovery of the cluster, and lacks all later changes; verify \
             {later_url} instead"
        ));
    }
    if verified.backups.is_empty() {
        return Some(format!(
            "{url} has no complete backup; check the URL, or make a backup with `cirrus backup \
             create`"
        ));
    }
    if verified.interruption.is_some() {
        return Some(format!(
            "{url} has a gap after its last backup, so only the times that `cirrus backup list` \
             shows can be restored. A running cluster makes a new backup automatically"
        ));
    }
    None
}

pub(super) async fn prune(global: &Global, url: &str, keep: Retention, dry_run: bool) -> Outcome {
    let archive = Archive::open(url).await?;
    let pruned = archive.prune(keep, dry_run).await?;

    let (deleted, reaches) = if dry_run {
        ("This would delete", "would reach")
    } else {
        ("Deleted", "reaches")
    };
    let mut text = format!(
        "{deleted} {} and {} with {}.",
        counted(pruned.backups.len(), "backup"),
        counted(pruned.files, "file"),
        size(pruned.bytes)
    );
    let has_backups = pruned.reaches_back_to_ms != 0;
    if has_backups {
        text.push_str(&format!(
            " The history {reaches} back to {}.",
            time_with_ms(pruned.reaches_back_to_ms)
        ));
    }

    let object = json_object!(pruned {
        backups,
        files,
        bytes,
        from_ms: pruned.reaches_back_to_ms,
        dry_run: dry_run
    });
    output::conclude(global.output, &text, &object)
}
