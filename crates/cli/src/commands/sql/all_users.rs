//! `cirrus sql query --all-users`.

use std::process::ExitCode;

use cirrus_client::v1::{ReadConsistency, SqlQueryAllRequest, SqlQueryStreamResponse};
use cirrus_proto::counted;
use futures::TryStreamExt as _;
use indicatif::{ProgressBar, ProgressFinish};

use super::results::Printer;
use super::{parameters, statement};
use crate::arguments::{Global, QueryArguments};
use crate::failure::{CommandError, Outcome};
use crate::output;

/// Queries every user's database. The exit status is 1 if a database was skipped.
pub(super) async fn run(global: &Global, arguments: QueryArguments) -> Outcome {
    let request = request(arguments)?;
    let client = global.patient_client().await?;
    let mut messages = client.admin().query_all(request).await?;

    let progress = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    let mut printer = Printer::new(global.output);
    let mut has_printed = false;
    let mut skipped = 0_u64;
    while let Some(message) = messages.try_next().await? {
        progress.set_message(format!(
            "{} read, {} % of the shards",
            counted(message.databases, "database"),
            message.done_percent
        ));

        for failure in message.failures {
            let note = format!("skipped {}", output::on_one_line(&failure.message));
            progress.suspend(|| output::explain(note));
            skipped += 1;
        }

        if !message.columns.is_empty() || !message.rows.is_empty() {
            let part = SqlQueryStreamResponse {
                columns: message.columns,
                rows: message.rows,
                ..Default::default()
            };
            progress.suspend(|| printer.part(part))?;
            has_printed = true;
        }
    }
    drop(progress);

    // No part was marked as the last one, so an empty one closes the result.
    if has_printed {
        printer.part(SqlQueryStreamResponse {
            last: true,
            ..Default::default()
        })?;
    }
    printer.end()?;

    if skipped > 0 {
        output::explain(format!("the result lacks {}", counted(skipped, "database")));
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Builds the request. The first statement, which the command line requires, runs on each database.
/// A second one sums up their results.
fn request(arguments: QueryArguments) -> Result<SqlQueryAllRequest, CommandError> {
    let mut statements = arguments.statements;
    let summary = match statements.len() {
        0 | 1 => None,
        2 => statements.pop().map(statement),
        count => {
            return Err(CommandError::local(format!(
                "--all-users accepts one statement and an optional summary statement, got {count} \
                 statements"
            )));
        }
    };

    Ok(SqlQueryAllRequest {
        dbname: arguments.name,
        dbfile: arguments.dbfile,
        statement: parameters::bind(statements, arguments.parameters)?.pop(),
        summary,
        consistency: ReadConsistency::from(arguments.consistency).into(),
        skip_failures: arguments.keep_going,
        mixed_versions: arguments.mixed_versions,
    })
}
