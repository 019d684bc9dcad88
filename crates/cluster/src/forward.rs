//! Sends requests to other nodes, for example a client's request to the shard's leader.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cirrus_machine::Connector;
use cirrus_proto::internal::v1::node_client::NodeClient;
use cirrus_proto::internal::v1::{
    DescribeReplicaRequest, DescribeReplicaResponse, ExecuteRequest, ExecuteResponse, FollowLocalLogsResponse,
    GreetRequest, GreetResponse, HashReplicaRequest, HashReplicaResponse, JoinRequest, JoinResponse,
};
use cirrus_proto::v1::cluster_client::ClusterClient;
use cirrus_proto::v1::{FollowLogsRequest, StatusRequest, StatusResponse, StatusScope};
use cirrus_proto::{CLUSTER_METADATA, Failure, NODE_METADATA, Reason, was_never_sent};
use cirrus_replication::{MESSAGE_BYTES_MAX, channel};
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Connections to other nodes, opened on first use.
pub(crate) struct Forwarder {
    connector: Connector,
    node_id: AsciiMetadataValue,
    /// The id of this node's cluster. All requests carry it, except greetings and requests to join.
    cluster_id: OnceLock<AsciiMetadataValue>,
    channels: Mutex<HashMap<Arc<str>, Channel>>,
}

impl Forwarder {
    pub(crate) fn new(connector: Connector, node_id: u64) -> Self {
        Forwarder { connector, node_id: node_id.into(), cluster_id: OnceLock::new(), channels: Mutex::default() }
    }

    /// Sets the cluster id that later requests carry. If a node of another cluster has taken over a member's old address, it refuses these
    /// requests.
    pub(crate) fn set_cluster(&self, cluster_id: &str) {
        if let Ok(value) = cluster_id.parse() {
            // If this fails, the id has already been set, to the same value.
            let _ = self.cluster_id.set(value);
        }
    }

    pub(crate) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        crate::trace_context::pass_on(request.metadata_mut());
        request.metadata_mut().insert(NODE_METADATA, self.node_id.clone());
        if let Some(cluster_id) = self.cluster_id.get() {
            request.metadata_mut().insert(CLUSTER_METADATA, cluster_id.clone());
        }
        request
    }

    fn channel(&self, address: &str) -> Result<Channel, Failure> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = channel(&self.connector, address)
            .map_err(|error| Failure::invalid_field("address", format!("{address:?}: {error}")))?;
        channels.insert(address.into(), channel.clone());
        Ok(channel)
    }

    fn client(&self, address: &str) -> Result<NodeClient<Channel>, Failure> {
        Ok(NodeClient::new(self.channel(address)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns the status of the node at `address`, with its details.
    pub(crate) async fn status(&self, address: &str) -> Result<StatusResponse, Failure> {
        let request: tonic::Request<StatusRequest> = self.request(StatusScope::Node.into());
        let response = ClusterClient::new(self.channel(address)?).status(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| failure_of(address, &status))
    }

    /// Runs a command or query on the node at `address`, which must lead the shard.
    ///
    /// # Errors
    /// That node's failure; NO_LEADER if it could not be reached, so nothing happened; OUTCOME_UNKNOWN if the connection broke or the
    /// deadline passed during the request.
    pub(crate) async fn execute(
        &self,
        address: &str,
        request: ExecuteRequest,
        deadline: Instant,
    ) -> Result<ExecuteResponse, Failure> {
        let mut request = self.request(request);
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        let response = self.client(address)?.execute(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| failure_of(address, &status))
    }

    /// Streams the log lines of procedure calls on the node at `address`.
    ///
    /// # Errors
    /// Like [`Forwarder::execute`], either immediately or in the stream.
    pub(crate) async fn follow_local_logs(
        &self,
        address: &str,
        request: FollowLogsRequest,
    ) -> Result<BoxStream<'static, Result<FollowLocalLogsResponse, Failure>>, Failure> {
        let opened = self.client(address)?.follow_local_logs(self.request(request)).await;
        let messages = opened.map_err(|status| failure_of(address, &status))?.into_inner();
        let address = address.to_owned();
        Ok(messages.map_err(move |status| failure_of(&address, &status)).boxed())
    }

    /// Returns the status of a shard's replica on the node at `address`, if that node has one.
    ///
    /// # Errors
    /// Like [`Forwarder::execute`].
    pub(crate) async fn describe_replica(
        &self,
        address: &str,
        shard_id: u32,
        bound: Duration,
    ) -> Result<DescribeReplicaResponse, Failure> {
        let mut request = self.request(DescribeReplicaRequest { shard_id });
        request.set_timeout(bound);
        let response = self.client(address)?.describe_replica(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| failure_of(address, &status))
    }

    /// Makes the node at `address` hash its replica of a shard. Dropping the future cancels this.
    ///
    /// # Errors
    /// Like [`Forwarder::execute`].
    pub(crate) async fn hash_replica(
        &self,
        address: &str,
        request: HashReplicaRequest,
    ) -> Result<HashReplicaResponse, Failure> {
        let response = self.client(address)?.hash_replica(self.request(request)).await;
        response.map(tonic::Response::into_inner).map_err(|status| failure_of(address, &status))
    }

    /// Sends this node's identity to the node at `address`, and returns that node's identity. The other node may belong to any cluster, or
    /// to none yet.
    pub(crate) async fn greet(
        &self,
        address: &str,
        request: GreetRequest,
        bound: Duration,
    ) -> Result<GreetResponse, Failure> {
        let mut request = tonic::Request::new(request);
        request.set_timeout(bound);
        let greeted = tokio::time::timeout(bound, self.client(address)?.greet(request)).await;
        let silent = |_| Failure::new(Reason::NoLeader, format!("the node at {address} does not answer"));
        greeted.map_err(silent)?.map(tonic::Response::into_inner).map_err(|status| failure_of(address, &status))
    }

    /// Asks the node at `address` to admit this node to its cluster.
    pub(crate) async fn join(
        &self,
        address: &str,
        request: JoinRequest,
        bound: Duration,
    ) -> Result<JoinResponse, Failure> {
        let mut request = tonic::Request::new(request);
        request.set_timeout(bound);
        let response = self.client(address)?.join(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| failure_of(address, &status))
    }
}

fn failure_of(address: &str, status: &Status) -> Failure {
    if let Some(failure) = Failure::from_status(status) {
        return match failure.reason {
            // A node of another cluster uses that address now. It refused the request, so a retry is safe.
            Reason::WrongCluster => Failure { reason: Reason::NoLeader, ..failure },
            // It is not the client's node that stops, so the request can wait there for the next leader.
            Reason::ShuttingDown => Failure::new(Reason::NoLeader, format!("the node at {address} is stopping")),
            _ => failure,
        };
    }
    if was_never_sent(status) || status.code() == Code::Unimplemented {
        return Failure::new(Reason::NoLeader, format!("the node at {address} is not reached: {}", status.message()))
            .retry_after(Duration::from_millis(100));
    }
    let (code, message) = (status.code(), status.message());
    Failure::new(Reason::OutcomeUnknown, format!("the node at {address} broke off: {code:?}: {message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_a_stopping_leader_refuses_waits_for_the_next_one() {
        let refusal = Failure::new(Reason::ShuttingDown, "the node is stopping").into();
        assert_eq!(failure_of("b:7100", &refusal).reason, Reason::NoLeader);
    }
}
