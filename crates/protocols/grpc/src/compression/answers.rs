//! Compresses the messages of an answer.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use cirrus_gateway::{Authenticated, Gateway, Origin};
use cirrus_proto::Failure;
use cirrus_proto::codec::framing::{self, COMPRESSED, PREFIX_BYTES};
use futures::stream;
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, StreamBody};
use tonic::Status;

use super::gzip;
use crate::answer::AnswerBody;
use crate::methods::Call;

/// A smaller message fits into one packet anyway, and is sent as it is.
const COMPRESSED_FROM_BYTES: usize = 1024;
/// A message that has not been compressed within this time is sent as it is.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// Compresses one call's answer, at its client's cost.
pub(super) struct Compressor {
    gateway: Arc<Gateway>,
    client: Authenticated,
    origin: Option<Origin>,
}

impl Compressor {
    pub(super) fn of(call: &Call) -> Compressor {
        Compressor {
            gateway: call.gateway.clone(),
            client: call.head.client.clone(),
            origin: call.head.origin.clone(),
        }
    }

    /// Returns the same body, with its large messages compressed.
    pub(super) fn wrap(self, body: AnswerBody) -> AnswerBody {
        let answer = CompressedAnswer {
            body,
            compressor: self,
        };
        let frames = stream::try_unfold(answer, CompressedAnswer::advance);
        AnswerBody::Stream(tonic::body::Body::new(StreamBody::new(frames)))
    }

    async fn compress(&self, data: Bytes) -> Result<Bytes, Failure> {
        // Data that waits for a thread counts like data that waits for the client.
        let _delays_stop = self.gateway.drain().hold();
        let data = match &self.origin {
            Some(origin) => origin.hold(data),
            None => data,
        };

        let work = self
            .gateway
            .parse_stream_message(&self.client, move || compress_messages(&data));
        let compressed = tokio::time::timeout(DELAY_MAX, work)
            .await
            .map_err(Failure::internal)??;
        compressed.map_err(Failure::internal)
    }
}

/// What is left to send of an answer.
struct CompressedAnswer {
    body: AnswerBody,
    compressor: Compressor,
}

impl CompressedAnswer {
    /// Returns the next frame, and the rest of the answer.
    async fn advance(mut self) -> Result<Option<(Frame<Bytes>, CompressedAnswer)>, Status> {
        if self.body.is_end_stream() {
            return Ok(None);
        }
        let Some(mut frame) = self.body.frame().await.transpose()? else {
            return Ok(None);
        };

        if let Some(data) = frame.data_mut()
            && has_large_message(data)
        {
            match self.compressor.compress(data.clone()).await {
                Ok(compressed) => *data = compressed,
                // The request has taken effect, and gRPC allows any message to be plain.
                Err(failure) => tracing::debug!(%failure, "an answer is sent uncompressed"),
            }
        }
        Ok(Some((frame, self)))
    }
}

/// Returns the messages in a frame, with their prefixes. An answer's frames have whole messages.
fn messages(mut data: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (message, rest) = data.split_at(PREFIX_BYTES + framing::length(data)?);
        data = rest;
        Some(message)
    })
}

fn is_large(message: &[u8]) -> bool {
    message.len() >= PREFIX_BYTES + COMPRESSED_FROM_BYTES
}

fn has_large_message(data: &[u8]) -> bool {
    messages(data).any(is_large)
}

/// Compresses those messages of a frame that are large, and become smaller.
fn compress_messages(data: &[u8]) -> io::Result<Bytes> {
    let mut output: Vec<u8> = Vec::new();
    for message in messages(data) {
        if is_large(message) {
            let plain = &message[PREFIX_BYTES..];
            let compressed = gzip::compress(plain)?;
            if compressed.len() < plain.len() {
                output.put_u8(COMPRESSED);
                output.put_u32(compressed.len() as u32);
                output.extend(compressed);
                continue;
            }
        }
        output.extend_from_slice(message);
    }
    Ok(output.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_large_messages_of_a_frame_are_compressed() {
        let small = framing::encode(&"s".repeat(100)).unwrap().to_vec();
        let large = framing::encode(&"l".repeat(5000)).unwrap().to_vec();
        let frame = [small.as_slice(), large.as_slice(), small.as_slice()].concat();

        let output = compress_messages(&frame).unwrap();
        let sent: Vec<&[u8]> = messages(&output).collect();
        assert_eq!(sent.len(), 3);
        assert_eq!(sent[0], small);
        assert_eq!(sent[2], small);
        assert_eq!(sent[1][0], COMPRESSED);

        let data = Bytes::copy_from_slice(&sent[1][PREFIX_BYTES..]);
        let compressed = gzip::Compressed::new(data, large.len()).unwrap();
        assert_eq!(compressed.decompress().unwrap(), large[PREFIX_BYTES..]);
    }
}
