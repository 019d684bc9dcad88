//! The `cirrus sql` commands.

mod all_users;
mod databases;
mod dump;
mod input;
mod literals;
mod live;
mod load;
mod parameters;
mod results;
mod rollouts;
mod schemas;
mod shell;
mod withdrawals;

use std::process::ExitCode;

use cirrus_client::v1::{
    HistoryQueryRequest, Moment, ReadConsistency, SqlDatabase, SqlExecuteRequest, SqlQueryRequest,
    SqlQueryStreamRequest, SqlStatement,
};

use crate::arguments::{Global, QueryArguments, SqlCommand};
use crate::failure::Outcome;

pub(super) async fn run(global: &Global, command: SqlCommand) -> Outcome {
    match command {
        SqlCommand::Exec {
            database,
            statements,
            parameters,
        } => {
            let statements = parameters::bind(statements, parameters)?;
            execute(global, database.into(), statements).await
        }
        SqlCommand::Query(arguments) if arguments.all_users => {
            all_users::run(global, arguments).await
        }
        SqlCommand::Query(arguments) => query(global, arguments).await,
        SqlCommand::List {
            dbfile,
            user_prefix,
            dbname,
            limit,
        } => databases::list(global, dbfile, user_prefix, dbname, limit).await,
        SqlCommand::Describe { database } => databases::describe(global, database.into()).await,
        SqlCommand::Delete { database } => databases::remove(global, database.into()).await,
        SqlCommand::Export {
            database,
            file,
            consistency,
        } => databases::export(global, database.into(), &file, consistency).await,
        SqlCommand::Import {
            database,
            file,
            last_migration,
        } => databases::import(global, database.into(), &file, last_migration).await,
        SqlCommand::Shell { database, repair } => shell::run(global, database.into(), repair).await,
        SqlCommand::Schema(command) => schemas::run(global, command).await,
    }
}

async fn execute(global: &Global, database: SqlDatabase, statements: Vec<SqlStatement>) -> Outcome {
    let request = SqlExecuteRequest {
        database: Some(database),
        statements,
        request_id: None,
    };
    let answer = global.client().await?.raw().send(request).await?;
    results::print(global.output, &answer.results)?;
    Ok(ExitCode::SUCCESS)
}

/// Queries one database: whenever it changes, at a past moment, or once now.
async fn query(global: &Global, arguments: QueryArguments) -> Outcome {
    let database = Some(arguments.database()?);
    let statements = parameters::bind(arguments.statements, arguments.parameters)?;

    if arguments.watch {
        let request = SqlQueryRequest {
            database,
            statements,
            consistency: ReadConsistency::Unspecified.into(),
        };
        return live::run(global, request).await;
    }

    if let Some(at_ms) = arguments.at {
        let request = HistoryQueryRequest {
            database,
            statements,
            moment: Some(Moment::at(at_ms)),
        };
        let answer = global.patient_client().await?.raw().send(request).await?;
        results::print(global.output, &answer.results)?;
        return Ok(ExitCode::SUCCESS);
    }

    let request = SqlQueryStreamRequest {
        database,
        statements,
        consistency: ReadConsistency::from(arguments.consistency).into(),
    };
    let parts = global.client().await?.raw().stream_sql(request);
    // The outer error is one in printing, and the inner one is the query's.
    let query_outcome = results::print_parts(global.output, parts).await?;
    query_outcome?;
    Ok(ExitCode::SUCCESS)
}

fn statement(sql: String) -> SqlStatement {
    SqlStatement {
        sql,
        ..Default::default()
    }
}
