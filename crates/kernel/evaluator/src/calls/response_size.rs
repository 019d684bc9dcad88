//! Refuses a call whose client could not receive the response, before the call commits.

use cirrus_proto::Failure;
use cirrus_proto::json::to_json;
use cirrus_proto::limits::{Limits, check_response_bytes, response_bytes_max};
use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{CallRequest, CallResponse};
use prost::Message as _;

/// JSON is at most this many times as long as the encoded value: a byte may become `\u0001`.
const JSON_GROWTH_MAX: usize = 6;

/// Checks a response in the form in which the gateway will send it. Fails with RESULT_TOO_LARGE.
pub(super) fn check_response_size(
    request: &CallRequest,
    response: &CallResponse,
    limits: &Limits,
) -> Result<(), Failure> {
    let limit_bytes = limits.call_reply_bytes;
    let mut bytes = response.encoded_len();

    let may_outgrow_limit = bytes * JSON_GROWTH_MAX > response_bytes_max(limit_bytes);
    if may_outgrow_limit
        && request.result_becomes_text
        && let Some(value) = &response.value
        && matches!(value.kind, Some(Kind::List(_) | Kind::Map(_)))
    {
        let json_bytes = to_json(value).to_string().len();
        bytes = bytes - value.encoded_len() + json_bytes;
    }
    check_response_bytes(bytes, limit_bytes)
}
