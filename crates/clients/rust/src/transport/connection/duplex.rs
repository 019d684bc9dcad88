//! Opens a stream with messages in both directions, whose caller reads and writes the bytes itself.

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use http::HeaderMap;
use tonic::Status;

use super::Connection;
use super::unary::check_head;

/// A stream that the node has accepted. Dropping both halves resets it.
pub(crate) struct Duplex {
    /// The headers of the node's answer.
    pub(crate) headers: HeaderMap,
    pub(crate) requests: SendStream<Bytes>,
    pub(crate) answers: RecvStream,
}

impl Connection {
    /// Opens a stream without a deadline, and waits until the node has accepted it.
    pub(crate) async fn duplex(&mut self, path: &'static str) -> Result<Duplex, Status> {
        let (answer, requests) = self.open_stream(self.request_head(path), false)?;
        let (head, answers) = answer.await?.into_parts();
        check_head(&head)?;
        Ok(Duplex {
            headers: head.headers,
            requests,
            answers,
        })
    }
}
