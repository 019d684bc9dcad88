//! Reads the messages of a request, and decompresses those that are compressed.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use cirrus_gateway::{Authenticated, Gateway, RequestHead};
use cirrus_limiter::Permit;
use cirrus_proto::codec::framing::{self, COMPRESSED, PREFIX_BYTES, UNCOMPRESSED};
use cirrus_proto::{Failure, Reason};
use futures::{TryStreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::gzip::Compressed;
use crate::answer::Answer;
use crate::methods::{Call, CallBody, Method};
use crate::whole_messages::{Expected, RequestBody};

/// Passes a call to its method, with plain messages.
pub(super) async fn decompress_and_serve(method: Method, mut call: Call) -> Result<Answer, Status> {
    let bytes_max = call.message_bytes_max;
    let reader = match call.body {
        CallBody::Arriving(body) => Reader {
            body: Some(body),
            unread: Bytes::new(),
            bytes_max,
        },
        CallBody::Whole(unread) if method.expected == Expected::One => Reader {
            body: None,
            unread,
            bytes_max,
        },
        // gRPC-Web has no streams of requests, as the method will say.
        body => return (method.serve)(Call { body, ..call }).await,
    };

    if method.expected == Expected::Stream {
        let requests = RequestStream {
            reader,
            gateway: call.gateway.clone(),
            client: call.head.client.clone(),
            memory: None,
        };
        let messages = stream::try_unfold(requests, RequestStream::advance);
        call.body = CallBody::Decompressed(Box::pin(messages));
        return (method.serve)(call).await;
    }

    // The memory counts until the request is answered.
    let (message, _memory) = match reader.only_message().await? {
        Message::Plain(message) => (message, None),
        Message::Gzip(compressed) => {
            let bytes = compressed.declared_bytes();
            let memory = call
                .gateway
                .reserve_decompressed(&call.head.client, bytes)?;
            let message = decompress_by_deadline(&call.gateway, &mut call.head, compressed).await?;
            (message, Some(memory))
        }
    };
    call.body = CallBody::Decompressed(Box::pin(stream::iter([Ok::<_, Status>(message)])));
    (method.serve)(call).await
}

/// Returns a stream's body with plain messages, for a service of tonic, which would otherwise
/// decompress them on the runtime's threads.
pub(crate) fn decompress_body(
    gateway: Arc<Gateway>,
    client: Authenticated,
    body: RequestBody,
    bytes_max: usize,
) -> Body {
    let reader = Reader {
        body: Some(body),
        unread: Bytes::new(),
        bytes_max,
    };
    let requests = RequestStream {
        reader,
        gateway,
        client,
        memory: None,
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
    let bytes = compressed.compressed_bytes();
    let message = gateway
        .parse_costly_request(head, bytes, move || compressed.decompress())
        .await??;

    if let Some(timeout) = &mut head.timeout {
        *timeout = timeout.saturating_sub(began.elapsed());
    }
    Ok(message)
}

/// A stream of requests. Each is only decompressed when the method asks for it.
struct RequestStream {
    reader: Reader,
    gateway: Arc<Gateway>,
    client: Authenticated,
    /// Counts the latest message, until the method has room for another.
    memory: Option<Permit>,
}

impl RequestStream {
    /// Returns the next message, and the rest of the stream.
    async fn advance(mut self) -> Result<Option<(Bytes, RequestStream)>, Status> {
        drop(self.memory.take());
        let compressed = match self.reader.next_message().await? {
            None => return Ok(None),
            Some(Message::Plain(message)) => return Ok(Some((message, self))),
            Some(Message::Gzip(compressed)) => compressed,
        };

        let bytes = compressed.declared_bytes();
        self.memory = Some(self.gateway.reserve_decompressed(&self.client, bytes)?);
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

/// Divides a body into messages.
struct Reader {
    /// `None` once everything has arrived.
    body: Option<RequestBody>,
    unread: Bytes,
    /// The limit on a message, both before and after decompression.
    bytes_max: usize,
}

impl Reader {
    /// Reads the body to its end. It must contain exactly one message.
    async fn only_message(mut self) -> Result<Message, Status> {
        let message = self.next_message().await?.ok_or_else(incomplete)?;
        if self.has_more().await? {
            return Err(Status::internal("the body has more than one message"));
        }
        Ok(message)
    }

    async fn next_message(&mut self) -> Result<Option<Message>, Status> {
        if !self.has_more().await? {
            return Ok(None);
        }
        let prefix = self.read_exactly(PREFIX_BYTES).await?;
        let length = framing::length(&prefix).ok_or_else(incomplete)?;
        Failure::check_size(Reason::ValueTooLarge, "request", length, self.bytes_max)?;

        let data = self.read_exactly(length).await?;
        match prefix[0] {
            UNCOMPRESSED => Ok(Some(Message::Plain(data))),
            COMPRESSED => Ok(Some(Message::Gzip(Compressed::new(data, self.bytes_max)?))),
            flag => Err(Status::internal(format!(
                "the message's compression flag is {flag}, and not 0 or 1"
            ))),
        }
    }

    /// Returns a copy of the next bytes. It can allocate in advance, since [`RequestBody`] holds
    /// back a large message's prefix until the message is complete.
    async fn read_exactly(&mut self, count: usize) -> Result<Bytes, Status> {
        let mut data: Vec<u8> = Vec::with_capacity(count);
        while data.len() < count {
            if !self.has_more().await? {
                return Err(incomplete());
            }
            let available = self.unread.len().min(count - data.len());
            data.extend_from_slice(&self.unread.split_to(available));
        }
        Ok(data.into())
    }

    /// Waits until there are unread bytes, or the body has ended.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            let Some(body) = &mut self.body else {
                return Ok(false);
            };
            let frame = body.frame().await.transpose()?;
            match frame {
                // A frame without data has trailers, which mean nothing in a request.
                Some(frame) => self.unread = frame.into_data().unwrap_or_default(),
                None => self.body = None,
            }
        }
        Ok(true)
    }
}

fn incomplete() -> Status {
    Status::internal("the body ended without a whole message")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(body: &[u8]) -> Result<Message, Status> {
        let reader = Reader {
            body: None,
            unread: Bytes::copy_from_slice(body),
            bytes_max: 2,
        };
        reader.only_message().await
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
