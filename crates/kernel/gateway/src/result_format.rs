//! The formats in which a client can get a call's result.
//!
//! Shards know two formats: a typed value if a request has `typed_result`, and otherwise Tokyo
//! Tyrant's text. The gateway makes the default format from the typed value.
//!
//! A result is never sent in both formats, since a large one would then exceed the 4 MiB that
//! gRPC's libraries accept by default.

use cirrus_proto::json::to_json;
use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{CallRequest, CallResponse};
use cirrus_proto::{Failure, Reason, small_bytes};

/// The form in which a client wants a call's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultFormat {
    /// The whole result as text. Nil has no text, and stays a value.
    Default,
    /// Only the value.
    Typed,
    /// Text by Tokyo Tyrant's convention, in which nil and false are failures.
    Tyrant,
}

impl ResultFormat {
    /// Returns the format that a client's request asks for.
    ///
    /// # Errors
    /// INVALID_FIELD if the request asks for two formats.
    pub fn of(request: &CallRequest) -> Result<Self, Failure> {
        if request.typed_result && request.tyrant_result {
            let problem = "cannot be combined with typed_result; set only one of the two";
            return Err(Failure::invalid_field("tyrant_result", problem));
        }
        if request.typed_result {
            return Ok(ResultFormat::Typed);
        }
        if request.tyrant_result {
            return Ok(ResultFormat::Tyrant);
        }
        Ok(ResultFormat::Default)
    }

    /// Turns a client's request into the request for its shard.
    pub fn rewrite_request(self, request: &mut CallRequest) {
        request.typed_result = self != ResultFormat::Tyrant;
        request.tyrant_result = false;
        request.result_becomes_text = self == ResultFormat::Default;
    }

    /// Turns a shard's response into the response for the client.
    pub fn rewrite_response(self, response: &mut CallResponse) {
        // A call in Tyrant's format can get a value, too: the stored reply to an attempt in another
        // format.
        if self == ResultFormat::Typed {
            return;
        }
        let Some(value) = &mut response.value else {
            return;
        };

        response.result = match &mut value.kind {
            None | Some(Kind::Nil(_)) => return,
            Some(Kind::Bytes(string)) => std::mem::take(string),
            Some(Kind::Int64(integer)) => small_bytes::decimal(*integer),
            Some(Kind::Double(double)) => double.to_string().into(),
            Some(Kind::Boolean(_) | Kind::List(_) | Kind::Map(_)) => {
                to_json(value).to_string().into()
            }
        };
        // Both forms together could exceed the client's limit for messages.
        response.value = None;
    }

    /// Checks that a response can be given in this format. A shard repeats its stored reply even if
    /// the request id comes back with another format.
    ///
    /// # Errors
    /// REQUEST_ID_REUSED.
    pub fn check_response(self, response: &CallResponse) -> Result<(), Failure> {
        let has_committed = response.failure.is_none() && response.dry_run.is_none();
        if self == ResultFormat::Typed && has_committed && response.value.is_none() {
            let problem = "the request id was already used for the same call without typed_result; \
                           retry with the original options, or use a new id for a new call";
            return Err(Failure::new(Reason::RequestIdReused, problem));
        }
        Ok(())
    }
}
