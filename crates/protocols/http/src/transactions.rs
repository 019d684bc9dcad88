//! Requests with several keys over HTTP: batches, transactions and `get_many`.
//!
//! The keys may belong to several users, so the answers count for none of those users.

use axum::response::Response;
use cirrus_proto::json::array;
use cirrus_proto::json::sql::results_to_json;
use cirrus_proto::v1::{
    BatchRequest, BatchResponse, ExpireResponse, TransactRequest, TransactResponse, TransactResult,
    WriteOperation, WriteResult, transact_result, write_result,
};
use cirrus_proto::{Failure, json_object};
use serde_json::{Value, json};

use super::bodies::{self, Step, Text, Transaction, Write};
use super::conditions::refuse_conditions;
use super::keys::{delete_to_json, entry_to_json, put_to_json, sum_to_json};
use super::problem::Problem;
use super::request::ApiRequest;

pub(super) async fn batch(mut request: ApiRequest) -> Result<Response, Problem> {
    refuse_conditions(&request.headers)?;
    request.parameters.end()?;
    let operations = request.parse_body(parse_writes).await?;

    let batch = BatchRequest {
        operations,
        request_id: request.request_id()?,
    };
    let answer = request.serve(batch).await?;
    Ok(request.answer_json(b"", answer, batch_to_json).await?)
}

pub(super) async fn transact(mut request: ApiRequest) -> Result<Response, Problem> {
    refuse_conditions(&request.headers)?;
    request.parameters.end()?;
    let mut transaction = request.parse_body(parse_transaction).await?;
    transaction.request_id = request.request_id()?;

    let answer = request.serve(transaction).await?;
    Ok(request
        .answer_json(b"", answer, transaction_to_json)
        .await?)
}

pub(super) async fn get_many(mut request: ApiRequest) -> Result<Response, Problem> {
    refuse_conditions(&request.headers)?;
    request.parameters.end()?;
    let transaction = request.parse_body(parse_keys).await?;

    // The gateway refuses an empty transaction.
    let answer = if transaction.success.is_empty() {
        TransactResponse::default()
    } else {
        request.serve(transaction).await?
    };
    Ok(request.answer_json(b"", answer, gets_to_json).await?)
}

fn parse_writes(body: &[u8]) -> Result<Vec<WriteOperation>, Failure> {
    let writes: Vec<Write> = bodies::parse_list(body)?;
    writes.into_iter().map(Write::into_message).collect()
}

fn parse_transaction(body: &[u8]) -> Result<TransactRequest, Failure> {
    bodies::parse::<Transaction>("body", body)?.into_message()
}

fn parse_keys(body: &[u8]) -> Result<TransactRequest, Failure> {
    let keys: Vec<Text> = bodies::parse("body", body)?;
    let gets = keys.into_iter().map(|key| Step::Get { key }.into_message());
    Ok(TransactRequest {
        success: gets.collect::<Result<_, _>>()?,
        ..Default::default()
    })
}

fn batch_to_json(answer: &BatchResponse) -> Value {
    json!({ "results": array(&answer.results, write_to_json) })
}

fn transaction_to_json(answer: &TransactResponse) -> Value {
    json!({ "succeeded": answer.succeeded, "results": array(&answer.results, step_to_json) })
}

fn gets_to_json(answer: &TransactResponse) -> Value {
    json!({ "results": array(&answer.results, step_to_json) })
}

fn write_to_json(result: &WriteResult) -> Value {
    use write_result::Result as Answer;
    match &result.result {
        Some(Answer::Put(put)) => put_to_json(put),
        Some(Answer::Delete(delete)) => delete_to_json(delete),
        Some(Answer::Increment(sum)) => sum_to_json(sum),
        Some(Answer::Expire(expire)) => expire_to_json(expire),
        Some(Answer::Sql(executed)) => results_to_json(&executed.results),
        None => Value::Null,
    }
}

fn step_to_json(result: &TransactResult) -> Value {
    use transact_result::Result as Answer;
    match &result.result {
        Some(Answer::Get(get)) => entry_to_json(get),
        Some(Answer::Put(put)) => put_to_json(put),
        Some(Answer::Delete(delete)) => delete_to_json(delete),
        Some(Answer::Increment(sum)) => sum_to_json(sum),
        Some(Answer::Expire(expire)) => expire_to_json(expire),
        None => Value::Null,
    }
}

fn expire_to_json(answer: &ExpireResponse) -> Value {
    json_object!(answer { applied, version })
}
