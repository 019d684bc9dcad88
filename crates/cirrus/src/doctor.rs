//! `cirrus doctor`: checks the data directory of a stopped node.

use std::path::Path;

use cirrus_cli::{Format, Outcome, output, success_if};
use cirrus_server::doctor::{Finding, examine};
use serde_json::json;

pub(super) fn run(format: Format, directory: &Path) -> Outcome {
    let mut findings = Vec::new();
    let mut is_sound = true;
    // The callback cannot fail, so the first error in printing waits until the check has ended.
    let mut printed = Ok(());

    let advice = examine(directory, |Finding { part, outcome }| {
        let part_is_sound = outcome.is_ok();
        let (Ok(text) | Err(text)) = &outcome;
        is_sound &= part_is_sound;
        findings.push(json!({ "part": part, "is_sound": part_is_sound, "text": text }));

        // Reading a shard may take minutes, so each line is printed at once.
        if format == Format::Table && printed.is_ok() {
            let verdict = if part_is_sound { "ok" } else { "DAMAGED" };
            let one_line = output::on_one_line(text);
            printed = output::line(format!("{part:<10} {verdict:<8} {one_line}"));
        }
    })?;
    printed?;

    match format {
        Format::Table => output::line(format!("\n{advice}"))?,
        Format::Json => {
            output::json(&json!({ "is_sound": is_sound, "findings": findings, "advice": advice }))?
        }
    }
    Ok(success_if(is_sound))
}
