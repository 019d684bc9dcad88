//! Turns the result of an operation into an HTTP response.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use cirrus_gateway::registered::AnyAnswer;
use cirrus_gateway::{Messages, Routed};
use cirrus_proto::codec::{AnyEncoder, SizedEncoder, framing};
use cirrus_proto::{Failure, LEADER_METADATA};
use futures::TryStreamExt as _;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body::{Body, Frame};
use prost::Message;
use tonic::Status;
use tonic::codec::{EncodeBody, Encoder};
use tonic::metadata::GRPC_CONTENT_TYPE;

pub(crate) type Answer = Response<AnswerBody>;

/// What is left to send of an answer.
#[derive(Default)]
pub(crate) enum AnswerBody {
    /// The only message, and then the status OK.
    Message(Bytes),
    /// The status OK.
    Trailers,
    /// Messages and a status.
    Stream(tonic::body::Body),
    #[default]
    Nothing,
}

/// Returns an answer with one message.
pub(super) fn message(routed: Routed<impl Message>) -> Result<Answer, Status> {
    with_headers(
        AnswerBody::Message(framing::encode(&routed.value)?),
        routed.leader_address,
    )
}

/// Returns the answer of a registered method.
pub(super) fn any(routed: Routed<AnyAnswer>) -> Result<Answer, Status> {
    let body = match routed.value {
        AnyAnswer::One(response) => AnswerBody::Message(response.frame()?),
        AnyAnswer::Stream(responses) => stream_body(responses, AnyEncoder),
    };
    with_headers(body, routed.leader_address)
}

/// Returns an answer with any number of messages.
pub(super) fn stream<M: Message + 'static>(routed: Routed<Messages<M>>) -> Result<Answer, Status> {
    let body = stream_body(routed.value, SizedEncoder::default());
    with_headers(body, routed.leader_address)
}

fn stream_body<M: 'static>(
    messages: Messages<M>,
    encoder: impl Encoder<Item = M, Error = Status> + Send + 'static,
) -> AnswerBody {
    let compression = None;
    let message_bytes_max = None;
    let body = EncodeBody::new_server(
        encoder,
        messages.err_into(),
        compression,
        Default::default(),
        message_bytes_max,
    );
    AnswerBody::Stream(tonic::body::Body::new(body))
}

fn with_headers(body: AnswerBody, leader_address: Option<String>) -> Result<Answer, Status> {
    let mut answer = Response::new(body);
    answer.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    if let Some(address) = leader_address {
        let address = address
            .parse()
            .map_err(|_| Failure::bug("the leader's address is not ASCII"))?;
        answer.headers_mut().insert(LEADER_METADATA, address);
    }
    Ok(answer)
}

impl Body for AnswerBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let (frame, remaining) = match &mut *self {
            AnswerBody::Message(message) => {
                (Frame::data(std::mem::take(message)), AnswerBody::Trailers)
            }
            AnswerBody::Trailers => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(Status::GRPC_STATUS, const { HeaderValue::from_static("0") });
                (Frame::trailers(trailers), AnswerBody::Nothing)
            }
            AnswerBody::Stream(body) => return Pin::new(body).poll_frame(context),
            AnswerBody::Nothing => return Poll::Ready(None),
        };
        *self = remaining;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            AnswerBody::Message(_) | AnswerBody::Trailers => false,
            AnswerBody::Stream(body) => body.is_end_stream(),
            AnswerBody::Nothing => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_names_the_leader_where_it_was_forwarded() {
        let forwarded = message(Routed {
            value: (),
            leader_address: Some("node-2:7100".to_owned()),
        })
        .unwrap();
        assert_eq!(forwarded.headers()[LEADER_METADATA], "node-2:7100");
        assert!(
            !message(Routed::anywhere(()))
                .unwrap()
                .headers()
                .contains_key(LEADER_METADATA)
        );
    }
}
