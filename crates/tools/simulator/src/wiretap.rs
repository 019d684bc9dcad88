//! Overhears the Lock and Unlock commands that nodes send each other, so that faults can be aimed
//! at transactions across shards.

use bytes::{Buf as _, Bytes, BytesMut};
use cirrus_proto::internal::v1::{Command, ExecuteRequest, RequestBatch, command, execute_request};
use prost::Message as _;

/// What a client of HTTP/2 sends first. The links of Raft begin otherwise.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const DATA_FRAME: u8 = 0;
/// gRPC puts a flag and the length before each message.
const MESSAGE_HEADER_BYTES: usize = 5;

/// The messages of a transaction's home shard to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Lock,
    Unlock,
}

/// A command on its way from one node to another.
#[derive(Clone, Debug)]
pub(crate) struct Overheard {
    pub(crate) message: Message,
    pub(crate) transaction_id: u64,
    pub(crate) sender: usize,
    pub(crate) receiver: usize,
    pub(crate) shard_id: u32,
    pub(crate) command: Command,
}

/// Listens to what the node that has opened a connection sends.
pub(crate) struct Wiretap {
    sender: usize,
    receiver: usize,
    /// `None` until the preface has passed.
    unread: Option<BytesMut>,
}

impl Wiretap {
    pub(crate) fn new(sender: usize, receiver: usize) -> Wiretap {
        Wiretap {
            sender,
            receiver,
            unread: None,
        }
    }

    /// Takes the next bytes of the connection, and returns the commands that they complete. Misses
    /// those that take several frames.
    pub(crate) fn hear(&mut self, mut bytes: &[u8]) -> Vec<Overheard> {
        if let Some(rest) = bytes.strip_prefix(PREFACE) {
            self.unread = Some(BytesMut::new());
            bytes = rest;
        }
        let Some(unread) = &mut self.unread else {
            return Vec::new();
        };
        unread.extend_from_slice(bytes);
        let mut payloads = Vec::new();
        while let Some(mut header) = unread.get(..FRAME_HEADER_BYTES) {
            // A header begins with three bytes for the length of the payload, and one for its kind.
            let frame_bytes = FRAME_HEADER_BYTES + header.get_uint(3) as usize;
            let kind = header.get_u8();
            if unread.len() < frame_bytes {
                break;
            }
            let payload = unread
                .split_to(frame_bytes)
                .freeze()
                .split_off(FRAME_HEADER_BYTES);
            if kind == DATA_FRAME && payload.len() > MESSAGE_HEADER_BYTES {
                payloads.push(payload);
            }
        }
        payloads
            .into_iter()
            .flat_map(requests_in)
            .filter_map(|request| self.overhear(request))
            .collect()
    }

    /// Returns the Lock or Unlock that a request carries.
    fn overhear(&self, request: ExecuteRequest) -> Option<Overheard> {
        let execute_request::Kind::Command(command) = request.kind? else {
            return None;
        };
        let (message, transaction_id) = match command.kind.as_ref()? {
            command::Kind::Lock(lock) => (Message::Lock, lock.transaction_id),
            command::Kind::Unlock(unlock) => (Message::Unlock, unlock.transaction_id),
            _ => return None,
        };
        let sender = self.sender;
        let receiver = self.receiver;
        let shard_id = request.shard_id;
        Some(Overheard {
            message,
            transaction_id,
            sender,
            receiver,
            shard_id,
            command,
        })
    }
}

/// Returns the requests in the whole messages with which a frame begins. A message is one request,
/// or a batch of them. They cannot be confused, since their first fields differ in type.
fn requests_in(mut payload: Bytes) -> Vec<ExecuteRequest> {
    let mut requests = Vec::new();
    while payload.len() > MESSAGE_HEADER_BYTES {
        let _flag = payload.get_u8();
        let message_bytes = payload.get_u32() as usize;
        if payload.len() < message_bytes {
            break;
        }
        let message = payload.split_to(message_bytes);

        if let Ok(batch) = RequestBatch::decode(message.clone()) {
            let streamed = batch.requests.into_iter();
            requests.extend(streamed.filter_map(|one| ExecuteRequest::decode(one.request).ok()));
        }
        requests.extend(ExecuteRequest::decode(message).ok());
    }
    requests
}
