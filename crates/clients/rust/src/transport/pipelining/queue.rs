//! The requests of one stream: those that are still to be written, and who waits for each answer.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::PipelineFields;
use cirrus_proto::limits::Limits;
use http::HeaderValue;
use prost::Message;
use tokio::sync::oneshot;
use tonic::Code;

use super::messages::{Envelope, write_request};
use crate::transport::attempt::Answer;
use crate::transport::policy::AttemptError;

/// Maximum number of unanswered requests. By default, a node reads this many ahead, so no request
/// waits behind slow ones.
const REQUESTS_MAX: usize = Limits::DEFAULT.pipeline_requests;
/// Maximum size of a request, in bytes. A full stream then stays within the node's other limit.
pub(super) const REQUEST_BYTES_MAX: usize = Limits::DEFAULT.pipeline_bytes / REQUESTS_MAX;

type Outcome = Result<Envelope, AttemptError>;

#[derive(Default)]
pub(super) struct Queue {
    unwritten: Vec<u8>,
    /// By the requests' ids. A request whose caller has given up keeps its id until it is answered.
    waiters: Vec<Option<oneshot::Sender<Outcome>>>,
    free_ids: Vec<usize>,
}

impl Queue {
    /// Adds a request. Returns `None` if the stream is full.
    pub(super) fn push(
        &mut self,
        request: &impl Message,
        fields: PipelineFields,
        timeout: Duration,
    ) -> Option<PendingAnswer> {
        let id = self.take_free_id()?;
        write_request(&mut self.unwritten, id as u64, request, fields, timeout);

        let (sender, outcome) = oneshot::channel();
        self.waiters[id] = Some(sender);
        Some(PendingAnswer { outcome, fields })
    }

    fn take_free_id(&mut self) -> Option<usize> {
        if self.free_ids.is_empty() && self.waiters.len() < REQUESTS_MAX {
            self.waiters.push(None);
            return Some(self.waiters.len() - 1);
        }
        self.free_ids.pop()
    }

    pub(super) fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    pub(super) fn take_unwritten(&mut self) -> Bytes {
        // The next batch is probably as large as this one.
        let next = Vec::with_capacity(self.unwritten.len());
        std::mem::replace(&mut self.unwritten, next).into()
    }

    /// Whether some caller still waits for an answer.
    pub(super) fn is_awaited(&self) -> bool {
        let mut waiters = self.waiters.iter().flatten();
        waiters.any(|waiter| !waiter.is_closed())
    }

    /// Passes an answer to its caller. Fails if no request has its id.
    pub(super) fn answer(&mut self, envelope: Envelope) -> Result<(), String> {
        let id = envelope.id as usize;
        let Some(waiter) = self.waiters.get_mut(id).and_then(Option::take) else {
            return Err(format!("a response has the id {id}, which no request has"));
        };
        self.free_ids.push(id);
        tell(waiter, Ok(envelope));
        Ok(())
    }

    /// Ends all requests with this error.
    pub(super) fn fail(self, cause: &AttemptError) {
        for waiter in self.waiters.into_iter().flatten() {
            tell(waiter, Err(cause.clone()));
        }
    }
}

fn tell(waiter: oneshot::Sender<Outcome>, outcome: Outcome) {
    if waiter.send(outcome).is_err() {
        tracing::trace!("a pipelined request has ended after its caller gave up");
    }
}

/// The answer to a request on the stream. Dropping this does not stop the node's work on it.
pub(crate) struct PendingAnswer {
    outcome: oneshot::Receiver<Outcome>,
    fields: PipelineFields,
}

impl PendingAnswer {
    /// Waits for the answer, and returns its message still encoded.
    pub(crate) async fn receive(self) -> Result<Answer<Bytes>, AttemptError> {
        let Ok(outcome) = self.outcome.await else {
            return Err(AttemptError::Lost("the stream was closed".to_owned()));
        };
        let envelope = outcome?;
        if let Some(failure) = envelope.failure() {
            return Err(failure);
        }
        if envelope.field != self.fields.response {
            return Err(malformed("is that of another method"));
        }

        let leader = match envelope.leader_address {
            none if none.is_empty() => None,
            address => Some(
                HeaderValue::from_maybe_shared(address)
                    .map_err(|_| malformed("names a leader with an invalid address"))?,
            ),
        };
        Ok(Answer {
            message: envelope.message,
            leader,
        })
    }
}

fn malformed(problem: &str) -> AttemptError {
    let message = format!("the response {problem}; this is a bug in Cirrus, please report it");
    AttemptError::Foreign(Code::Internal, message)
}
