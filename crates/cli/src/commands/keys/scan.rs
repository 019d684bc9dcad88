//! `cirrus scan`: prints keys and their values, in key order. `cirrus count` counts them.

use std::io::{self, Write as _};
use std::process::ExitCode;

use cirrus_client::Result;
use cirrus_client::json::{PairJson, object_with_bytes};
use cirrus_client::v1::{KeyValuePair, ScanRequest, ValueType};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use serde_json::json;

use crate::arguments::{Format, Global, RangeArgs, ScanArgs};
use crate::failure::Outcome;
use crate::output::{self, argument_bytes, shell_cell};

/// Maximum number of pairs whose columns are aligned together. The limit keeps long scans from
/// using too much memory.
const TABLE_ROWS: usize = 1000;

pub(crate) async fn run(global: &Global, arguments: ScanArgs) -> Outcome {
    let request = ScanRequest {
        // The key after the limit is the cursor. In a request, 0 means no limit.
        limit: arguments.limit.map_or(0, |limit| limit.saturating_add(1)),
        keys_only: arguments.keys_only,
        reverse: arguments.reverse,
        cursor: arguments.cursor.map(argument_bytes).unwrap_or_default(),
        ..scan_request(arguments.range)
    };
    let mut pairs = global.client().await?.raw().scan(request).fuse();

    let limit = arguments.limit.map_or(usize::MAX, |limit| limit as usize);
    let page = pairs.by_ref().take(limit);
    let exit_code = match global.output {
        Format::Table => print_tables(page, arguments.keys_only).await?,
        Format::Json => {
            let keys_only = arguments.keys_only;
            print_array(page, |out, pair| {
                serde_json::to_writer(out, &PairJson { pair, keys_only })
            })
            .await?
        }
    };

    if let Some(next) = pairs.next().await.transpose()? {
        explain_cursor(&next.key, global.output);
    }
    Ok(exit_code)
}

pub(crate) async fn count(global: &Global, range: RangeArgs) -> Outcome {
    let client = global.client().await?;
    let count = client.raw().count(scan_request(range)).await?;
    output::conclude(
        global.output,
        &count.to_string(),
        &json!({ "count": count }),
    )
}

/// An empty bound or prefix restricts nothing.
pub(super) fn scan_request(range: RangeArgs) -> ScanRequest {
    ScanRequest {
        start: range.start.map(argument_bytes).unwrap_or_default(),
        end: range.end.map(argument_bytes).unwrap_or_default(),
        prefix: range.prefix.map(argument_bytes).unwrap_or_default(),
        ..Default::default()
    }
}

fn explain_cursor(cursor: &[u8], format: Format) {
    match format {
        Format::Table => output::explain(format!(
            "More keys follow. Next cursor: {}",
            shell_cell(cursor)
        )),
        Format::Json => {
            let object = object_with_bytes("cursor", cursor);
            output::explain(json!(object).to_string());
        }
    }
}

/// Prints the pairs in tables of up to [`TABLE_ROWS`] rows. Only the first table has a header.
async fn print_tables(
    mut pairs: impl Stream<Item = Result<KeyValuePair>> + Unpin,
    keys_only: bool,
) -> Outcome {
    let mut header = vec!["KEY", "VERSION"];
    if !keys_only {
        header.push("VALUE");
    }

    let mut rows = Vec::new();
    let outcome: Outcome = loop {
        match pairs.next().await {
            Some(Ok(pair)) => rows.push(row(&pair, keys_only)),
            Some(Err(error)) => break Err(error.into()),
            None => break Ok(ExitCode::SUCCESS),
        }
        if rows.len() == TABLE_ROWS {
            // Only the first table has the header.
            output::line(output::rows_text(header.drain(..), rows.drain(..)))?;
        }
    };

    // The pairs that have arrived are printed even if the scan has failed.
    if !rows.is_empty() {
        output::line(output::rows_text(header, rows))?;
    }
    outcome
}

/// Returns the cells for a pair. For a collection, the type takes the place of the value.
fn row(pair: &KeyValuePair, keys_only: bool) -> Vec<String> {
    let mut cells = vec![shell_cell(&pair.key), pair.version.to_string()];
    if keys_only {
        return cells;
    }

    if pair.value_type() == ValueType::STRING {
        cells.push(output::short(shell_cell(&pair.value), pair.value.len()));
    } else {
        cells.push(format!("({})", pair.value_type().name()));
    }
    cells
}

/// Prints one JSON array, one element per line, as they arrive. After an error, the array is
/// incomplete.
pub(super) async fn print_array<T>(
    mut elements: impl Stream<Item = Result<T>> + Unpin,
    write_json: impl Fn(&mut io::BufWriter<io::Stdout>, &T) -> serde_json::Result<()>,
) -> Outcome {
    let mut stdout = io::BufWriter::new(io::stdout());
    let mut is_empty = true;
    while let Some(element) = elements.try_next().await? {
        let separator = if is_empty { "[\n" } else { ",\n" };
        stdout.write_all(separator.as_bytes())?;
        write_json(&mut stdout, &element).map_err(io::Error::from)?;
        is_empty = false;
    }

    let end = if is_empty { "[]\n" } else { "\n]\n" };
    stdout.write_all(end.as_bytes())?;
    stdout.flush()?;
    Ok(ExitCode::SUCCESS)
}
