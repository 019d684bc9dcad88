//! `cirrus delete` for a prefix or a range.

use std::time::Duration;

use cirrus_client::DeleteRange;
use cirrus_client::v1::{DeleteRangeRequest, ScanRequest};
use cirrus_proto::counted;
use serde_json::json;
use tokio::time::Instant;

use super::scan::scan_request;
use crate::arguments::{DeleteArgs, Format, Global};
use crate::confirmation::confirm;
use crate::failure::{CommandError, Outcome};
use crate::output::{self, shell_cell};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn run(global: &Global, arguments: DeleteArgs) -> Outcome {
    let range = scan_request(arguments.range);
    // The cluster checks this too, but not in a dry run, and only after the confirmation.
    let is_open = range.prefix.is_empty() && (range.start.is_empty() || range.end.is_empty());
    if is_open && !arguments.all {
        return Err(CommandError::local(
            "the prefix or a bound is empty; pass --prefix, or both --start and --end, or allow \
             an unbounded range with --all",
        ));
    }

    if arguments.dry_run {
        return dry_run(global, range).await;
    }
    if !arguments.yes {
        confirm(&format!("deletes {}", describe(&range)))?;
    }

    let request = DeleteRangeRequest {
        start: range.start,
        end: range.end,
        prefix: range.prefix,
        all: arguments.all,
        ..Default::default()
    };
    let deletion = global.client().await?.raw().delete_range(request);
    let deleted = run_steps(deletion, global.output).await?;

    let text = format!("deleted {}", counted(deleted, "key"));
    output::conclude(global.output, &text, &json!({ "deleted": deleted }))
}

async fn dry_run(global: &Global, range: ScanRequest) -> Outcome {
    let count = global.client().await?.raw().count(range).await?;
    let text = format!("would delete {}", counted(count, "key"));
    output::conclude(global.output, &text, &json!({ "would_delete": count }))
}

/// Runs all steps, shows the progress, and returns the number of deleted keys.
async fn run_steps(mut deletion: DeleteRange, format: Format) -> Result<u64, CommandError> {
    let mut deleted = 0;
    let mut reported_at = Instant::now();
    loop {
        match deletion.step().await {
            Ok(Some(total)) => deleted = total,
            Ok(None) => return Ok(deleted),
            Err(error) => {
                return Err(CommandError::from(error).with("deleted", deleted.to_string()));
            }
        }
        if format == Format::Table && reported_at.elapsed() >= PROGRESS_INTERVAL {
            output::explain(format!("deleted {} so far", counted(deleted, "key")));
            reported_at = Instant::now();
        }
    }
}

fn describe(range: &ScanRequest) -> String {
    let mut text = "all keys".to_owned();
    for (relation, bound) in [
        ("with the prefix", &range.prefix),
        ("from", &range.start),
        ("before", &range.end),
    ] {
        if !bound.is_empty() {
            text += &format!(" {relation} {}", shell_cell(bound));
        }
    }
    text
}
