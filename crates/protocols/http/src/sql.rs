//! SQL over HTTP, as JSON.

use axum::response::Response;
use cirrus_proto::Failure;
use cirrus_proto::json::replace_lone_surrogates;
use cirrus_proto::json::sql::results_to_json;
use cirrus_proto::v1::{SqlDatabase, SqlExecuteRequest, SqlQueryRequest, SqlStatement};

use super::bodies;
use super::conditions::refuse_conditions;
use super::keys::consistency;
use super::problem::Problem;
use super::request::ApiRequest;

/// Returns the database in the path `/v1/sql/{user}/{dbname}/…`.
pub fn database_in_path(request: &mut ApiRequest) -> Result<SqlDatabase, Failure> {
    let dbname = String::from_utf8(request.segment(3)?.into())
        .map_err(|_| Failure::invalid_field("dbname", "must be UTF-8"))?;
    let dbfile = request
        .parameters
        .parsed("dbfile", "an unsigned 32-bit integer")?
        .unwrap_or(0);
    Ok(SqlDatabase {
        dbfile,
        user: request.name()?,
        dbname,
    })
}

pub(super) async fn execute(mut request: ApiRequest) -> Result<Response, Problem> {
    refuse_conditions(&request.headers)?;
    let database = database_in_path(&mut request)?;
    request.parameters.end()?;
    let statements = request.parse_body(parse_statements).await?;

    let operation = SqlExecuteRequest {
        database: Some(database.clone()),
        statements,
        request_id: request.request_id()?,
    };
    let answer = request.call(operation).await?;
    Ok(request
        .answer_json(&database.user, answer, |answer| {
            results_to_json(&answer.results)
        })
        .await?)
}

pub(super) async fn query(mut request: ApiRequest) -> Result<Response, Problem> {
    refuse_conditions(&request.headers)?;
    let database = database_in_path(&mut request)?;
    let consistency = consistency(&mut request.parameters)?.into();
    request.parameters.end()?;
    let statements = request.parse_body(parse_statements).await?;

    let answer = request
        .call(SqlQueryRequest {
            database: Some(database.clone()),
            statements,
            consistency,
        })
        .await?;
    Ok(request
        .answer_json(&database.user, answer, |answer| {
            results_to_json(&answer.results)
        })
        .await?)
}

fn parse_statements(body: &[u8]) -> Result<Vec<SqlStatement>, Failure> {
    let body = replace_lone_surrogates(body);
    bodies::statements(bodies::parse_list(&body)?)
}
