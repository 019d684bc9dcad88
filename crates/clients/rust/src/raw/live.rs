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

const SUBSCRIBE: &str = "/cirrus.v1.Live/Subscribe";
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
    due_after: Duration,
    ended: Option<ClientError>,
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
            due_after: Duration::ZERO,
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
        let mut retry: Option<Retry> = None;
        loop {
            self.ended.clone().map_or(Ok(()), Err)?;
            let (node, messages) =
                match self.open.take() {
                    Some(open) => self.open.insert(open),
                    None => {
                        let request = SubscribeRequest {
                            queries: vec![self.query.clone()],
                        };
                        let retry = retry.get_or_insert_with(|| self.client.retry(false, true));
                        let opened = self.client.open_anywhere(retry, SUBSCRIBE, &request).await;
                        self.open.insert(opened.inspect_err(|error| {
                            self.ended = is_final(error).then(|| error.clone())
                        })?)
                    }
                };
            let node = Arc::clone(node);
            let message = next_in_time(messages, self.due_after + LATE_MAX).await;
            let cause = match message {
                Ok(Some(SubscribeResponse {
                    outcome,
                    digest,
                    has_ended,
                    next_within_ms,
                    ..
                })) => {
                    self.due_after = Duration::from_millis(next_within_ms.into());
                    let result = match outcome {
                        None => continue,
                        Some(Outcome::Unchanged(_)) => {
                            retry = None;
                            continue;
                        }
                        Some(Outcome::Sql(response)) => Ok(LiveResult::Sql(response)),
                        Some(Outcome::Call(response)) => Ok(LiveResult::Call(Box::new(response))),
                        Some(Outcome::Failure(failure)) => Err(Failure::from(failure)),
                    };
                    match result {
                        Err(failure)
                            if !has_ended
                                && matches!(
                                    failure.code(),
                                    Code::Unavailable | Code::DeadlineExceeded
                                ) =>
                        {
                            AttemptError::Lost(failure.to_string())
                        }
                        result => {
                            self.query.known_digest = digest;
                            let result = result.map_err(|failure| {
                                AttemptError::Failed(failure).into_error(node.address(), false)
                            });
                            return result.inspect_err(|error| {
                                self.ended = has_ended.then(|| error.clone())
                            });
                        }
                    }
                }
                Ok(None) => AttemptError::Lost("the node ended the stream".to_owned()),
                Err(cause) => cause,
            };
            self.open = None;
            self.client
                .recover(
                    retry.get_or_insert_with(|| self.client.retry(false, true)),
                    Route::Any,
                    &node,
                    cause,
                )
                .await?;
        }
    }

    /// Whether no further result can come, for example since the query is invalid, or the right to
    /// it is gone.
    pub fn has_ended(&self) -> bool {
        self.ended.is_some()
    }
}

fn is_final(error: &ClientError) -> bool {
    error.code_name() == "UNIMPLEMENTED"
        || error
            .failure
            .as_ref()
            .is_some_and(|failure| failure.advice() == crate::Advice::FixRequest)
}
