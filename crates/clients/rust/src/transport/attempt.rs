//! Sends a request to one node, once.

use std::time::Duration;

use cirrus_proto::LEADER_METADATA;
use cirrus_proto::codec::framing;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue};
use tokio::time::{Instant, timeout_at};
use tonic::client::Grpc;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

use crate::transport::connection::Connection;
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::UnaryRequest;

const LEADER: HeaderName = HeaderName::from_static(LEADER_METADATA);

/// Maximum size of an answer. It exceeds tonic's default of 4 MiB, since a call's result alone may
/// take 4 MiB by default, and more if configured.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Creates tonic's gRPC client for a connection.
pub(crate) fn grpc(connection: Connection) -> Grpc<Connection> {
    let origin = connection.origin();
    Grpc::with_origin(connection, origin).max_decoding_message_size(ANSWER_BYTES_MAX)
}

/// A node's answer.
pub(crate) struct Answer<R> {
    pub(crate) message: R,
    /// The address of the shard's leader, if the node has forwarded the request there.
    pub(crate) leader: Option<HeaderValue>,
}

/// Sends a request, and waits for its answer for at most `limit`. `deadline` is the
/// [`deadline_header`] for that limit.
pub(crate) async fn attempt<R: UnaryRequest>(
    node: &Node,
    request: &R,
    limit: Duration,
    deadline: HeaderValue,
) -> Result<Answer<R::Response>, AttemptError> {
    let failed = |status| AttemptError::from_status(&status);
    let ends_at = Instant::now() + limit;
    let connection = node
        .connection(limit)
        .await
        .map_err(AttemptError::NotSent)?;

    let exchange = connection.unary(
        R::PATH,
        deadline,
        framing::encode(request).map_err(failed)?,
        ANSWER_BYTES_MAX,
    );
    let outcome = timeout_at(ends_at, exchange)
        .await
        .map_err(|_| AttemptError::TimedOut(limit))?;

    let (mut headers, message) = outcome.map_err(failed)?;
    Ok(Answer {
        message: framing::decode(message).map_err(failed)?,
        leader: headers.remove(LEADER),
    })
}

/// Returns the `grpc-timeout` for an attempt. It is a little shorter than the limit, so that the
/// node's own error arrives before the client stops waiting.
pub(crate) fn deadline_header(limit: Duration) -> HeaderValue {
    let margin = (limit / 10).min(Duration::from_millis(50));
    let limit = limit - margin;
    let (amount, unit) = match limit.as_micros() {
        micros @ 0..100_000 => (micros as u64, 'u'),
        // Whole milliseconds repeat from request to request, so HTTP/2 sends them as one byte. gRPC
        // allows at most 8 digits.
        _ => (limit.as_millis().min(99_999_999) as u64, 'm'),
    };
    HeaderValue::try_from(format!("{amount}{unit}"))
        .expect("invariant: digits and a letter are a header value")
}

/// Opens a stream of answers from a node. `limit` only applies to connecting.
pub(crate) async fn open_stream<R, M>(
    node: &Node,
    limit: Duration,
    path: &'static str,
    request: Request<R>,
) -> Result<Streaming<M>, AttemptError>
where
    R: prost::Message + 'static,
    M: prost::Message + Default + 'static,
{
    let connection = node
        .connection(limit)
        .await
        .map_err(AttemptError::NotSent)?;
    let method = PathAndQuery::from_static(path);
    let answer = grpc(connection)
        .server_streaming(request, method, ProstCodec::default())
        .await
        .map_err(|status| AttemptError::from_status(&status))?;
    Ok(answer.into_inner())
}

/// Waits for the stream's next message. Returns `None` if it has ended.
pub(crate) async fn next_message<M>(stream: &mut Streaming<M>) -> Result<Option<M>, AttemptError> {
    stream
        .message()
        .await
        .map_err(|status| AttemptError::from_status(&status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_fit_the_header_and_come_before_the_limit() {
        for (limit_ms, expected) in [
            (0, "0u"),
            (1, "900u"),
            (100, "90000u"),
            (2_000, "1950m"),
            (200_000_000, "99999999m"),
        ] {
            assert_eq!(
                deadline_header(Duration::from_millis(limit_ms)),
                expected,
                "{limit_ms}"
            );
        }
    }
}
