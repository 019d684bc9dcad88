//! Lists and deletes users over HTTP.

use axum::response::{IntoResponse, Response};
use cirrus_proto::json::object_with_bytes;
use cirrus_proto::json_object;
use cirrus_proto::v1::{DeleteUserRequest, ListUsersRequest};

use super::conditions::refuse_conditions;
use super::key_ranges::cursor_object;
use super::keys::json_line;
use super::problem::Problem;
use super::request::ApiRequest;

pub(super) async fn list(mut request: ApiRequest) -> Result<Response, Problem> {
    let parameters = &mut request.parameters;
    let operation = ListUsersRequest {
        limit: parameters.parsed("limit", "a number")?.unwrap_or(0),
        cursor: parameters.bytes("cursor")?.unwrap_or_default(),
    };
    parameters.end()?;

    let page = request.serve(operation).await?;
    let mut users = Vec::new();
    for user in &page.users {
        users.push(object_with_bytes("user", user));
    }

    let mut object = cursor_object(&page.cursor);
    object["users"] = users.into();
    Ok(json_line(&object).into_response())
}

/// Runs one step of a deletion.
pub(super) async fn delete(request: ApiRequest) -> Result<Response, Problem> {
    refuse_conditions(&request.headers)?;
    request.parameters.end()?;

    let operation = DeleteUserRequest {
        user: request.name()?,
        request_id: request.request_id()?,
    };
    let step = request.serve(operation).await?;
    let object = json_object!(step {
        keys,
        databases,
        timers,
        more
    });
    Ok(json_line(&object).into_response())
}
