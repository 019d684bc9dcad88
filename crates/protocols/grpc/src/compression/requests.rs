//! Reads the messages of a request, and decompresses those that are compressed.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use cirrus_gateway::{Authenticated, Gateway, RequestHead, RequestPermit};
use cirrus_proto::Failure;
use cirrus_proto::codec::framing::{OneMessage, PREFIX_BYTES, UNCOMPRESSED};
use futures::{TryStreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::gzip::Compressed;
use crate::answer::Answer;
use crate::methods::{Call, CallBody, Method, explain_refusal};
use crate::whole_messages::{Expected, RequestBody};

/// Passes a call to its method, with plain messages.
pub(super) async fn decompress_and_serve(method: Method, mut call: Call) -> Result<Answer, Status> {
    let bytes_max = call.message_bytes_max;
    let message = match call.body {
        CallBody::Arriving(body) if method.expected == Expected::Stream => {
            let requests = RequestStream {
                body: Body::new(body),
                bytes_max,
                gateway: call.gateway.clone(),
                client: call.head.client.clone(),
            };
            let messages = stream::try_unfold(requests, RequestStream::advance);
            call.body = CallBody::Decompressed(Box::pin(messages));
            return method.serve(call).await;
        }
        CallBody::Arriving(body) => only_message(Body::new(body), bytes_max).await?,
        CallBody::Whole(body) if method.expected == Expected::One => {
            only_message(Body::new(Full::new(body)), bytes_max).await?
        }
        // gRPC-Web has no compressed streams of requests, as the method will say.
        body => return method.serve(Call { body, ..call }).await,
    };

    let message = match message {
        Message::Plain(message) => message,
        Message::Gzip(compressed) => {
            decompress_by_deadline(&call.gateway, &mut call.head, compressed).await?
        }
    };
    call.body = CallBody::Decompressed(Box::pin(stream::iter([Ok::<_, Status>(message)])));
    method.serve(call).await
}

/// Returns the body of a request to the health service, with a plain message. It must not wait
/// behind strangers' work, so it is decompressed on the runtime's thread. That takes microseconds,
/// if `bytes_max` is a few hundred.
pub(crate) fn decompress_small_body(body: RequestBody, bytes_max: usize) -> Body {
    let body = Body::new(body);
    let frame = async move {
        let message = match only_message(body, bytes_max).await? {
            Message::Plain(message) => message,
            Message::Gzip(compressed) => compressed.decompress()?,
        };
        Ok::<_, Status>(Frame::data(with_prefix(&message)))
    };
    Body::new(StreamBody::new(stream::once(frame)))
}

/// Returns a stream's body with plain messages, for a service of tonic.
pub(crate) fn decompress_stream_body(
    gateway: Arc<Gateway>,
    client: Authenticated,
    body: RequestBody,
    bytes_max: usize,
) -> Body {
    let requests = RequestStream {
        body: Body::new(body),
        bytes_max,
        gateway,
        client,
    };
    let messages = stream::try_unfold(requests, RequestStream::advance);
    let frames = messages.map_ok(|message| Frame::data(with_prefix(&message)));
    Body::new(StreamBody::new(frames))
}

fn with_prefix(message: &[u8]) -> Bytes {
    let mut framed: Vec<u8> = Vec::with_capacity(PREFIX_BYTES + message.len());
    framed.put_u8(UNCOMPRESSED);
    framed.put_u32(message.len() as u32);
    framed.extend_from_slice(message);
    framed.into()
}

/// Decompresses a request's only message, and takes the time for that from the client's timeout.
async fn decompress_by_deadline(
    gateway: &Gateway,
    head: &mut RequestHead,
    compressed: Compressed,
) -> Result<Bytes, Failure> {
    let _delays_stop = gateway.drain().hold();
    let began = Instant::now();
    gateway.resize_permit(&head.client, &mut head.memory, compressed.memory_bytes())?;
    let message = gateway
        .parse_costly_request(head, move || compressed.decompress())
        .await??;

    if let Some(timeout) = &mut head.timeout {
        *timeout = timeout.saturating_sub(began.elapsed());
    }
    Ok(message)
}

/// A stream of requests. Each is only decompressed when the method asks for it.
struct RequestStream {
    body: Body,
    /// The limit on a message, both before and after decompression.
    bytes_max: usize,
    gateway: Arc<Gateway>,
    client: Authenticated,
}

impl RequestStream {
    /// Returns the next message, and the rest of the stream.
    async fn advance(mut self) -> Result<Option<(Bytes, RequestStream)>, Status> {
        let compressed = match next_message(&mut self.body, self.bytes_max).await? {
            None => return Ok(None),
            Some(Message::Plain(message)) => return Ok(Some((message, self))),
            Some(Message::Gzip(compressed)) => compressed,
        };

        // The method takes a permit of its own as soon as it gets the message.
        let mut permit = RequestPermit::default();
        self.gateway
            .resize_permit(&self.client, &mut permit, compressed.memory_bytes())?;
        let message = self
            .gateway
            .parse_stream_message(&self.client, move || compressed.decompress())
            .await??;
        Ok(Some((message, self)))
    }
}

/// A message as it was sent. A client decides for each one whether to compress it.
enum Message {
    Plain(Bytes),
    Gzip(Compressed),
}

/// Reads a body to its end. It must contain exactly one message.
async fn only_message(mut body: Body, bytes_max: usize) -> Result<Message, Status> {
    let Some(message) = next_message(&mut body, bytes_max).await? else {
        return Err(Status::internal(
            "the request body has no gRPC message; send exactly one message",
        ));
    };
    if next_part(&mut body).await?.is_some() {
        return Err(Status::internal(
            "the request body has more than one gRPC message; send exactly one message",
        ));
    }
    Ok(message)
}

/// Collects the next message. [`RequestBody`] has already cut the parts where messages end.
async fn next_message(body: &mut Body, bytes_max: usize) -> Result<Option<Message>, Status> {
    let mut collected: Option<OneMessage> = None;
    while let Some(part) = next_part(body).await? {
        let message = collected.get_or_insert_with(|| OneMessage::new(bytes_max));
        if let Err(status) = message.push_maybe_compressed(&part) {
            return Err(explain_refusal(status, message, bytes_max));
        }
        if message.is_complete() {
            break;
        }
    }

    match collected {
        None => Ok(None),
        Some(message) if message.is_compressed() => {
            let compressed = Compressed::new(message.finish()?, bytes_max)?;
            Ok(Some(Message::Gzip(compressed)))
        }
        Some(message) => Ok(Some(Message::Plain(message.finish()?))),
    }
}

/// Returns `None` at the body's end, or at its trailers, which mean nothing in a request.
async fn next_part(body: &mut Body) -> Result<Option<Bytes>, Status> {
    let frame = body.frame().await.transpose()?;
    Ok(frame.and_then(|frame| frame.into_data().ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(body: &[u8]) -> Result<Message, Status> {
        let body = Full::new(Bytes::copy_from_slice(body));
        only_message(Body::new(body), 2).await
    }

    #[tokio::test]
    async fn a_call_with_gzip_takes_exactly_one_message_which_may_be_plain() {
        let body: &[u8] = b"\0\0\0\0\x02hi";
        assert!(matches!(read(body).await, Ok(Message::Plain(text)) if text == "hi"));

        for length in 0..body.len() {
            assert!(read(&body[..length]).await.is_err(), "{length} bytes");
        }
        assert!(read(&body.repeat(2)).await.is_err());
        assert!(read(b"\x02\0\0\0\x02hi").await.is_err(), "an unknown flag");
        assert!(read(b"\0\0\0\0\x03hi!").await.is_err(), "above the limit");
    }
}
