//! `/v1/watch`: the changes of a prefix as server-sent events. Each event's id is the position after it, so a browser's `EventSource`
//! goes on where it was by itself.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderName;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use cirrus_frontend::Messages;
use cirrus_proto::Failure;
use cirrus_proto::change_json::change_to_json;
use cirrus_proto::v1::{Change, WatchRequest, WatchResponse};
use futures::{Stream, StreamExt as _};
use prost::Message as _;

use super::problem::{self, Problem};
use super::request::{ApiRequest, single};

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Proxies hold an answer back until a buffer is full, in order to store or compress it. nginx obeys the last of these headers, and others
/// `no-transform`. Their idle timeouts do not end a stream, since it has a message every few seconds even without changes.
const HEADERS: [(HeaderName, &str); 3] = [
    (CONTENT_TYPE, "text/event-stream"),
    (CACHE_CONTROL, "no-cache, no-store, no-transform"),
    (HeaderName::from_static("x-accel-buffering"), "no"),
];
const SILENCE_MAX: Duration = Duration::from_millis(1500);
/// Larger changes are sent without their values. Each watcher gets its own JSON, which can be six times as large as the bytes.
const CHANGE_BYTES_MAX: usize = 64 * 1024;

pub(super) async fn watch(mut request: ApiRequest) -> Result<Response, Problem> {
    let prefix = request.parameters.bytes("prefix")?.unwrap_or_default();
    let first = request.parameters.bytes("position")?.unwrap_or_default();
    request.parameters.end()?;
    // A browser repeats the original URL when it reconnects, so the header is the newer position.
    let position = single(&request.headers, &LAST_EVENT_ID)?.map_or(&first[..], |id| id.as_bytes());
    let operation = WatchRequest { prefix, position: String::from_utf8_lossy(position).into_owned(), batch_size: 1 };
    let messages = request.serve(operation).await?;
    Ok((HEADERS, Body::from_stream(events(messages).map(Ok::<_, Infallible>))).into_response())
}

/// Fills the pauses between messages with comments. A node with many watchers tells them their positions only rarely.
fn events(messages: Messages<WatchResponse>) -> impl Stream<Item = String> {
    futures::stream::unfold(messages, |mut messages| async move {
        let next = tokio::time::timeout(SILENCE_MAX, messages.next()).await;
        Some((event(next.unwrap_or_else(|_| Some(Ok(WatchResponse::default())))?), messages))
    })
}

/// An event without data only moves the position. JSON without indentation has no line breaks.
fn event(message: Result<WatchResponse, Failure>) -> String {
    match message {
        // A sign of life. An empty id would make a browser forget the position that it has.
        Ok(WatchResponse { changes, position }) if changes.is_empty() && position.is_empty() => ":\n\n".to_owned(),
        Ok(WatchResponse { changes, position }) => {
            let data: String = changes.into_iter().map(|change| format!("data: {}\n", to_json(change))).collect();
            format!("id: {position}\n{data}\n")
        }
        Err(failure) => format!("event: failure\ndata: {}\n\n", problem::object(&failure)),
    }
}

fn to_json(mut change: Change) -> serde_json::Value {
    if change.encoded_len() <= CHANGE_BYTES_MAX {
        return change_to_json(&change);
    }
    change.keys.iter_mut().flat_map(|key| &mut key.pair).for_each(|pair| pair.value.clear());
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
        assert_eq!(events(futures::stream::pending().boxed()).take(2).count().await, 2);
        assert_eq!(began.elapsed(), 2 * SILENCE_MAX);
    }

    #[test]
    fn a_sign_of_life_never_clears_a_browsers_position() {
        assert_eq!(event(Ok(WatchResponse::default())), ":\n\n");
    }
}
