//! Follows the changes of keys and databases. If the node that serves the stream is lost, another
//! one goes on at the same position.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::v1::follow_request::Start;
use cirrus_proto::v1::{ChangedKey, FollowRequest, FollowResponse, WatchRequest, WatchResponse};
use tonic::Streaming;

use crate::ClientError;
use crate::raw::streams::next_in_time;
use crate::raw::{RawClient, Retry};
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::Route;

/// A node with many watchers sends a message only every 30 s. The connection's pings notice much
/// sooner if the node has stopped.
const SILENCE_MAX: Duration = Duration::from_secs(45);

/// An open stream of changes.
pub struct Changes {
    client: RawClient,
    /// Its `start` is the last position that was received.
    request: FollowRequest,
    is_watch: bool,
    open: Option<(Arc<Node>, Messages)>,
    /// The keys in the parts that the open stream has sent of a large change.
    earlier_keys: Vec<ChangedKey>,
}

enum Messages {
    Follow(Streaming<FollowResponse>),
    Watch(Streaming<WatchResponse>),
}

impl Messages {
    /// Waits for the next message. That of a watch is returned in the form of a `FollowResponse`.
    async fn next(&mut self) -> Result<Option<FollowResponse>, AttemptError> {
        match self {
            Messages::Follow(messages) => next_in_time(messages, SILENCE_MAX).await,
            Messages::Watch(messages) => {
                let Some(message) = next_in_time(messages, SILENCE_MAX).await? else {
                    return Ok(None);
                };
                Ok(Some(FollowResponse {
                    changes: message.changes,
                    position: message.position,
                    begins_at_ms: 0,
                }))
            }
        }
    }
}

impl RawClient {
    /// Follows the changes of keys and databases. The stream is established once [`Changes::next`]
    /// has returned its first message.
    pub fn follow(&self, request: FollowRequest) -> Changes {
        Changes {
            client: self.clone(),
            request,
            is_watch: false,
            open: None,
            earlier_keys: Vec::new(),
        }
    }

    /// Like [`RawClient::follow`], for one key, or for the keys with a prefix.
    pub fn watch(&self, request: WatchRequest) -> Changes {
        Changes {
            is_watch: true,
            ..self.follow(request.into())
        }
    }
}

impl Changes {
    /// Returns the next message, which has no changes if there were none for a while. Returns
    /// `None` at the end of a stream with `until_now`. Fails if no node serves the stream for as
    /// long as the client's timeout. A later call tries again from there.
    pub async fn next(&mut self) -> Result<Option<FollowResponse>, ClientError> {
        // The timeout starts only once there is no stream, since an open one may be quiet for long.
        let mut retry: Option<Retry> = None;
        loop {
            let (node, messages) = match self.open.take() {
                Some(open) => self.open.insert(open),
                None => {
                    let retry = retry.get_or_insert_with(|| self.client.retry_for_read());
                    let open = self.open(retry).await?;
                    self.open.insert(open)
                }
            };

            let cause = match messages.next().await {
                Ok(Some(mut message)) => {
                    if let Some(change) = message.changes.first_mut() {
                        self.earlier_keys.append(&mut change.keys);
                        if change.is_incomplete {
                            continue;
                        }
                        change.keys = std::mem::take(&mut self.earlier_keys);
                    }
                    self.request.start = Some(Start::Position(message.position.clone()));
                    return Ok(Some(message));
                }
                Ok(None) if self.request.until_now => return Ok(None),
                Ok(None) => AttemptError::Lost("the node ended the stream".to_owned()),
                Err(cause) => cause,
            };

            let node = Arc::clone(node);
            let retry = retry.get_or_insert_with(|| self.client.retry_for_read());
            self.open = None;
            self.earlier_keys.clear();
            self.client.recover(retry, Route::Any, &node, cause).await?;
        }
    }

    /// Opens a stream at the last position, on any node that serves it.
    async fn open(&self, retry: &mut Retry) -> Result<(Arc<Node>, Messages), ClientError> {
        let FollowRequest {
            start,
            prefix,
            key,
            batch_size,
            ..
        } = self.request.clone();
        match start {
            Some(Start::Position(position)) if self.is_watch => {
                let request = WatchRequest {
                    prefix,
                    key,
                    position,
                    batch_size,
                };
                let (node, messages) = self.client.open_anywhere(retry, &request).await?;
                Ok((node, Messages::Watch(messages)))
            }
            _ => {
                let (node, messages) = self.client.open_anywhere(retry, &self.request).await?;
                Ok((node, Messages::Follow(messages)))
            }
        }
    }
}
