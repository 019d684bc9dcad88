//! Sends a request to one node, once.
//!
//! An attempt is given up because its node is silent, never because the request is slow. So it has
//! all the time that its request has left. The connection's pings notice a node that is frozen or
//! unreachable. They do not notice one whose disk hangs, or that is cut off from the other nodes.
//! Therefore an attempt that takes long also asks its node whether it is still ready.

use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::codec::framing;
use cirrus_proto::v1::{StatusRequest, StatusResponse};
use cirrus_proto::{Failure, LEADER_METADATA, Rpc};
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue};
use prost::Message;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::client::Grpc;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

use crate::transport::connection::Connection;
use crate::transport::node::{Node, READINESS_INTERVAL};
use crate::transport::policy::AttemptError;
use crate::transport::request::UnaryRequest;

const LEADER: HeaderName = HeaderName::from_static(LEADER_METADATA);

/// Maximum size of an answer. It exceeds tonic's default of 4 MiB, since a call's result alone may
/// take 4 MiB by default, and more if configured.
pub(super) const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A node's deadline is at most this much earlier than the client's.
pub(crate) const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(50);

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

impl Answer<Bytes> {
    fn decode<R: Message + Default>(self) -> Result<Answer<R>, AttemptError> {
        Ok(Answer {
            message: framing::decode(self.message)?,
            leader: self.leader,
        })
    }
}

/// How long an attempt waits for its answer, and how it may travel.
pub(crate) struct AttemptLimits {
    /// The time after which it ends in any case.
    pub(crate) total: Duration,
    /// The time after which it only goes on while its node says that it is ready.
    pub(crate) patience: Duration,
    /// The [`deadline_header`] for `total`.
    pub(crate) header: HeaderValue,
    /// Whether it may share a stream with other requests.
    pub(crate) may_pipeline: bool,
}

impl AttemptLimits {
    /// Returns the limits of an attempt that waits for this long, whether its node is ready or not.
    pub(crate) fn fixed(total: Duration) -> AttemptLimits {
        AttemptLimits {
            total,
            patience: total,
            header: deadline_header(total),
            may_pipeline: false,
        }
    }
}

/// Sends a request, on the connection's shared stream or as a plain call, and waits for its answer.
pub(crate) async fn attempt<R: UnaryRequest>(
    node: &Node,
    request: &R,
    limits: AttemptLimits,
) -> Result<Answer<R::Response>, AttemptError> {
    let wait = Wait {
        node,
        began: Instant::now(),
        total: limits.total,
        patience: limits.patience.min(limits.total),
    };
    let slot = node.next_slot();
    let candidate = match limits.may_pipeline {
        true => slot.pipelining.enter(request),
        false => None,
    };

    if let Some(candidate) = &candidate
        && let Some(pending) = candidate.try_send(node_timeout(limits.total))
    {
        match wait.for_answer(pin!(pending.receive())).await? {
            // The node has checked the credentials when the stream was opened. If the account has
            // changed since then, only a plain call finds out whether they still hold.
            Err(cause) if cause.is_unauthenticated() => {}
            outcome => return outcome?.decode(),
        }
    }

    let connection = node.connection_in(slot, wait.patience).await?;
    if let Some(candidate) = &candidate {
        candidate.open_stream_if_needed(&connection);
    }

    let message = framing::encode(request)?;
    let exchange = pin!(connection.unary(R::PATH, limits.header, message, ANSWER_BYTES_MAX));
    let (mut headers, message) = wait.for_answer(exchange).await??;
    let leader = headers.remove(LEADER);
    Answer { message, leader }.decode()
}

/// An attempt's time limits, which count from `began`.
struct Wait<'a> {
    node: &'a Node,
    began: Instant,
    total: Duration,
    patience: Duration,
}

impl Wait<'_> {
    async fn for_answer<F: Future>(
        &self,
        mut exchange: Pin<&mut F>,
    ) -> Result<F::Output, AttemptError> {
        match timeout_at(self.began + self.patience, exchange.as_mut()).await {
            Ok(outcome) => Ok(outcome),
            Err(_) if self.patience == self.total => Err(AttemptError::TimedOut(self.total)),
            // Boxed, since the future of every request would otherwise be as large as this one.
            Err(_) => {
                Box::pin(wait_while_ready(
                    self.node, exchange, self.began, self.total,
                ))
                .await
            }
        }
    }
}

/// Keeps waiting for an answer while the node is ready, until `total` has passed since `began`.
async fn wait_while_ready<F: Future>(
    node: &Node,
    exchange: Pin<&mut F>,
    began: Instant,
    total: Duration,
) -> Result<F::Output, AttemptError> {
    let until_unready = async {
        while node.is_ready().await {
            sleep(READINESS_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        outcome = timeout_at(began + total, exchange) => {
            outcome.map_err(|_| AttemptError::TimedOut(total))
        }
        () = until_unready => Err(AttemptError::TimedOut(began.elapsed())),
    }
}

/// Asks a node for its status, and returns whether it is ready. A node that is silent for the time
/// `limit` is not.
pub(crate) async fn ask_if_ready(node: &Node, limit: Duration) -> bool {
    let asking = async {
        let connection = node.connection(limit).await.ok()?;
        let message = framing::encode(&StatusRequest::default()).ok()?;
        let header = deadline_header(limit);
        let exchange = connection.unary(StatusRequest::PATH, header, message, ANSWER_BYTES_MAX);
        Some(exchange.await)
    };
    match timeout(limit, asking).await {
        Ok(Some(Ok((_headers, message)))) => framing::decode::<StatusResponse>(message)
            .is_ok_and(|status| status.not_ready.is_empty()),
        // A node that refuses the question, for example because it is overloaded, still works.
        Ok(Some(Err(status))) => {
            Failure::from_status(&status).is_some_and(|failure| !failure.suggests_failover())
        }
        Ok(None) | Err(_) => false,
    }
}

/// Returns the time that the node gets for an attempt. It is a little shorter than the limit, so
/// that the node's own error arrives before the client stops waiting.
fn node_timeout(limit: Duration) -> Duration {
    limit - (limit / 10).min(DEADLINE_MARGIN_MAX)
}

/// Returns the `grpc-timeout` for an attempt.
pub(crate) fn deadline_header(limit: Duration) -> HeaderValue {
    let limit = node_timeout(limit);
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
pub(crate) async fn open_stream<R: Rpc>(
    node: &Node,
    limit: Duration,
    request: Request<R>,
) -> Result<Streaming<R::Response>, AttemptError> {
    let connection = node.connection(limit).await?;
    let method = PathAndQuery::from_static(R::PATH);
    let answer = grpc(connection)
        .server_streaming(request, method, ProstCodec::default())
        .await?;
    Ok(answer.into_inner())
}

/// Gives an attempt up once `limit` has passed.
pub(crate) async fn within<T>(
    limit: Duration,
    attempt: impl Future<Output = Result<T, AttemptError>>,
) -> Result<T, AttemptError> {
    timeout(limit, attempt)
        .await
        .unwrap_or(Err(AttemptError::TimedOut(limit)))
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
