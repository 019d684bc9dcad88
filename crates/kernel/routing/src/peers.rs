//! Sends requests to other nodes, for example a client's request to the shard's leader.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::sessions;
use cirrus_platform::Connector;
use cirrus_proto::internal::v1::node_client::NodeClient;
use cirrus_proto::internal::v1::{
    DescribeReplicaRequest, DescribeReplicaResponse, ExecuteRequest, ExecuteResponse,
    FollowLocalLogsResponse, GreetRequest, GreetResponse, HashReplicaRequest, HashReplicaResponse,
    JoinRequest, JoinResponse, execute_request, execute_response,
};
use cirrus_proto::v1::cluster_client::ClusterClient;
use cirrus_proto::v1::{
    self, FollowLogsRequest, GetMetricsRequest, GetMetricsResponse, StatusRequest, StatusResponse,
    StatusScope,
};
use cirrus_proto::{
    FORWARDED_METADATA, Failure, NODE_METADATA, Reason, message_with_causes, was_never_sent,
};
use cirrus_replication::{
    MESSAGE_BYTES_MAX, NodeChannel, NodeChannels, Recipient, Replication, Windows, channel,
};
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::request_stream::{Outcome, StreamPool};
use crate::trace_context;

/// Time limit for a node to report its replica's status.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The shard in a request that concerns a node as a whole. Its receiver ignores it.
pub const ANY_SHARD: u32 = 0;

/// Makes calls to other nodes. Connections are opened on first use.
pub struct PeerClient {
    connector: Connector,
    channels: NodeChannels,
    streams: StreamPool,
    replication: Arc<Replication>,
}

/// Wraps a message for another node.
pub(crate) fn request<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    trace_context::pass_on(request.metadata_mut());
    request
}

impl PeerClient {
    /// Creates a client, which connects through `connector`.
    pub fn new(connector: Connector, replication: &Arc<Replication>) -> Arc<Self> {
        let channels = replication.channels(Windows::WIDE);
        Arc::new(PeerClient {
            connector,
            streams: StreamPool::new(channels.clone()),
            channels,
            replication: replication.clone(),
        })
    }

    /// Returns a client that shares no connection with this one, for use on another runtime.
    pub fn with_own_connections(&self) -> Arc<Self> {
        PeerClient::new(self.connector.clone(), &self.replication)
    }

    fn client(&self, to: &Recipient) -> NodeClient<NodeChannel> {
        NodeClient::new(self.channels.to(to))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a connection to whichever node has the address now. It is not kept, since the
    /// address may soon lead elsewhere.
    fn channel_at(&self, address: &str) -> Result<Channel, Failure> {
        let unusable = |error| Failure::invalid_field("address", format!("{address:?}: {error}"));
        channel(&self.connector, address).map_err(unusable)
    }

    /// Returns a node's status, with its details.
    pub async fn status(&self, to: &Recipient) -> Result<StatusResponse, Failure> {
        let outgoing: tonic::Request<StatusRequest> = request(StatusScope::Node.into());
        let response = ClusterClient::new(self.channels.to(to))
            .status(outgoing)
            .await;
        answer_of(to, response)
    }

    /// Returns a node's own metrics.
    pub async fn metrics(
        &self,
        to: &Recipient,
        message: GetMetricsRequest,
    ) -> Result<GetMetricsResponse, Failure> {
        // Without this mark, the node would ask all others in turn.
        let mut outgoing = request(message);
        let metadata = outgoing.metadata_mut();
        metadata.insert(FORWARDED_METADATA, MetadataValue::from_static("1"));

        let response = ClusterClient::new(self.channels.to(to))
            .get_metrics(outgoing)
            .await;
        answer_of(to, response)
    }

    /// Returns the filter of a node's log.
    pub async fn get_log_filter(
        &self,
        to: &Recipient,
        message: v1::GetLogFilterRequest,
        deadline: Instant,
    ) -> Result<v1::GetLogFilterResponse, Failure> {
        let mut client = ClusterClient::new(self.channels.to(to));
        call_with_deadline(to, request(message), deadline, |request| {
            client.get_log_filter(request)
        })
        .await
    }

    /// Overrides the filter of a node's log.
    pub async fn set_log_filter(
        &self,
        to: &Recipient,
        message: v1::SetLogFilterRequest,
        deadline: Instant,
    ) -> Result<v1::SetLogFilterResponse, Failure> {
        let mut client = ClusterClient::new(self.channels.to(to));
        call_with_deadline(to, request(message), deadline, |request| {
            client.set_log_filter(request)
        })
        .await
    }

    /// Returns a node's part of a debug bundle.
    pub async fn get_diagnostics(
        &self,
        to: &Recipient,
        message: v1::GetDiagnosticsRequest,
        deadline: Instant,
    ) -> Result<v1::GetDiagnosticsResponse, Failure> {
        let mut client =
            ClusterClient::new(self.channels.to(to)).max_decoding_message_size(MESSAGE_BYTES_MAX);
        call_with_deadline(to, request(message), deadline, |request| {
            client.get_diagnostics(request)
        })
        .await
    }

    /// Runs a command or query on a node, which must lead the shard. Dropping the future cancels
    /// the request.
    ///
    /// # Errors
    /// That node's failure; NO_LEADER if it could not be reached, so nothing happened;
    /// OUTCOME_UNKNOWN if the connection broke or the deadline passed during the request.
    pub async fn execute(
        &self,
        to: &Recipient,
        message: ExecuteRequest,
        deadline: Instant,
    ) -> Result<ExecuteResponse, Failure> {
        let sending = self.send_on_stream(to, &message, deadline);
        let Ok(outcome) = tokio::time::timeout_at(deadline, sending).await else {
            return Err(too_late(to));
        };

        match outcome {
            Outcome::Answered(response) => {
                ExecuteResponse::decode(response).map_err(|error| broke_off(to, error))
            }
            Outcome::Failed(failure) => Err(failure_at(to, failure)),
            Outcome::NotRun => self.execute_in_own_call(to, message, deadline).await,
            Outcome::Unknown(problem) => Err(broke_off(to, problem)),
        }
    }

    /// Offers a request to the stream to a node.
    async fn send_on_stream(
        &self,
        to: &Recipient,
        message: &ExecuteRequest,
        deadline: Instant,
    ) -> Outcome {
        let Some(stream) = self.streams.to(to) else {
            return Outcome::NotRun;
        };
        let mut envelope = trace_context::envelope();
        if let Some(execute_request::Kind::Command(command)) = &message.kind {
            envelope.begins_in_order = sessions::chained_id(command).is_some();
        }
        stream.send(message, envelope, deadline).await
    }

    /// Does the work of [`PeerClient::execute`] without a stream. The future is boxed, since it is
    /// large, and few requests need it.
    fn execute_in_own_call<'a>(
        &'a self,
        to: &'a Recipient,
        message: ExecuteRequest,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ExecuteResponse, Failure>> {
        Box::pin(async move {
            let mut client = self.client(to);
            call_with_deadline(to, request(message), deadline, |request| {
                client.execute(request)
            })
            .await
        })
    }

    /// Sends a request that may be repeated, and returns the answer.
    ///
    /// # Errors
    /// That node's failure; NO_LEADER if it does not answer.
    pub async fn ask(
        &self,
        to: &Recipient,
        shard_id: u32,
        kind: execute_request::Kind,
        deadline: Instant,
    ) -> Result<Option<execute_response::Kind>, Failure> {
        let message = ExecuteRequest {
            shard_id,
            kind: Some(kind),
        };
        match self.execute(to, message, deadline).await {
            Ok(response) => Ok(response.kind),
            // Since the request may be repeated, it does not matter whether it has arrived.
            Err(failure) if failure.reason == Reason::OutcomeUnknown => Err(Failure {
                reason: Reason::NoLeader,
                ..failure
            }),
            Err(failure) => Err(failure),
        }
    }

    /// Streams the log lines of a node's procedure calls.
    ///
    /// # Errors
    /// Like [`PeerClient::execute`], either immediately or in the stream.
    pub(crate) async fn follow_local_logs(
        &self,
        to: Recipient,
        message: FollowLogsRequest,
    ) -> Result<BoxStream<'static, Result<FollowLocalLogsResponse, Failure>>, Failure> {
        let opened = self.client(&to).follow_local_logs(request(message)).await;
        let messages = answer_of(&to, opened)?;
        Ok(messages
            .map_err(move |status| failure_of(&to, &status))
            .boxed())
    }

    /// Returns the status of a shard's replica on a node, if that node has one.
    ///
    /// # Errors
    /// Like [`PeerClient::execute`].
    pub async fn describe_replica(
        &self,
        to: &Recipient,
        shard_id: u32,
    ) -> Result<DescribeReplicaResponse, Failure> {
        let unreached = |problem: &str| {
            Failure::new(Reason::NoLeader, format!("node {} {problem}", to.node_id))
        };
        if !self.replication.can_call(to.node_id) {
            return Err(unreached("is unreachable; check `cirrus status`"));
        }

        let mut client = self.client(to);
        let describing = client.describe_replica(request(DescribeReplicaRequest { shard_id }));
        let response = tokio::time::timeout(DESCRIBE_TIMEOUT, describing)
            .await
            .map_err(|_| unreached("does not answer; check `cirrus status`"))?;
        answer_of(to, response)
    }

    /// Makes a node hash its replica of a shard. Dropping the future cancels this.
    ///
    /// # Errors
    /// Like [`PeerClient::execute`].
    pub async fn hash_replica(
        &self,
        to: &Recipient,
        message: HashReplicaRequest,
    ) -> Result<HashReplicaResponse, Failure> {
        let response = self.client(to).hash_replica(request(message)).await;
        answer_of(to, response)
    }

    /// Sends this node's identity to the node at `address`, and returns that node's identity. The
    /// other node may belong to any cluster, or to none yet. This fills in the request's `from`.
    pub async fn greet(
        &self,
        address: &str,
        mut request: GreetRequest,
        timeout: Duration,
    ) -> Result<GreetResponse, Failure> {
        let node = format!("the node at {address}");
        request.from = Some(self.replication.greeting());
        let mut request = tonic::Request::new(request);
        request.set_timeout(timeout);

        let mut client = NodeClient::new(self.channel_at(address)?);
        let Ok(response) = tokio::time::timeout(timeout, client.greet(request)).await else {
            let text =
                format!("{node} does not answer; check the address, and that the node is running");
            return Err(Failure::new(Reason::NoLeader, text));
        };
        answer_of(&node, response)
    }

    /// Returns the feature level that the node at `address` reports for its cluster. This node
    /// need not be a member yet.
    pub async fn feature_level_at(&self, address: &str, timeout: Duration) -> Result<u32, Failure> {
        let mut client = ClusterClient::new(self.channel_at(address)?);
        let node = format!("the node at {address}");

        // A cluster with accounts but without TLS would take this node for an anonymous client.
        let own_id = self.replication.node().node_id;
        let mut outgoing = request(StatusRequest::default());
        outgoing.metadata_mut().insert(NODE_METADATA, own_id.into());

        let deadline = Instant::now() + timeout;
        let status =
            call_with_deadline(&node, outgoing, deadline, |request| client.status(request)).await?;
        Ok(status.feature_level)
    }

    /// Asks the node at `address` to admit this node to its cluster.
    pub async fn join(&self, address: &str, timeout: Duration) -> Result<JoinResponse, Failure> {
        let mut client = NodeClient::new(self.channel_at(address)?);
        let node = format!("the node at {address}");
        let request = tonic::Request::new(JoinRequest {
            from: Some(self.replication.greeting()),
        });
        let deadline = Instant::now() + timeout;
        call_with_deadline(&node, request, deadline, |request| client.join(request)).await
    }
}

/// Makes a call, and tells the node its deadline. tonic's own timer would not cover the time that
/// it takes to connect.
async fn call_with_deadline<T, U, F: Future<Output = Result<tonic::Response<U>, Status>>>(
    node: &(impl Display + Sync),
    mut request: tonic::Request<T>,
    deadline: Instant,
    call: impl FnOnce(tonic::Request<T>) -> F,
) -> Result<U, Failure> {
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    match tokio::time::timeout_at(deadline, call(request)).await {
        Ok(response) => answer_of(node, response),
        Err(_) => Err(too_late(node)),
    }
}

fn answer_of<T>(
    node: &impl Display,
    response: Result<tonic::Response<T>, Status>,
) -> Result<T, Failure> {
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| failure_of(node, &status))
}

fn too_late(node: &impl Display) -> Failure {
    let text = format!(
        "{node} did not answer before the deadline, so the outcome is unknown; a retry is safe \
         only for a read, or with the same request id"
    );
    Failure::new(Reason::OutcomeUnknown, text)
}

fn broke_off(node: &impl Display, problem: impl Display) -> Failure {
    let text = format!(
        "the connection to {node} broke during the request, so the outcome is unknown; a retry is \
         safe only for a read, or with the same request id. The connection's error was: {problem}"
    );
    Failure::new(Reason::OutcomeUnknown, text)
}

/// Returns what another node's own failure means for a request on this one.
fn failure_at(node: &impl Display, failure: Failure) -> Failure {
    match failure.reason {
        // It is not the client's node that stops, so the request can wait there for the next
        // leader.
        Reason::ShuttingDown => Failure::new(
            Reason::NoLeader,
            format!("{node} is stopping; retry shortly"),
        ),
        Reason::InvalidField if is_about_kind(&failure) => Failure {
            message: format!(
                "{node} runs an older version, which does not support this request; finish the \
                 upgrade first"
            ),
            ..failure
        },
        _ => failure,
    }
}

/// Whether a failure names the field `kind`. Nodes always set the kind of a request or a command,
/// so it only looks unset to a version that lacks this kind.
fn is_about_kind(failure: &Failure) -> bool {
    let field = failure.metadata.get("field");
    field.is_some_and(|field| field == "kind")
}

/// Turns the status of a failed call into a failure: the node's own if it has sent one, NO_LEADER
/// if the call certainly had no effect, and otherwise OUTCOME_UNKNOWN.
fn failure_of(node: &impl Display, status: &Status) -> Failure {
    if let Some(failure) = Failure::from_status(status) {
        return failure_at(node, failure);
    }

    if was_never_sent(status) || status.code() == Code::Unimplemented {
        return Failure::new(
            Reason::NoLeader,
            format!(
                "{node} is unreachable: {}; retry shortly, and check `cirrus status` if the error \
                 persists",
                message_with_causes(status)
            ),
        )
        .retry_after(Duration::from_millis(100));
    }

    broke_off(
        node,
        format!("{:?}: {}", status.code(), message_with_causes(status)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_a_stopping_leader_refuses_waits_for_the_next_one() {
        let refusal = Failure::new(Reason::ShuttingDown, "the node is stopping").into();
        assert_eq!(failure_of(&"node 2", &refusal).reason, Reason::NoLeader);
    }

    #[test]
    fn a_node_that_does_not_know_a_request_is_said_to_be_older() {
        for problem in ["one must be set", "no command is set"] {
            let refusal = Failure::invalid_field("kind", problem).into();
            assert_eq!(
                failure_of(&"node 2", &refusal).message,
                "node 2 runs an older version, which does not support this request; finish the \
                 upgrade first"
            );
        }

        let refusal = Failure::invalid_field("step", "one must be set").into();
        assert_eq!(
            failure_of(&"node 2", &refusal).message,
            "step: one must be set"
        );
    }
}
