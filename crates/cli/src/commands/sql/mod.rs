//! The `cirrus sql` commands.

mod databases;
mod dump;
mod effect;
mod input;
mod literals;
mod live;
mod load;
mod parameters;
mod results;
mod schemas;
mod shell;
mod tokens;
mod transactions;

use std::process::ExitCode;

use cirrus_client::v1::{
    HistoryQueryRequest, Moment, SqlDatabase, SqlExecuteRequest, SqlQueryRequest, SqlQueryStreamRequest, SqlStatement,
};

use crate::arguments::{Global, SqlCommand};
use crate::failure::Outcome;

pub(super) async fn run(global: &Global, command: SqlCommand) -> Outcome {
    match command {
        SqlCommand::Exec { database, statements, parameters } => {
            let statements = parameters::bind(statements, parameters)?;
            let answer = global
                .client()
                .await?
                .raw()
                .send(SqlExecuteRequest { database: Some(database.into()), statements, request_id: None })
                .await?;
            results::print(global.output, &answer.results)?;
            Ok(ExitCode::SUCCESS)
        }
        SqlCommand::Query { database, statements, parameters, live: true, .. } => {
            let (database, statements) = (Some(database.into()), parameters::bind(statements, parameters)?);
            live::run(global, SqlQueryRequest { database, statements, consistency: 0 }).await
        }
        SqlCommand::Query { database, statements, parameters, at: Some(at_ms), .. } => {
            let (database, statements) = (Some(database.into()), parameters::bind(statements, parameters)?);
            let request = HistoryQueryRequest { database, statements, moment: Some(Moment::at(at_ms)) };
            results::print(global.output, &global.client_for_the_past().await?.raw().send(request).await?.results)?;
            Ok(ExitCode::SUCCESS)
        }
        SqlCommand::Query { database, statements, parameters, consistency, at: None, live: false } => {
            let request = SqlQueryStreamRequest {
                database: Some(SqlDatabase::from(database)),
                statements: parameters::bind(statements, parameters)?,
                consistency: cirrus_client::v1::ReadConsistency::from(consistency).into(),
            };
            let parts = global.client().await?.raw().stream_sql(request);
            results::print_parts(global.output, parts).await??;
            Ok(ExitCode::SUCCESS)
        }
        SqlCommand::List { dbfile, user_prefix, dbname, limit } => {
            databases::list(global, dbfile, user_prefix, dbname, limit).await
        }
        SqlCommand::Describe { database } => databases::describe(global, database.into()).await,
        SqlCommand::Remove { database } => databases::remove(global, database.into()).await,
        SqlCommand::Export { database, file, consistency } => {
            databases::export(global, database.into(), &file, consistency).await
        }
        SqlCommand::Import { database, file, last_migration } => {
            databases::import(global, database.into(), &file, last_migration).await
        }
        SqlCommand::Shell { database } => shell::run(global, database.into()).await,
        SqlCommand::Schema(command) => schemas::run(global, command).await,
    }
}

fn statement(sql: String) -> SqlStatement {
    SqlStatement { sql, ..Default::default() }
}
