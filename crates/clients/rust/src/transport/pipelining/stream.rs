//! The life of one shared stream, and the task that writes its requests and reads its answers.
//!
//! The task reads whether or not callers do, so a slow caller holds up nobody.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::v1::PipelineRequest;
use cirrus_proto::{PipelineFields, Reason, Rpc as _, UNORDERED_METADATA};
use h2::{RecvStream, SendStream};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::messages::AnswerReader;
use super::queue::{PendingAnswer, Queue};
use crate::Authorization;
use crate::transport::attempt::within;
use crate::transport::connection::{Connection, Duplex};
use crate::transport::policy::AttemptError;

/// How long a node may take to accept a stream. Some proxies never pass its headers on.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// After a stream was refused or has broken, no other is opened for this long.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);
/// How often the task checks whether the stream is still in use. A node allows few streams.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The callers' side of a stream. Dropping this retires the stream.
pub(super) struct SharedStream {
    shared: Arc<Shared>,
    authorization: Authorization,
    /// The version of the credentials with which the node serves all of the stream's requests.
    authorization_version: u64,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Tells the task that there are requests to write, or that the stream is retired.
    changed: Notify,
}

#[derive(Default)]
struct State {
    phase: Phase,
    queue: Queue,
    /// Whether a request has come since the task last checked.
    was_used: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Opening,
    Open,
    /// The stream takes no more requests, and ends once nobody waits for an answer.
    Retired,
    Failed {
        at: Instant,
    },
}

impl SharedStream {
    /// Opens a stream in the background.
    pub(super) fn open(connection: Connection) -> SharedStream {
        let authorization = connection.authorization().clone();
        let stream = SharedStream {
            shared: Arc::default(),
            authorization_version: authorization.version(),
            authorization,
        };
        tokio::spawn(Task(Arc::clone(&stream.shared)).run(connection));
        stream
    }

    /// Queues a request. Returns `None` if the stream does not take it.
    pub(super) fn send(
        &self,
        request: &impl Message,
        fields: PipelineFields,
        timeout: Duration,
    ) -> Option<PendingAnswer> {
        if self.authorization.version() != self.authorization_version {
            self.shared.retire();
        }

        let mut state = self.shared.state.lock();
        if state.phase != Phase::Open {
            return None;
        }
        let is_task_told = state.queue.has_unwritten();
        let answer = state.queue.push(request, fields, timeout)?;
        state.was_used = true;
        drop(state);

        if !is_task_told {
            self.shared.changed.notify_one();
        }
        Some(answer)
    }

    /// Whether another stream may be opened in place of this one.
    pub(super) fn may_be_replaced(&self) -> bool {
        match self.shared.state.lock().phase {
            Phase::Opening | Phase::Open => false,
            Phase::Retired => true,
            Phase::Failed { at } => at.elapsed() >= REOPEN_PAUSE,
        }
    }
}

impl Drop for SharedStream {
    fn drop(&mut self) {
        self.shared.retire();
    }
}

impl Shared {
    fn retire(&self) {
        let mut state = self.state.lock();
        if matches!(state.phase, Phase::Opening | Phase::Open) {
            state.phase = Phase::Retired;
            self.changed.notify_one();
        }
    }
}

/// The task's side of a stream.
struct Task(Arc<Shared>);

impl Task {
    /// Returning resets the stream, so the node stops working on the requests that were given up.
    async fn run(self, connection: Connection) {
        let Err(cause) = self.carry_requests(connection).await else {
            return;
        };
        tracing::debug!(?cause, "a shared stream has failed; using plain calls");

        let mut state = self.0.state.lock();
        state.phase = Phase::Failed { at: Instant::now() };
        std::mem::take(&mut state.queue).fail(&cause);
    }

    /// Returns once the stream is not needed any more.
    async fn carry_requests(&self, mut connection: Connection) -> Result<(), AttemptError> {
        let stream = within(OPEN_TIMEOUT, open(&mut connection)).await?;
        {
            let mut state = self.0.state.lock();
            if state.phase == Phase::Opening {
                state.phase = Phase::Open;
            }
        }

        tokio::select! {
            biased;
            cause = self.read_answers(stream.answers) => Err(cause),
            () = self.write_requests(stream.requests, connection) => Ok(()),
            () = self.until_idle() => Ok(()),
        }
    }

    /// Returns if the stream is retired, and nobody waits for it.
    async fn write_requests(&self, mut requests: SendStream<Bytes>, mut connection: Connection) {
        loop {
            self.0.changed.notified().await;
            // Tokio runs a task directly after the one that has woken it. Let the callers that are
            // ready to run add their requests first.
            yield_now().await;

            // A node that will stop asks its clients to move, but lets their streams go on.
            if !connection.accepts_streams() {
                self.0.retire();
            }

            let batch = {
                let mut state = self.0.state.lock();
                if state.phase == Phase::Retired && !state.queue.is_awaited() {
                    return;
                }
                state.queue.take_unwritten()
            };
            // The queue's limits bound what h2 buffers here, and the reader reports any error.
            if !batch.is_empty()
                && let Err(error) = requests.send_data(batch, false)
            {
                tracing::trace!(%error, "requests were not written to a shared stream");
            }
        }
    }

    /// Returns the error for the requests that have no answer when the stream ends.
    async fn read_answers(&self, mut answers: RecvStream) -> AttemptError {
        // Even an error that would prove that a plain call was never sent says nothing about the
        // requests of a stream.
        if let Err(problem) = self.pass_answers_on(&mut answers).await {
            return AttemptError::Lost(problem);
        }
        let status = match answers.trailers().await {
            Ok(trailers) => trailers.as_ref().and_then(Status::from_header_map),
            Err(error) => return AttemptError::Lost(error.to_string()),
        };

        match status.map(AttemptError::from) {
            // A stopping node answers every request that it has read, so the others had no effect.
            Some(AttemptError::Failed(failure)) if failure.reason == Reason::ShuttingDown => {
                AttemptError::Failed(failure)
            }
            // Any other failure may belong to one request, while the others have taken effect.
            Some(AttemptError::Failed(failure)) => {
                AttemptError::Lost(format!("the stream ended with {failure}"))
            }
            _ => AttemptError::Lost("the stream ended before the response".to_owned()),
        }
    }

    async fn pass_answers_on(&self, answers: &mut RecvStream) -> Result<(), String> {
        let mut reader = AnswerReader::default();
        while let Some(data) = answers.data().await {
            let data = data.map_err(|error| error.to_string())?;
            let released = answers.flow_control().release_capacity(data.len());
            released.map_err(|error| error.to_string())?;

            reader.push(&data);
            while let Some(envelope) = reader.next()? {
                // A new stream may get further, since it shows the credentials again.
                let failure = envelope.failure();
                if failure.is_some_and(|cause| cause.is_unauthenticated()) {
                    self.0.retire();
                }
                self.0.state.lock().queue.answer(envelope)?;
            }
        }
        Ok(())
    }

    /// Retires the stream and returns, once no request has come for a while and none is awaited.
    async fn until_idle(&self) {
        loop {
            sleep(IDLE_INTERVAL).await;

            let mut state = self.0.state.lock();
            let was_used = std::mem::take(&mut state.was_used);
            if !was_used && !state.queue.is_awaited() {
                state.phase = Phase::Retired;
                return;
            }
        }
    }
}

impl Drop for Task {
    /// The task's runtime may end before the client does.
    fn drop(&mut self) {
        self.0.retire();
        self.0.state.lock().queue = Queue::default();
    }
}

/// Fails if the node refuses the stream, or would keep its requests in order.
async fn open(connection: &mut Connection) -> Result<Duplex, AttemptError> {
    let stream = connection.duplex(PipelineRequest::PATH).await?;
    if !stream.headers.contains_key(UNORDERED_METADATA) {
        let problem = "the node's pipelines have no unordered requests".to_owned();
        return Err(AttemptError::Foreign(Code::Unimplemented, problem));
    }
    Ok(stream)
}
