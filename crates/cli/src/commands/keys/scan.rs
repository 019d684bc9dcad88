//! `cirrus scan`: prints keys and their values, in key order.

use std::io::{self, Write as _};
use std::process::ExitCode;

use cirrus_client::json::pair_to_json;
use cirrus_client::raw::Pairs;
use cirrus_client::v1::{KeyValuePair, ScanRequest};
use futures::StreamExt as _;

use crate::arguments::{Format, Global, ScanArgs};
use crate::failure::Outcome;
use crate::output::{self, argument_bytes, shell_cell};

/// Maximum number of pairs whose columns are aligned together. The limit keeps long scans from
/// using too much memory.
const TABLE_ROWS: usize = 1000;

pub(crate) async fn run(global: &Global, args: ScanArgs) -> Outcome {
    let bytes =
        |argument: Option<std::ffi::OsString>| argument.map(argument_bytes).unwrap_or_default();
    let request = ScanRequest {
        start: bytes(args.start),
        end: bytes(args.end),
        prefix: bytes(args.prefix),
        limit: args.limit.unwrap_or(0),
        keys_only: args.keys_only,
        ..Default::default()
    };
    let pairs = global.client().await?.raw().scan(request);
    match global.output {
        Format::Table => print_tables(pairs, args.keys_only).await,
        Format::Json => print_array(pairs, args.keys_only).await,
    }
}

async fn print_tables(mut pairs: Pairs, keys_only: bool) -> Outcome {
    let mut rows = Vec::new();
    let mut printed = false;
    loop {
        let next = pairs.next().await.transpose();
        let more = matches!(next, Ok(Some(_)));
        if let Ok(Some(pair)) = &next {
            rows.push(row(pair, keys_only));
        }
        if rows.len() == TABLE_ROWS || (!more && !rows.is_empty()) {
            let header = if keys_only {
                vec!["KEY", "VERSION"]
            } else {
                vec!["KEY", "VERSION", "VALUE"]
            };
            let mut table = output::table(if printed { vec![] } else { header });
            table.add_rows(std::mem::take(&mut rows));
            output::print_table(&table)?;
            printed = true;
        }
        if next?.is_none() {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

fn row(pair: &KeyValuePair, keys_only: bool) -> Vec<String> {
    let mut row = vec![shell_cell(&pair.key), pair.version.to_string()];
    if !keys_only && pair.value_type() != cirrus_client::v1::ValueType::STRING {
        row.push(format!("({})", pair.value_type().name()));
    } else if !keys_only {
        row.push(output::short(shell_cell(&pair.value), pair.value.len()));
    }
    row
}

/// Prints the pairs as one JSON array, one element per line, as they arrive. After an error, the
/// array is incomplete.
async fn print_array(mut pairs: Pairs, keys_only: bool) -> Outcome {
    let mut stdout = io::BufWriter::new(io::stdout());
    let mut separator = "[\n";
    while let Some(pair) = pairs.next().await {
        write!(stdout, "{separator}{}", pair_to_json(&pair?, keys_only))?;
        separator = ",\n";
    }
    let end = if separator == "[\n" { "[]\n" } else { "\n]\n" };
    stdout.write_all(end.as_bytes())?;
    stdout.flush()?;
    Ok(ExitCode::SUCCESS)
}
