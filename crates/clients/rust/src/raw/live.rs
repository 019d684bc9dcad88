//! Receives the outcomes of a live query. If the node that serves it is lost, another one goes on.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_proto::v1::subscribe_response::Outcome;
use cirrus_proto::v1::{
    CallResponse, LiveQuery, SqlQueryResponse, SubscribeRequest, SubscribeResponse, live_query,
};
use tonic::{Code, Streaming};

use crate::ClientError;
use crate::raw::streams::next_in_time;
use crate::raw::{RawClient, Retry};
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::Route;

/// How much later than promised a message may come.
const LATE_MAX: Duration = Duration::from_secs(5);

/// One result of a live query.
#[derive(Clone, Debug, PartialEq)]
pub enum LiveResult {
    /// That of SQL.
    Sql(SqlQueryResponse),
    /// That of a procedure.
    Call(Box<CallResponse>),
}

/// A live query. All of them share the connections to the nodes.
pub struct LiveResults {
    client: RawClient,
    /// Its `known_digest` is that of the last outcome.
    query: LiveQuery,
    open: Option<(Arc<Node>, Streaming<SubscribeResponse>)>,
    /// The time within which the node has promised its next message.
    next_within: Duration,
    /// The error that has ended the query for good.
    ended: Option<ClientError>,
}

/// What a node's message means for the reader of a live query.
enum Received {
    /// The message only shows that the stream is alive.
    Heartbeat,
    /// The outcome is still the one that the reader has.
    Unchanged,
    /// A new result.
    Result(LiveResult),
    /// The query has failed.
    Error(ClientError),
    /// The node cannot run the query at the moment, for this reason.
    Interrupted(String),
}

impl RawClient {
    /// Subscribes to a query, once [`LiveResults::next`] is called.
    pub fn live(&self, query: live_query::Query) -> LiveResults {
        let query = LiveQuery {
            query: Some(query),
            ..LiveQuery::default()
        };
        LiveResults {
            client: self.clone(),
            query,
            open: None,
            next_within: Duration::ZERO,
            ended: None,
        }
    }
}

impl LiveResults {
    /// Returns the current result at first, and then waits until it differs. Dropping the future
    /// loses nothing.
    ///
    /// # Errors
    /// The query's failure, or that no node has served it for as long as the client's timeout.
    /// Unless [`Self::has_ended`], a later call waits for the next outcome.
    pub async fn next(&mut self) -> Result<LiveResult, ClientError> {
        // The client's timeout starts only once there is no open stream, since a result may stay
        // unchanged for any length of time.
        let mut retry: Option<Retry> = None;
        loop {
            if let Some(error) = &self.ended {
                return Err(error.clone());
            }
            let (node, messages) = match self.open.take() {
                Some(open) => self.open.insert(open),
                None => {
                    let retry = retry.get_or_insert_with(|| self.client.retry_for_read());
                    let open = self.subscribe(retry).await?;
                    self.open.insert(open)
                }
            };
            let node = Arc::clone(node);

            let received = next_in_time(messages, self.next_within + LATE_MAX).await;
            let cause = match received {
                Ok(Some(message)) => match self.receive(message, &node) {
                    Received::Heartbeat => continue,
                    Received::Unchanged => {
                        // The query is served again, so a later failure gets the whole timeout.
                        retry = None;
                        continue;
                    }
                    Received::Result(result) => return Ok(result),
                    Received::Error(error) => return Err(error),
                    Received::Interrupted(problem) => AttemptError::Lost(problem),
                },
                Ok(None) => AttemptError::Lost("the node ended the stream".to_owned()),
                Err(cause) => cause,
            };

            self.open = None;
            let retry = retry.get_or_insert_with(|| self.client.retry_for_read());
            self.client.recover(retry, Route::Any, &node, cause).await?;
        }
    }

    /// Opens a stream for the query on any node. If another attempt would fail with the same error,
    /// ends the query for good.
    async fn subscribe(
        &mut self,
        retry: &mut Retry,
    ) -> Result<(Arc<Node>, Streaming<SubscribeResponse>), ClientError> {
        let request = SubscribeRequest {
            queries: vec![self.query.clone()],
        };
        let opened = self.client.open_anywhere(retry, &request).await;
        if let Err(error) = &opened
            && is_final(error)
        {
            self.ended = Some(error.clone());
        }
        opened
    }

    /// Updates the query's state with a message from `node`, and returns what the message means.
    fn receive(&mut self, message: SubscribeResponse, node: &Node) -> Received {
        self.next_within = Duration::from_millis(message.next_within_ms.into());

        let received = match message.outcome {
            None => return Received::Heartbeat,
            Some(Outcome::Unchanged(_)) => return Received::Unchanged,
            Some(Outcome::Sql(response)) => Received::Result(LiveResult::Sql(response)),
            Some(Outcome::Call(response)) => Received::Result(LiveResult::Call(Box::new(response))),
            Some(Outcome::Failure(failure)) => {
                let failure = Failure::from(failure);
                // A temporary failure is not shown to the caller at once: the query is retried.
                let may_pass = matches!(failure.code(), Code::Unavailable | Code::DeadlineExceeded);
                if may_pass && !message.has_ended {
                    return Received::Interrupted(failure.to_string());
                }

                let error = AttemptError::Failed(failure).into_error(node.address(), false);
                if message.has_ended {
                    self.ended = Some(error.clone());
                }
                Received::Error(error)
            }
        };

        // The caller gets this outcome, so a later stream need not repeat it.
        self.query.known_digest = message.digest;
        received
    }

    /// Whether no further result can come, for example since the query is invalid, or the right to
    /// it is gone.
    pub fn has_ended(&self) -> bool {
        self.ended.is_some()
    }
}

/// Whether subscribing again would fail in the same way.
fn is_final(error: &ClientError) -> bool {
    if error.code_name() == "UNIMPLEMENTED" {
        return true;
    }
    match &error.failure {
        Some(failure) => failure.advice() == crate::Advice::FixRequest,
        None => false,
    }
}
