//! A live query as server-sent events, for `EventSource` and `curl`. Each event has a whole result.

use axum::response::Response;
use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::json::sql::results_to_json;
use cirrus_proto::json::to_json;
use cirrus_proto::v1::live_query::Query;
use cirrus_proto::v1::subscribe_response::Outcome;
use cirrus_proto::v1::{LiveQuery, LuaValue, SqlQueryRequest, SubscribeRequest, SubscribeResponse};
use futures::StreamExt as _;
use serde_json::Value;

use super::bodies::{self, Statement};
use super::events::{SIGN_OF_LIFE, event_stream, failure_event, resumable};
use super::problem::Problem;
use super::request::ApiRequest;
use super::{calls, sql};

pub(super) async fn sql(mut request: ApiRequest) -> Result<Response, Problem> {
    let database = sql::database_in_path(&mut request)?;
    let text = request
        .parameters
        .parsed("sql", "text")?
        .ok_or_else(|| Failure::invalid_field("sql", "is missing"))?;
    let json = request.parameters.bytes("parameters")?;
    request.reserve_for(json.as_deref().unwrap_or_default())?;
    let parameters = match json {
        Some(json) => bodies::parse("parameters", &json)?,
        None => bodies::Parameters::default(),
    };
    let statements = bodies::statements(vec![Statement {
        sql: text,
        parameters,
    }])?;

    let user = database.user.clone();
    let query = Query::Sql(SqlQueryRequest {
        database: Some(database),
        statements,
        ..Default::default()
    });
    subscribe(request, user, query).await
}

pub(super) async fn call(mut request: ApiRequest) -> Result<Response, Problem> {
    let json = request.parameters.bytes("arguments")?.unwrap_or_default();
    request.reserve_for(&json)?;
    let arguments = calls::arguments("arguments", &json)?;
    let call = calls::call_request(&mut request, "arguments", arguments)?;

    let payer = request.payer_of(&call)?;
    subscribe(request, payer, Query::Call(call)).await
}

async fn subscribe(request: ApiRequest, user: Bytes, query: Query) -> Result<Response, Problem> {
    request.parameters.end()?;
    let queries = vec![LiveQuery {
        query: Some(query),
        ..LiveQuery::default()
    }];
    let messages = resumable(request.open_stream(SubscribeRequest { queries }).await)?;

    let converter = request.converter(&user);
    let events = messages.then(move |message| {
        let converter = converter.clone();
        async move { converter.text(message?, event).await }
    });
    Ok(event_stream(events))
}

fn event(message: &SubscribeResponse) -> String {
    let data = |result: Value| format!("data: {result}\n\n");
    match &message.outcome {
        Some(Outcome::Sql(response)) => data(results_to_json(&response.results)),
        Some(Outcome::Call(response)) => {
            data(to_json(response.value.as_ref().unwrap_or(&LuaValue::nil())))
        }
        Some(Outcome::Failure(failure)) => failure_event(&failure.clone().into()),
        Some(Outcome::Unchanged(_)) | None => SIGN_OF_LIFE.to_owned(),
    }
}
