//! Passes on large request messages only once they are complete, and ends a request whose body
//! takes too long.
//!
//! A gRPC message begins with its length, and decoders allocate memory for the whole message as
//! soon as they know this length. A client that announces a thousand large messages and sends none
//! would cost gigabytes. With this module, memory is only used for data that has arrived.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use cirrus_gateway::{ArrivingBody, Bodies, SMALL_BODY_BYTES};
use cirrus_limiter::Tenant;
use cirrus_proto::Failure;
use cirrus_proto::codec::framing::{PREFIX_BYTES, length};
use http_body::{Body, Frame};
use hyper::body::Incoming;
use tonic::Status;

use crate::MESSAGE_BYTES_MAX;

/// What a body consists of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expected {
    /// One message. The whole body has a deadline.
    One,
    /// Any number of messages, with any pauses between them. Each large message has a deadline.
    Stream,
    /// Another node's messages, which have no deadline here.
    FromPeer,
}

/// The body of a gRPC request. Each of its frames has bytes of only one message.
pub(super) struct RequestBody {
    body: Incoming,
    bodies: Arc<Bodies>,
    tenant: Tenant,
    expected: Expected,
    /// Counts the request while it is waited for. A small one that arrives together with its
    /// headers never gets this far.
    arriving: Option<ArrivingBody>,
    /// The bytes that have arrived and are not counted.
    uncounted: usize,
    splitter: Splitter,
}

/// Finds the messages in a body's bytes.
#[derive(Default)]
struct Splitter {
    /// Longer messages are not held back, since decoders refuse them by their prefix.
    bytes_max: usize,
    /// Number of messages of which at least one byte has arrived.
    messages_begun: usize,
    /// The bytes of an incomplete prefix.
    prefix: Vec<u8>,
    /// Number of bytes of the current message that have not arrived yet.
    missing_bytes: usize,
    /// Whether the current message is large. For a small one, memory may be allocated in advance.
    is_holding: bool,
    /// The parts of an incomplete large message that have arrived.
    held_parts: Vec<Bytes>,
    /// The parts that are ready for the decoder: of small messages, and of complete large ones.
    ready_parts: VecDeque<Bytes>,
}

impl RequestBody {
    pub(super) fn new(
        body: Incoming,
        bodies: Arc<Bodies>,
        tenant: Tenant,
        expected: Expected,
    ) -> Self {
        let bytes_max = if expected == Expected::FromPeer {
            usize::MAX
        } else {
            MESSAGE_BYTES_MAX
        };
        let splitter = Splitter {
            bytes_max,
            ..Splitter::default()
        };
        RequestBody {
            body,
            bodies,
            tenant,
            expected,
            arriving: None,
            uncounted: 0,
            splitter,
        }
    }

    /// Gives newly arrived bytes to the splitter, and counts those that stay in memory towards the
    /// node's limit on arriving requests.
    fn take(&mut self, part: Bytes) -> Result<(), Failure> {
        let was_holding = self.splitter.is_holding;
        let begun_before = self.splitter.messages_begun;
        let bytes = part.len();
        self.splitter.take(part);
        let is_holding = self.splitter.is_holding;

        if self.expected == Expected::One && self.splitter.messages_begun > 1 {
            return Err(Failure::invalid_field(
                "request",
                "this method takes only one message",
            ));
        }

        // Each large message has its own count and deadline, which end once it is complete.
        let has_next_begun = self.splitter.messages_begun != begun_before;
        if was_holding && (!is_holding || has_next_begun) {
            self.arriving = None;
        }

        // Bytes stay in memory if they are held here, or if they belong to a request's only
        // message, which its method collects.
        let is_single_small = self.expected == Expected::One && !was_holding;
        if is_holding || is_single_small {
            self.uncounted += bytes;
        }
        if is_holding || self.arriving.is_some() {
            self.count()?;
        }
        Ok(())
    }

    /// Registers the request as arriving, unless it is already, and adds its uncounted bytes.
    fn count(&mut self) -> Result<(), Failure> {
        let arriving = match &mut self.arriving {
            Some(arriving) => arriving,
            none => none.insert(self.bodies.begin(self.tenant)?),
        };
        if self.uncounted > 0 {
            arriving.add(std::mem::take(&mut self.uncounted));
        }
        Ok(())
    }

    /// Waits for a client that has sent nothing new, until its deadline.
    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<Failure> {
        // Counting starts the deadline, which a stream has only within a large message.
        if self.expected == Expected::One
            && let Err(failure) = self.count()
        {
            return Poll::Ready(failure);
        }

        if self.expected == Expected::FromPeer {
            return Poll::Pending;
        }
        let Some(arriving) = &mut self.arriving else {
            return Poll::Pending;
        };

        // The request may have to make way for others while its client is silent.
        if let Poll::Ready(Err(failure)) = arriving.poll_room(context) {
            return Poll::Ready(failure);
        }
        arriving.poll_deadline(context)
    }

    /// Frees all that has arrived, and returns the failure as the next frame.
    fn fail(&mut self, failure: Failure) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.arriving = None;
        self.splitter = Splitter::default();
        Poll::Ready(Some(Err(failure.into())))
    }
}

impl Splitter {
    /// Takes the next bytes of the body, and queues them for the decoder, or holds them back if
    /// they belong to an incomplete large message. `part` may begin and end anywhere in a message.
    fn take(&mut self, mut part: Bytes) {
        while !part.is_empty() {
            // Within a message's contents: take as many bytes as belong to this message.
            if self.missing_bytes > 0 {
                let arrived = part.split_to(part.len().min(self.missing_bytes));
                self.missing_bytes -= arrived.len();
                self.queue_part(arrived);
                continue;
            }

            // Otherwise, a length prefix comes next. If none of it has arrived, a message begins.
            if self.prefix.is_empty() {
                self.messages_begun += 1;
                // A message that has arrived whole stays in one piece.
                if let Some(length) = length(&part)
                    && PREFIX_BYTES + length <= part.len()
                {
                    let message = part.split_to(PREFIX_BYTES + length);
                    self.ready_parts.push_back(message);
                    continue;
                }
            }
            self.take_prefix(&mut part);
        }
    }

    /// Moves bytes from `part` to the prefix. A complete prefix says how long its message is, and
    /// so whether to hold it back.
    fn take_prefix(&mut self, part: &mut Bytes) {
        let taken = part.len().min(PREFIX_BYTES - self.prefix.len());
        self.prefix.extend_from_slice(&part[..taken]);
        part.advance(taken);

        let Some(length) = length(&self.prefix) else {
            return;
        };
        self.missing_bytes = length;
        self.is_holding = length > SMALL_BODY_BYTES && length <= self.bytes_max;
        let prefix = std::mem::take(&mut self.prefix);
        self.queue_part(prefix.into());
    }

    /// Queues a part of the current message: in `held_parts` if the message is large, and otherwise
    /// in `ready_parts`. Once the message is complete, all held parts become ready.
    fn queue_part(&mut self, part: Bytes) {
        if self.is_holding {
            self.held_parts.push(part);
        } else {
            self.ready_parts.push_back(part);
        }

        if self.missing_bytes == 0 {
            self.is_holding = false;
            self.ready_parts.extend(self.held_parts.drain(..));
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(arriving) = &mut self.arriving
                && let Err(failure) = ready!(arriving.poll_room(context))
            {
                return self.fail(failure);
            }
            if let Some(part) = self.splitter.ready_parts.pop_front() {
                return Poll::Ready(Some(Ok(Frame::data(part))));
            }

            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
                let failure = ready!(self.poll_silence(context));
                return self.fail(failure);
            };
            match frame {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(part) => {
                        if let Err(failure) = self.take(part) {
                            return self.fail(failure);
                        }
                    }
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                Some(Err(error)) => {
                    return Poll::Ready(Some(Err(Status::from_error(error.into()))));
                }
                // If the body ends within a message, pass on the parts that have arrived. The code
                // that reads them reports that the rest is missing.
                None if self.splitter.held_parts.is_empty() => return Poll::Ready(None),
                None => {
                    let held = std::mem::take(&mut self.splitter.held_parts);
                    self.splitter.ready_parts.extend(held);
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.splitter.ready_parts.is_empty()
            && self.splitter.held_parts.is_empty()
            && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn message(length: usize) -> Vec<u8> {
        let mut message = vec![0];
        message.extend_from_slice(&u32::try_from(length).unwrap().to_be_bytes());
        message.extend((0..length).map(|nth| nth as u8));
        message
    }

    #[test]
    fn all_bytes_pass_in_order_and_large_messages_at_once() {
        let lengths = [
            0,
            1,
            300,
            SMALL_BODY_BYTES,
            SMALL_BODY_BYTES + 1,
            5,
            3 * SMALL_BODY_BYTES,
            7,
        ];
        let sent: Vec<u8> = lengths.iter().flat_map(|length| message(*length)).collect();
        for part_bytes in [1, 4, 1000, 70_000, sent.len()] {
            let mut body = Splitter {
                bytes_max: usize::MAX,
                ..Splitter::default()
            };
            let mut passed = Vec::new();
            for part in sent.chunks(part_bytes) {
                body.take(Bytes::copy_from_slice(part));
                passed.extend(body.ready_parts.drain(..).flatten());
            }
            assert!(
                passed == sent && body.held_parts.is_empty(),
                "{part_bytes} bytes at a time"
            );
        }
    }

    #[test]
    fn no_part_has_bytes_of_two_messages() {
        let one = message(7);
        let sent = one.repeat(3);
        for part_bytes in 1..=sent.len() {
            let mut body = Splitter::default();
            for part in sent.chunks(part_bytes) {
                body.take(Bytes::copy_from_slice(part));
            }

            let mut offset = 0_usize;
            for part in body.ready_parts {
                assert!(offset % one.len() + part.len() <= one.len());
                offset += part.len();
            }
            assert_eq!(offset, sent.len());
        }
    }

    #[test]
    fn what_is_only_announced_is_not_passed() {
        let mut body = Splitter {
            bytes_max: usize::MAX,
            ..Splitter::default()
        };
        let large = message(1 << 20);
        body.take(Bytes::copy_from_slice(&large[..1000]));
        assert!(body.ready_parts.is_empty(), "nobody makes room for it");
        body.take(Bytes::copy_from_slice(&large[1000..]));
        assert_eq!(
            body.ready_parts.iter().map(Bytes::len).sum::<usize>(),
            large.len()
        );
    }
}
