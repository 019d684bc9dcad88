//! Lists, counts and deletes ranges of keys over HTTP.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use cirrus_proto::json::{PairJson, insert_bytes};
use cirrus_proto::v1::{DeleteRangeRequest, ScanRequest};
use cirrus_proto::{Failure, from_hex, hex};
use futures::StreamExt as _;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::conditions::refuse_conditions;
use super::keys::{consistency, json_line};
use super::parameters::Parameters;
use super::problem::{self, Problem};
use super::request::ApiRequest;

/// Streams one JSON object per line, in the order of keys. If a scan fails midway, the last line
/// has the field `error`.
pub(super) async fn list(mut request: ApiRequest) -> Result<Response, Problem> {
    let parameters = &mut request.parameters;
    let keys_only = parameters.flag("keys_only")?;
    let cursor = parameters.bytes("cursor")?;
    // Programs that were written for version 0.3 expect a key in each line.
    let wants_cursor = cursor.is_some();
    let operation = ScanRequest {
        keys_only,
        reverse: parameters.flag("reverse")?,
        cursor: cursor.unwrap_or_default(),
        ..scan_request(parameters)?
    };
    parameters.end()?;

    let pages = request.serve(operation).await?;
    let parts = pages.map(move |page| -> serde_json::Result<Vec<u8>> {
        let mut lines = Vec::new();
        match page {
            Ok(page) => {
                for pair in &page.pairs {
                    push_line(&mut lines, &PairJson { pair, keys_only })?;
                }
                if wants_cursor && !page.cursor.is_empty() {
                    push_line(&mut lines, &cursor_object(&page.cursor))?;
                }
            }
            Err(failure) => push_line(&mut lines, &json!({ "error": problem::object(&failure) }))?,
        }
        Ok(lines)
    });
    let body = Body::from_stream(parts);
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], body).into_response())
}

fn push_line(lines: &mut Vec<u8>, object: &impl Serialize) -> serde_json::Result<()> {
    serde_json::to_writer(&mut *lines, object)?;
    lines.push(b'\n');
    Ok(())
}

pub(super) async fn count(mut request: ApiRequest) -> Result<Response, Problem> {
    let parameters = &mut request.parameters;
    let operation = ScanRequest {
        count_only: true,
        cursor: parameters.bytes("cursor")?.unwrap_or_default(),
        ..scan_request(parameters)?
    };
    parameters.end()?;

    let mut responses = request.serve(operation).await?;
    let Some(response) = responses.next().await.transpose()? else {
        return Err(Failure::bug("the count ended without a result").into());
    };

    let mut object = cursor_object(&response.cursor);
    object["count"] = response.count.into();
    Ok(json_line(&object).into_response())
}

/// Runs one step of a deletion. Its cursor is no key, and is therefore sent in hexadecimal.
pub(super) async fn delete(mut request: ApiRequest) -> Result<Response, Problem> {
    refuse_conditions(&request.headers)?;
    // A bound in the body would be ignored, and more keys would be deleted than the client wants.
    if !request.body.is_empty() {
        return Err(
            Failure::invalid_field("body", "must be empty; put the range into the URL").into(),
        );
    }

    let request_id = request.request_id()?;
    let parameters = &mut request.parameters;
    let cursor: String = parameters.parsed("cursor", "text")?.unwrap_or_default();
    let cursor = from_hex(&cursor).ok_or_else(|| {
        Failure::invalid_field(
            "cursor",
            "is invalid; pass the cursor from the previous response unchanged",
        )
    })?;

    // The shard cannot tell an empty bound from a missing one, and would delete the whole prefix.
    let start = parameters.bytes("start")?;
    let end = parameters.bytes("end")?;
    let prefix = parameters.bytes("prefix")?.unwrap_or_default();
    if !prefix.is_empty() && (start.is_some() || end.is_some()) {
        return Err(
            Failure::invalid_field("prefix", "cannot be combined with start or end").into(),
        );
    }

    let operation = DeleteRangeRequest {
        start: start.unwrap_or_default(),
        end: end.unwrap_or_default(),
        prefix,
        all: parameters.flag("all")?,
        cursor: cursor.into(),
        request_id,
    };
    parameters.end()?;

    let response = request.serve(operation).await?;
    let mut object = json!({ "deleted": response.deleted });
    if !response.cursor.is_empty() {
        object["cursor"] = hex(&response.cursor).into();
    }
    Ok(json_line(&object).into_response())
}

/// Takes the parameters that a list and a count have in common.
fn scan_request(parameters: &mut Parameters) -> Result<ScanRequest, Failure> {
    Ok(ScanRequest {
        start: parameters.bytes("start")?.unwrap_or_default(),
        end: parameters.bytes("end")?.unwrap_or_default(),
        prefix: parameters.bytes("prefix")?.unwrap_or_default(),
        limit: parameters.parsed("limit", "a number")?.unwrap_or(0),
        consistency: consistency(parameters)?.into(),
        ..Default::default()
    })
}

/// Returns an object with a scan's cursor, or an empty object if no keys follow.
pub(super) fn cursor_object(cursor: &[u8]) -> Value {
    let mut object = Map::new();
    if !cursor.is_empty() {
        insert_bytes(&mut object, "cursor", cursor);
    }
    object.into()
}
