//! Follows the changes of prefixes, once for all of a caller's connections, and for as long as one
//! of them needs it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::v1::{KeyValuePair, WatchRequest};
use cirrus_proto::{Advice, Failure, Reason};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::backend::Backend;

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Gets each changed key, in order.
pub(crate) type Sink = Arc<dyn Fn(KeyValuePair) -> BoxFuture<'static, ()> + Send + Sync>;

/// `None` while the stream is being opened.
type State = Option<Result<(), Failure>>;

/// Keeps a stream open.
pub(crate) struct Feed(watch::Receiver<State>);

impl Feed {
    /// Waits until one of some streams has ended, so that changes are missed.
    pub(crate) async fn any_ended(feeds: &mut [Feed]) {
        let ends = feeds.iter_mut().map(|feed| {
            async { drop(feed.0.wait_for(|state| matches!(state, Some(Err(_)))).await) }.boxed()
        });
        futures::future::select_all(ends.chain([std::future::pending().boxed()])).await;
    }
}

pub(crate) struct Feeds {
    backend: Arc<dyn Backend>,
    sink: Sink,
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

    /// Returns once the sink is certain to get all later changes of the narrow prefix. The wide one
    /// includes it, and is preferred if the caller may read it.
    pub(crate) async fn follow(
        self: &Arc<Self>,
        wide: &[u8],
        narrow: &[u8],
    ) -> Result<Feed, Failure> {
        let was_denied = self.open.lock().contains_key(narrow);
        match self.join(if was_denied { narrow } else { wide }).await {
            Err(failure) if failure.reason == Reason::PermissionDenied => self.join(narrow).await,
            joined => joined,
        }
    }

    async fn join(self: &Arc<Self>, prefix: &[u8]) -> Result<Feed, Failure> {
        let start = |prefix: &Bytes| {
            let state = watch::Sender::new(None);
            tokio::spawn(self.clone().serve(prefix.clone(), state.clone()));
            state
        };
        let mut state = self
            .open
            .lock()
            .entry(Bytes::copy_from_slice(prefix))
            .or_insert_with_key(start)
            .subscribe();
        state
            .wait_for(Option::is_some)
            .await
            .map_err(Failure::internal)?
            .clone()
            .transpose()?;
        Ok(Feed(state))
    }

    async fn serve(self: Arc<Self>, prefix: Bytes, state: watch::Sender<State>) {
        let mut reading = std::pin::pin!(self.read(&prefix, &state));
        loop {
            let failure = tokio::select! {
                Err(failure) = &mut reading => Some(failure),
                () = state.closed() => None,
            };
            // Connections join under this lock, so none can join a stream that is ending.
            let mut open = self.open.lock();
            if failure.is_some() || state.is_closed() {
                state.send_replace(failure.map(Err));
                open.remove(&prefix);
                return;
            }
        }
    }

    async fn read(
        &self,
        prefix: &Bytes,
        state: &watch::Sender<State>,
    ) -> Result<std::convert::Infallible, Failure> {
        let mut request = WatchRequest {
            prefix: prefix.clone(),
            ..WatchRequest::default()
        };
        loop {
            let mut messages = self.backend.watch(request.clone()).await?;
            while let Some(message) = messages.next().await {
                let message = match message {
                    Ok(message) if message.position.is_empty() => continue,
                    Ok(message) => message,
                    Err(failure)
                        if matches!(failure.advice(), Advice::FixRequest | Advice::Report) =>
                    {
                        return Err(failure);
                    }
                    Err(_) => break,
                };
                request.position = message.position;
                state.send_if_modified(|state| state.replace(Ok(())).is_none());
                for pair in Vec::from_iter(
                    message
                        .changes
                        .into_iter()
                        .flat_map(|change| change.keys)
                        .flat_map(|key| key.pair),
                ) {
                    (self.sink)(pair).await;
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
