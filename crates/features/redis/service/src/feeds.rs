//! Follows the changes of prefixes, once for all of a caller's connections, and for as long as one
//! of them needs it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::v1::{KeyValuePair, WatchRequest};
use cirrus_proto::{Failure, Reason};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::backend::Backend;
use crate::quorum;

const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50));

/// Gets each changed key, in order.
pub(crate) type Sink = Arc<dyn Fn(KeyValuePair) -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Clone)]
enum State {
    /// The stream has no position yet, so changes may still be missed.
    Opening,
    Open,
    Failed(Failure),
}

/// Keeps a stream open.
pub(crate) struct Feed {
    pub(crate) prefix: Bytes,
    state: watch::Receiver<State>,
}

impl Feed {
    /// Waits until one of some streams has ended, so that changes are missed.
    pub(crate) async fn any_ended(feeds: &mut [Feed]) {
        let ends = feeds.iter_mut().map(|feed| feed.ended().boxed());
        // `select_all` needs at least one future.
        let never = std::future::pending().boxed();
        futures::future::select_all(ends.chain([never])).await;
    }

    async fn ended(&mut self) {
        // An error means that the stream's task is gone, which is an end too.
        let _ = self
            .state
            .wait_for(|state| matches!(state, State::Failed(_)))
            .await;
    }
}

pub(crate) struct Feeds {
    backend: Arc<dyn Backend>,
    sink: Sink,
    /// By their prefixes. Each has a task.
    open: Mutex<HashMap<Bytes, watch::Sender<State>>>,
}

impl Feeds {
    pub(crate) fn new(backend: Arc<dyn Backend>, sink: Sink) -> Arc<Feeds> {
        Arc::new(Feeds {
            backend,
            sink,
            open: Mutex::default(),
        })
    }

    /// Follows the changes of the prefix `narrow`, and returns once the sink is certain to get all
    /// later ones. If the caller may read the prefix `wide`, which includes `narrow`, follows that
    /// instead, so that more connections can share the stream.
    pub(crate) async fn follow(
        self: &Arc<Self>,
        wide: &[u8],
        narrow: &[u8],
    ) -> Result<Feed, Failure> {
        // A narrow stream is only opened after the wide one was denied.
        let was_denied = self.open.lock().contains_key(narrow);
        let preferred = if was_denied { narrow } else { wide };

        match self.join(preferred).await {
            Err(failure) if failure.reason == Reason::PermissionDenied => self.join(narrow).await,
            joined => joined,
        }
    }

    /// Waits until the stream of a prefix is open.
    async fn join(self: &Arc<Self>, prefix: &[u8]) -> Result<Feed, Failure> {
        let mut state = self.subscribe(prefix);
        let settled = state.wait_for(|state| !matches!(state, State::Opening));
        let settled = settled.await.map_err(Failure::internal)?.clone();

        if let State::Failed(failure) = settled {
            return Err(failure);
        }
        Ok(Feed {
            prefix: Bytes::copy_from_slice(prefix),
            state,
        })
    }

    /// Returns the state of a prefix's stream, which is started if necessary.
    fn subscribe(self: &Arc<Self>, prefix: &[u8]) -> watch::Receiver<State> {
        let mut open = self.open.lock();
        let entry = open.entry(Bytes::copy_from_slice(prefix));
        let state = entry.or_insert_with_key(|prefix| {
            let state = watch::Sender::new(State::Opening);
            tokio::spawn(self.clone().serve(prefix.clone(), state.clone()));
            state
        });
        state.subscribe()
    }

    /// Reads a stream until it fails, or until no connection needs it.
    async fn serve(self: Arc<Self>, prefix: Bytes, state: watch::Sender<State>) {
        let mut reading = std::pin::pin!(self.read(&prefix, &state));
        loop {
            let failure = tokio::select! {
                Err(failure) = &mut reading => Some(failure),
                failure = quorum::lost(&*self.backend) => Some(failure),
                () = state.closed() => None,
            };

            // Connections join under this lock, so none can join a stream that is ending.
            let mut open = self.open.lock();
            if let Some(failure) = failure {
                state.send_replace(State::Failed(failure));
            } else if !state.is_closed() {
                // A connection has joined since the last one left.
                continue;
            }
            open.remove(&prefix);
            return;
        }
    }

    /// Passes the changes of a prefix to the sink. After an interruption, it resumes at the last
    /// position.
    async fn read(
        &self,
        prefix: &Bytes,
        state: &watch::Sender<State>,
    ) -> Result<Infallible, Failure> {
        let mut request = WatchRequest {
            prefix: prefix.clone(),
            ..WatchRequest::default()
        };
        let mut retries = RETRY.start();
        loop {
            let mut messages = self.backend.watch(request.clone()).await?;
            while let Some(message) = messages.next().await {
                let message = match message {
                    Ok(message) => message,
                    Err(failure) if failure.is_permanent() => return Err(failure),
                    Err(_) => break,
                };
                if message.position.is_empty() {
                    continue;
                }

                request.position = message.position;
                mark_open(state);
                for change in message.changes {
                    for pair in change.keys.into_iter().filter_map(|key| key.pair) {
                        (self.sink)(pair).await;
                    }
                }
            }
            retries.pause().await;
        }
    }
}

/// Sets the state to `Open`. Wakes the waiting connections only if it was `Opening` before.
fn mark_open(state: &watch::Sender<State>) {
    state.send_if_modified(|state| {
        let was_opening = matches!(state, State::Opening);
        *state = State::Open;
        was_opening
    });
}
