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

pub(super) async fn run(global: &Global, mut arguments: QueryArguments) -> Outcome {
    let mut summary = arguments.statements.split_off(1);
    if summary.len() > 1 {
        return Err(CommandError::local(format!(
            "--all-users takes a statement and a summary, not {} statements",
            summary.len() + 1
        )));
    }
    let request = SqlQueryAllRequest {
        dbname: arguments.name,
        dbfile: arguments.dbfile,
        statement: parameters::bind(arguments.statements, arguments.parameters)?.pop(),
        summary: summary.pop().map(statement),
        consistency: ReadConsistency::from(arguments.consistency).into(),
        skip_failures: arguments.skip_failures,
    };
    let mut messages = global
        .patient_client()
        .await?
        .admin()
        .query_all(request)
        .await?;
    let progress = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    let mut printer = Printer::new(global.output);
    let mut has_printed = false;
    let mut skipped = 0;
    while let Some(message) = messages.try_next().await? {
        progress.set_message(format!(
            "{} read, {} % of the shards",
            counted(message.databases, "database"),
            message.done_percent
        ));
        for failure in message.failures {
            progress.suspend(|| {
                output::explain(format!("skipped {}", output::on_one_line(&failure.message)))
            });
            skipped += 1_u64;
        }
        if !message.columns.is_empty() || !message.rows.is_empty() {
            progress.suspend(|| {
                printer.part(SqlQueryStreamResponse {
                    columns: message.columns,
                    rows: message.rows,
                    ..Default::default()
                })
            })?;
            has_printed = true;
        }
    }
    drop(progress);
    if has_printed {
        printer.part(SqlQueryStreamResponse {
            last: true,
            ..Default::default()
        })?;
    }
    printer.end()?;
    if skipped > 0 {
        output::explain(format!("the result lacks {}", counted(skipped, "database")));
    }
    Ok(if skipped == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
