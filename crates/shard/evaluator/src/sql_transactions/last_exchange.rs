//! A connection's last request and its response, for a client that asks again.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::v1::{SqlConnection, SqlRunRequest, SqlRunResponse};
use prost::Message as _;

#[derive(Default)]
pub(super) struct LastExchange {
    /// The state that the client has got. `None` before the first response.
    pub(super) state: Option<SqlConnection>,
    repeatable: Option<Encoded>,
}

/// Encoded messages take exactly the memory that is counted for them. Decoded rows of small values
/// take ten times as much.
struct Encoded {
    request: Vec<u8>,
    response: Vec<u8>,
}

impl LastExchange {
    pub(super) fn new(request: &SqlRunRequest, response: &SqlRunResponse) -> LastExchange {
        // A slice would keep the request's whole buffer.
        let state = response.connection.clone().map(|state| SqlConnection {
            handle: Bytes::copy_from_slice(&state.handle),
            ..state
        });

        // A refused request has left the state as it was, and no memory is counted for it. It
        // simply runs again.
        let repeatable = leads_to(request, state.as_ref()).then(|| Encoded {
            request: request.encode_to_vec(),
            response: response.encode_to_vec(),
        });
        LastExchange { state, repeatable }
    }

    /// Returns the response again if this is a repetition of the request.
    pub(super) fn response_to(
        &self,
        request: &SqlRunRequest,
    ) -> Result<Option<SqlRunResponse>, Failure> {
        let Some(encoded) = self
            .repeatable
            .as_ref()
            .filter(|_| leads_to(request, self.state.as_ref()))
        else {
            return Ok(None);
        };
        let earlier = SqlRunRequest::decode(&encoded.request[..]).map_err(Failure::internal)?;
        if earlier.action != request.action {
            return Ok(None);
        }
        SqlRunResponse::decode(&encoded.response[..])
            .map(Some)
            .map_err(Failure::internal)
    }
}

/// Whether a state is the next one after that of a request.
fn leads_to(request: &SqlRunRequest, state: Option<&SqlConnection>) -> bool {
    let sequence = request
        .connection
        .as_ref()
        .map_or(0, |before| before.sequence);
    state.is_some_and(|state| state.sequence == sequence.wrapping_add(1))
}
