//! `cirrus backup list`, `verify` and `prune`. They work on the files themselves, so they also work
//! when the cluster is gone.

use cirrus_archive::{Archive, Pruned, Restorable, Span, Verified};
use cirrus_client::v1::Retention;
use cirrus_proto::counted;
use serde_json::{Value, json};

use super::{conclude, object, progress_bar};
use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, on_one_line, size, time_with_ms};

pub(super) async fn list(global: &Global, url: &str) -> Outcome {
    let archive = Archive::open(url).await?;
    let cluster_id = archive.required_marker().await?.cluster_id;
    let (manifests, damaged) = archive.manifests().await?;
    damaged.iter().for_each(|number| {
        output::explain(format!(
            "Backup {number} is damaged: see `cirrus backup verify`."
        ))
    });
    let backups: Vec<_> = manifests
        .iter()
        .map(|manifest| archive.summary(manifest))
        .collect();
    let Restorable {
        spans,
        interruption,
        ..
    } = archive.restorable(&manifests).await?;
    let mut table = output::table(["BACKUP", "AS OF", "SIZE", "NEW", "SHARDS", "MADE"]);
    for backup in &backups {
        let made = if backup.automatic {
            "after a split or gap"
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
    let span_text = |span: &Span| {
        format!(
            "from {} to {}",
            time_with_ms(span.from_ms),
            time_with_ms(span.until_ms)
        )
    };
    let reach = match spans
        .iter()
        .map(span_text)
        .collect::<Vec<_>>()
        .join(", and ")
    {
        none if none.is_empty() => "cannot be restored".to_owned(),
        some => format!("reaches {some}"),
    };
    let mut text = match backups.is_empty() {
        true => format!("{url} has no complete backup."),
        false => {
            format!(
                "{}\n\nThe history of cluster {} {reach}.",
                output::table_text(&table),
                on_one_line(&cluster_id)
            )
        }
    };
    text.extend(
        interruption
            .iter()
            .map(|why| format!("\nNothing later can be restored: {}.", on_one_line(why))),
    );
    let object = json!({
        "cluster_id": cluster_id,
        "backups": backups.iter().map(object).collect::<Value>(),
        "spans": spans.iter().map(|span| json!({ "from_ms": span.from_ms, "until_ms": span.until_ms })).collect::<Value>(),
        // These name the last span, so that every moment between them can be restored.
        "from_ms": spans.last().map(|span| span.from_ms),
        "until_ms": spans.last().map(|span| span.until_ms),
        "interruption": interruption,
    });
    conclude(global, &text, &object)
}

pub(super) async fn verify(global: &Global, url: &str) -> Outcome {
    let Verified {
        backups,
        files,
        bytes,
        damage,
        gaps,
        interruption,
    } = Archive::open(url).await?.verify(progress_bar()).await?;
    if global.output == Format::Json {
        output::json(
            &json!({ "backups": backups, "files": files, "bytes": bytes, "damage": damage, "gaps": gaps, "interruption": interruption }),
        )?;
    } else {
        damage
            .iter()
            .chain(&gaps)
            .try_for_each(|finding| output::line(on_one_line(finding)))?;
        let verdict = if damage.is_empty() && interruption.is_none() {
            ": no damage"
        } else {
            ""
        };
        output::line(format!(
            "Checked {} and {} with {}{verdict}.",
            counted(backups.len(), "backup"),
            counted(files, "file"),
            size(bytes)
        ))?;
    }
    match (damage.is_empty(), backups.is_empty()) {
        (false, _) => {
            let remedy = "If the cluster still runs, `cirrus backup create --full` makes a backup \
                          that needs none of the old files, and `cirrus backup prune --keep 1` \
                          deletes these";
            Err(CommandError::local(format!("{url} is damaged. {remedy}")).into_answer())
        }
        (true, true) => {
            Err(CommandError::local(format!("{url} has no complete backup")).into_answer())
        }
        (true, false) if interruption.is_some() => {
            let text = format!(
                "{url} has a gap after its last backup, so only the moments that `cirrus backup \
                 list` names can be restored. If the cluster still runs, it makes a new backup"
            );
            Err(CommandError::local(text).into_answer())
        }
        (true, false) => Ok(std::process::ExitCode::SUCCESS),
    }
}

pub(super) async fn prune(global: &Global, url: &str, keep: Retention, dry_run: bool) -> Outcome {
    let Pruned {
        backups,
        files,
        bytes,
        reaches_back_to_ms,
    } = Archive::open(url).await?.prune(keep, dry_run).await?;
    let (deleted, reaches) = if dry_run {
        ("This would delete", "would reach")
    } else {
        ("Deleted", "reaches")
    };
    let mut text = format!(
        "{deleted} {} and {} with {}.",
        counted(backups.len(), "backup"),
        counted(files, "file"),
        size(bytes)
    );
    if reaches_back_to_ms != 0 {
        text.push_str(&format!(
            " The history {reaches} back to {}.",
            time_with_ms(reaches_back_to_ms)
        ));
    }
    let object = json!({ "backups": backups, "files": files, "bytes": bytes, "from_ms": reaches_back_to_ms, "dry_run": dry_run });
    conclude(global, &text, &object)
}
