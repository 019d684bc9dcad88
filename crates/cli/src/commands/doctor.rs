//! `cirrus doctor`: checks the data directory of a stopped node.

use std::path::Path;
use std::process::ExitCode;

use cirrus_server::doctor::{Finding, examine};
use serde_json::json;

use crate::arguments::Format;
use crate::failure::Outcome;
use crate::output;

pub(super) fn run(format: Format, directory: &Path) -> Outcome {
    let mut findings = Vec::new();
    let mut is_sound = true;
    let mut printed = Ok(());
    let advice = examine(directory, |Finding { part, outcome }| {
        is_sound &= outcome.is_ok();
        let (Ok(text) | Err(text)) = &outcome;
        findings.push(json!({ "part": part, "is_sound": outcome.is_ok(), "text": text }));
        // Reading a shard may take minutes, so each line is printed at once.
        if format == Format::Table && printed.is_ok() {
            let verdict = if outcome.is_ok() { "ok" } else { "DAMAGED" };
            printed = output::line(format!(
                "{part:<10} {verdict:<8} {}",
                output::on_one_line(text)
            ));
        }
    })?;
    printed?;
    match format {
        Format::Table => output::line(format!("\n{advice}"))?,
        Format::Json => {
            output::json(&json!({ "is_sound": is_sound, "findings": findings, "advice": advice }))?
        }
    }
    Ok(if is_sound {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
