//! Server-sent events, and `/v1/watch`, which sends changes as such. Each event's id is the
//! position after it, so a browser's `EventSource` goes on where it was by itself.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderName;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use cirrus_gateway::Messages;
use cirrus_proto::change_json::change_to_json;
use cirrus_proto::v1::follow_request::Start;
use cirrus_proto::v1::{Change, FollowRequest, FollowResponse};
use cirrus_proto::{Failure, Reason};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use prost::Message as _;

use super::problem::{self, Problem};
use super::request::{ApiRequest, single};

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Proxies hold an answer back until a buffer is full, in order to store or compress it. nginx
/// obeys the last of these headers, and others `no-transform`.
pub const UNBUFFERED: [(HeaderName, &str); 2] = [
    (CACHE_CONTROL, "no-cache, no-store, no-transform"),
    (HeaderName::from_static("x-accel-buffering"), "no"),
];
/// A comment, which keeps proxies' idle timeouts from ending a stream.
pub(super) const SIGN_OF_LIFE: &str = ":\n\n";
const SILENCE_MAX: Duration = Duration::from_millis(1500);
/// Larger changes are sent without their values. Each watcher gets its own JSON, which can be six
/// times as large as the bytes.
const CHANGE_BYTES_MAX: usize = 64 * 1024;

pub(super) async fn watch(mut request: ApiRequest) -> Result<Response, Problem> {
    let prefix = request.parameters.bytes("prefix")?.unwrap_or_default();
    let key = request.parameters.bytes("key")?;
    let user = request.parameters.non_empty("user")?.unwrap_or_default();
    let position_in_url = request.parameters.bytes("position")?.unwrap_or_default();
    request.parameters.end()?;

    // A browser repeats the original URL when it reconnects, so the header is the newer position.
    let position = match single(&request.headers, &LAST_EVENT_ID)? {
        Some(id) => id.as_bytes(),
        None => &position_in_url[..],
    };
    let start = Start::Position(String::from_utf8_lossy(position).into_owned());

    let operation = FollowRequest {
        start: Some(start),
        prefix,
        key,
        user,
        // A message has only one position, and each event needs its own as its id.
        batch_size: 1,
        ..FollowRequest::default()
    };
    let messages = resumable(request.open_stream(operation).await)?;
    let events = messages.map_ok(|message| Bytes::from(event(message)));
    Ok(event_stream(events))
}

/// Turns the refusal of a stopping node into a stream that ends with it. `EventSource` connects
/// again after a stream has ended, but gives up for good after an error status.
pub(super) fn resumable<M: Send + 'static>(
    opened: Result<Messages<M>, Failure>,
) -> Result<Messages<M>, Failure> {
    match opened {
        Err(failure) if failure.reason == Reason::ShuttingDown => {
            Ok(futures::stream::iter([Err(failure)]).boxed())
        }
        opened => opened,
    }
}

/// Returns an answer with these events. A failure becomes the last one.
pub(super) fn event_stream(
    events: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static,
) -> Response {
    let body = Body::from_stream(without_pauses(events).map(Ok::<_, Infallible>));
    ([(CONTENT_TYPE, "text/event-stream")], UNBUFFERED, body).into_response()
}

/// Sends a comment line whenever no event has come for `SILENCE_MAX`, so that proxies keep the
/// stream open. A node with many streams sends them its own progress messages too rarely for that.
fn without_pauses(
    events: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static,
) -> impl Stream<Item = Bytes> {
    futures::stream::unfold(Some(events.boxed()), |events| async move {
        // The state is `None` after a failure, which ends the stream.
        let mut events = events?;
        match tokio::time::timeout(SILENCE_MAX, events.next()).await {
            Ok(Some(Ok(event))) => Some((event, Some(events))),
            Ok(Some(Err(failure))) => Some((Bytes::from(failure_event(&failure)), None)),
            Ok(None) => None,
            Err(_elapsed) => Some((Bytes::from(SIGN_OF_LIFE), Some(events))),
        }
    })
}

pub(super) fn failure_event(failure: &Failure) -> String {
    format!("event: failure\ndata: {}\n\n", problem::object(failure))
}

/// Formats a message as an event. One without changes only moves the position. Each change fits on
/// one `data` line, since JSON without indentation has no line breaks.
fn event(
    FollowResponse {
        changes, position, ..
    }: FollowResponse,
) -> String {
    // An empty id would make a browser forget the position that it has.
    if changes.is_empty() && position.is_empty() {
        return SIGN_OF_LIFE.to_owned();
    }
    let data: String = changes
        .into_iter()
        .map(|change| format!("data: {}\n", to_json(change)))
        .collect();
    format!("id: {position}\n{data}\n")
}

/// Converts a change to JSON. The values of a large change become null.
fn to_json(mut change: Change) -> serde_json::Value {
    if change.encoded_len() <= CHANGE_BYTES_MAX {
        return change_to_json(&change);
    }

    // The values are cleared first, so that they are never converted.
    for key in &mut change.keys {
        if let Some(pair) = &mut key.pair {
            pair.value.clear();
        }
    }
    let mut object = change_to_json(&change);
    for key in object["keys"].as_array_mut().into_iter().flatten() {
        key["value"] = serde_json::Value::Null;
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stream_without_messages_is_never_silent_for_long() {
        let began = tokio::time::Instant::now();
        assert_eq!(
            without_pauses(futures::stream::pending())
                .take(2)
                .count()
                .await,
            2
        );
        assert_eq!(began.elapsed(), 2 * SILENCE_MAX);
    }

    #[test]
    fn a_sign_of_life_never_clears_a_browsers_position() {
        assert_eq!(event(FollowResponse::default()), ":\n\n");
    }
}
