//! A connection's last request and its response, for a client that asks again.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::v1::{SqlConnection, SqlRunRequest, SqlRunResponse};
use prost::Message as _;

pub(super) struct LastExchange {
    /// The state that the client has got.
    pub(super) state: SqlConnection,
    repeatable: Option<Encoded>,
}

/// Encoded messages take exactly the memory that is counted for them. Decoded rows of small values
/// take ten times as much.
struct Encoded {
    request: Vec<u8>,
    response: Vec<u8>,
}

impl LastExchange {
    /// Returns `None` if the response has no state.
    pub(super) fn new(request: &SqlRunRequest, response: &SqlRunResponse) -> Option<LastExchange> {
        let mut state = response.connection.clone()?;
        // A slice would keep the request's whole buffer.
        state.handle = Bytes::copy_from_slice(&state.handle);

        // A refused request has left the state as it was, and no memory is counted for it. It
        // simply runs again.
        let repeatable = leads_to(request, &state).then(|| Encoded {
            request: request.encode_to_vec(),
            response: response.encode_to_vec(),
        });
        Some(LastExchange { state, repeatable })
    }

    /// Returns the response again if this is a repetition of the request.
    pub(super) fn response_to(
        &self,
        request: &SqlRunRequest,
    ) -> Result<Option<SqlRunResponse>, Failure> {
        let Some(encoded) = &self.repeatable else {
            return Ok(None);
        };
        if !leads_to(request, &self.state) {
            return Ok(None);
        }

        let earlier = SqlRunRequest::decode(&encoded.request[..]).map_err(Failure::internal)?;
        if earlier.action != request.action {
            return Ok(None);
        }

        let response = SqlRunResponse::decode(&encoded.response[..]).map_err(Failure::internal)?;
        Ok(Some(response))
    }
}

/// Whether `state` directly follows the state that the request has sent: its sequence number is one
/// higher.
fn leads_to(request: &SqlRunRequest, state: &SqlConnection) -> bool {
    let sequence_before = match &request.connection {
        Some(before) => before.sequence,
        None => 0,
    };
    state.sequence == sequence_before.wrapping_add(1)
}
