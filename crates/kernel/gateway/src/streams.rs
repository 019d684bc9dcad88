//! Requests that are answered by a stream, or arrive as one.

use cirrus_proto::Failure;
use futures::stream::BoxStream;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

/// A stream of messages. It is complete unless it ends with a failure.
pub type Messages<M> = BoxStream<'static, Result<M, Failure>>;

/// Returns the stream of what a task sends.
pub fn messages_of<M: Send + 'static>(receiver: mpsc::Receiver<Result<M, Failure>>) -> Messages<M> {
    Box::pin(ReceiverStream::new(receiver))
}

/// Tells long requests that the node stops.
#[derive(Clone)]
pub struct Stopping(watch::Receiver<bool>);

impl Stopping {
    pub(crate) fn new(is_stopping: watch::Receiver<bool>) -> Stopping {
        Stopping(is_stopping)
    }

    /// Waits until the node stops, and returns the failure with which long requests end then.
    pub async fn wait(&mut self) -> Failure {
        // This only fails if the sender was dropped, which also means that the node is stopping.
        let _ = self.0.wait_for(|stopping| *stopping).await;
        crate::drain::refusal()
    }

    /// Runs work until it ends, or the node stops.
    pub async fn or<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut stopping = self.clone();
        tokio::select! {
            outcome = work => outcome,
            failure = stopping.wait() => Err(failure),
        }
    }
}
