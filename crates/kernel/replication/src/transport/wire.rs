//! The byte format of a link: an opening, followed by messages, each preceded by its length.
//!
//! ```text
//! caller ─► 0x00 "CIRRUS2"  length  LinkOpening    length  LinkMessage  length  LinkMessage …
//! called ─► 0x00 "CIRRUS2"  length  LinkAnswer     length  LinkMessage  length  LinkMessage …
//! ```
//! Lengths are 4 bytes, big-endian. The messages belong to the package `internal.v1`. Each side
//! identifies itself first.
//!
//! A link shares its port with gRPC. HTTP never begins with a zero byte, so the first byte
//! distinguishes the two.

use std::io;
use std::pin::pin;

use bytes::{Buf as _, BufMut as _, BytesMut};
use cirrus_proto::check_link_message;
use cirrus_proto::internal::v1 as pb;
use futures::{Stream, StreamExt as _};
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Maximum size of a message between nodes, in bytes. Append requests are normally much smaller,
/// but a very large entry is sent in a message of its own, which must not exceed this limit,
/// either.
pub const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

const PREFACE: [u8; 8] = *b"\0CIRRUS2";
const LENGTH_BYTES: usize = 4;
/// Maximum size of an opening, in bytes. Most openings take only a few hundred.
const OPENING_BYTES_MAX: u32 = 8 * 1024;
/// Maximum size of the buffer that is kept for the next message, in bytes. A larger buffer is freed
/// after use.
const BUFFER_BYTES_KEPT: usize = 1024 * 1024;
/// Minimum room for one read, in bytes, so that it can fetch several small messages.
const READ_BYTES_MIN: usize = 16 * 1024;

fn refused(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Opens a link from the caller's side. Returns the called node's answer.
pub(crate) async fn call<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    opening: &pb::LinkOpening,
) -> io::Result<pb::LinkAnswer> {
    write_opening(stream, opening).await?;
    read_opening(stream).await
}

/// Opens a link from the called side. `judge` decides whether the caller is accepted. If it returns
/// `Err`, the link is refused, and the caller gets the error's text as the reason.
pub(crate) async fn answer<S: AsyncRead + AsyncWrite + Unpin, T>(
    stream: &mut S,
    greeting: impl FnOnce() -> pb::Greeting,
    judge: impl FnOnce(pb::LinkOpening) -> Result<T, String>,
) -> io::Result<T> {
    let opening = read_opening(stream).await?;
    let judged = judge(opening);

    // An empty reason tells the caller that it is accepted.
    let reason = match &judged {
        Ok(_) => String::new(),
        Err(reason) => reason.clone(),
    };
    let answer = pb::LinkAnswer {
        from: Some(greeting()),
        refused: reason,
    };
    write_opening(stream, &answer).await?;
    judged.map_err(refused)
}

async fn write_opening<S: AsyncWrite + Unpin>(
    stream: &mut S,
    message: &impl prost::Message,
) -> io::Result<()> {
    let mut opening = BytesMut::new();
    opening.put_slice(&PREFACE);
    opening.put_u32(message.encoded_len() as u32);
    message.encode(&mut opening).map_err(io::Error::other)?;
    stream.write_all(&opening).await?;
    stream.flush().await
}

async fn read_opening<S: AsyncRead + Unpin, M: prost::Message + Default>(
    stream: &mut S,
) -> io::Result<M> {
    let mut preface = [0; PREFACE.len()];
    stream.read_exact(&mut preface).await?;
    if preface != PREFACE {
        return Err(refused(format!(
            "the peer uses another protocol version: its connection begins with \"{}\"; check the \
             peer's address, TLS settings and Cirrus version",
            preface.escape_ascii()
        )));
    }

    let length = stream.read_u32().await?;
    if length > OPENING_BYTES_MAX {
        return Err(refused(format!(
            "the handshake has {length} bytes, above the limit of {OPENING_BYTES_MAX}"
        )));
    }

    let mut message = vec![0; length as usize];
    stream.read_exact(&mut message).await?;
    M::decode(message.as_slice()).map_err(|error| refused(format!("malformed handshake: {error}")))
}

/// Writes the messages of a stream until it ends.
pub(crate) async fn write_messages<W: AsyncWrite + Unpin>(
    mut writer: W,
    messages: impl Stream<Item = pb::LinkMessage>,
) -> io::Result<()> {
    let mut messages = pin!(messages);
    let mut buffer = BytesMut::new();
    while let Some(message) = messages.next().await {
        buffer.clear();
        buffer.put_u32(message.encoded_len() as u32);
        message.encode(&mut buffer).map_err(io::Error::other)?;
        writer.write_all(&buffer).await?;
        writer.flush().await?;
        if buffer.capacity() > BUFFER_BYTES_KEPT {
            buffer = BytesMut::new();
        }
    }
    Ok(())
}

/// Reads the messages of a link.
pub(crate) struct MessageReader<R> {
    reader: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> MessageReader<R> {
    pub(crate) fn new(reader: R) -> Self {
        MessageReader {
            reader,
            buffer: BytesMut::new(),
        }
    }

    /// Reads the next message. Returns `None` if the peer has closed the link after a complete
    /// message. This is cancel-safe, so it can be used with a timeout: bytes that were already read
    /// are kept for the next call.
    pub(crate) async fn next(&mut self) -> io::Result<Option<pb::LinkMessage>> {
        loop {
            let missing_bytes = match self.next_length()? {
                Some(length) if self.buffer.len() >= LENGTH_BYTES + length => {
                    return self.take_message(length).map(Some);
                }
                Some(length) => LENGTH_BYTES + length - self.buffer.len(),
                None => LENGTH_BYTES,
            };

            self.buffer.reserve(missing_bytes.max(READ_BYTES_MIN));
            let read_bytes = self.reader.read_buf(&mut self.buffer).await?;
            if read_bytes > 0 {
                continue;
            }

            // The peer has closed the link.
            if self.buffer.is_empty() {
                return Ok(None);
            }
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the connection closed in the middle of a message",
            ));
        }
    }

    /// Returns the length of the next message, once the bytes that state it have arrived.
    fn next_length(&self) -> io::Result<Option<usize>> {
        let Some(mut prefix) = self.buffer.get(..LENGTH_BYTES) else {
            return Ok(None);
        };
        let length = prefix.get_u32() as usize;
        if length > MESSAGE_BYTES_MAX {
            let text = format!("a message of {length} bytes, the limit is {MESSAGE_BYTES_MAX}");
            return Err(refused(text));
        }
        Ok(Some(length))
    }

    /// Takes a message that has arrived completely out of the buffer, and decodes it.
    fn take_message(&mut self, length: usize) -> io::Result<pb::LinkMessage> {
        self.buffer.advance(LENGTH_BYTES);
        let message = self.buffer.split_to(length).freeze();
        // Check first, since a small message can take up very much memory once it is decoded.
        check_link_message(&message).map_err(|failure| refused(failure.message))?;
        pb::LinkMessage::decode(message)
            .map_err(|error| refused(format!("malformed message: {error}")))
    }
}

/// A fuzz target (crates/tools/fuzz).
#[doc(hidden)]
pub fn fuzz_link(bytes: &[u8]) {
    use futures::FutureExt as _;
    use pb::link_frame::Body;

    use crate::raft::convert::{append_from_pb, append_result_from_pb, required_vote};

    // Read the bytes as an opening, and then as a message. Only a panic counts, not the results.
    let opening = [&PREFACE, bytes].concat();
    drop(read_opening::<_, pb::LinkOpening>(&mut &opening[..]).now_or_never());

    let framed = [&(bytes.len() as u32).to_be_bytes(), bytes].concat();
    let Some(Ok(Some(message))) = MessageReader::new(&framed[..]).next().now_or_never() else {
        return;
    };
    for body in message.frames.into_iter().filter_map(|frame| frame.body) {
        match body {
            Body::Append(request) | Body::Heartbeat(request) => drop(append_from_pb(request)),
            Body::AppendResponse(response) => drop(append_result_from_pb(response)),
            Body::Vote(request) => drop(required_vote(&request.vote, "VoteRequest")),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cirrus_proto::internal::v1::link_frame::Body;

    use super::*;

    fn message(call_id: u64, text_bytes: usize) -> pb::LinkMessage {
        let body = Some(Body::Failed("x".repeat(text_bytes)));
        pb::LinkMessage {
            frames: vec![pb::LinkFrame {
                shard_id: 1,
                replica_id: 1,
                call_id,
                body,
            }],
        }
    }

    #[tokio::test]
    async fn messages_arrive_whole_however_the_bytes_are_cut() {
        // Tiny pieces are slow. The 23rd message is the first that exceeds the 16 KiB which the
        // reader reserves.
        let few = if std::env::var_os("CIRRUS_TEST_FULL").is_some() {
            50
        } else {
            23
        };
        for (capacity, count) in [(1, few), (3, few), (4096, 50), (1 << 20, 50_u64)] {
            let sent: Vec<pb::LinkMessage> = (0..count)
                .map(|nth| message(nth, (nth * nth * 37) as usize))
                .collect();
            let (near, far) = tokio::io::duplex(capacity);
            let writing = tokio::spawn(write_messages(near, futures::stream::iter(sent.clone())));
            let mut reader = MessageReader::new(far);
            let mut received = Vec::new();
            while let Some(message) = reader.next().await.unwrap() {
                received.push(message);
            }
            writing.await.unwrap().unwrap();
            assert_eq!(received, sent, "{capacity} bytes at a time");
        }
    }

    #[tokio::test]
    async fn what_is_no_message_is_refused() {
        // Each frame takes two bytes here, but several hundred once it is decoded.
        let empty_frames = [0x0a, 0].repeat(1_000_000);
        let many = [
            &(empty_frames.len() as u32).to_be_bytes()[..],
            &empty_frames,
        ]
        .concat();
        let cases: [(&[u8], &str); 4] = [
            (&many, "bytes or more in memory"),
            (
                b"\xff\xff\xff\xff",
                "4294967295 bytes, the limit is 67108864",
            ),
            (b"\0\0\0\x01\xff", "malformed message"),
            (b"\0\0\0\x05ab", "closed in the middle"),
        ];
        for (bytes, expected) in cases {
            let error = MessageReader::new(bytes)
                .next()
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn each_side_of_a_link_learns_who_the_other_is_and_why_it_is_refused() {
        let opening = pb::LinkOpening {
            to_node_id: 7,
            ..Default::default()
        };
        let greeting = || pb::Greeting {
            cluster_id: "c".to_owned(),
            ..Default::default()
        };
        for refusal in [None, Some("not you")] {
            let (mut near, mut far) = tokio::io::duplex(64);
            let judge = |opening: pb::LinkOpening| {
                refusal.map_or(Ok(opening.to_node_id), |why| Err(why.to_owned()))
            };
            let (called, answered) =
                tokio::join!(call(&mut near, &opening), answer(&mut far, greeting, judge));
            let called = called.unwrap();
            assert_eq!(
                (called.from, called.refused.as_str()),
                (Some(greeting()), refusal.unwrap_or_default())
            );
            assert_eq!(answered.ok(), refusal.is_none().then_some(7));
        }
    }

    #[tokio::test]
    async fn what_is_no_opening_is_refused() {
        for opening in [
            b"\0CIRRUS1\0\0\0\0".as_slice(),
            b"\0CIRRUS2\xff\0\0\0",
            b"\0CIRRUS2\0\0\0\x01\xff",
            b"PRI * HTTP/2.0\r\n",
        ] {
            let (mut near, mut far) = tokio::io::duplex(64);
            near.write_all(opening).await.unwrap();
            let answered = answer(&mut far, pb::Greeting::default, |_| Ok(())).await;
            assert_eq!(answered.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
