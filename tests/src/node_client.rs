//! A client for one node. It sends each request exactly once: it does not route or retry, and adds
//! no request id.

use std::time::Duration;

use anyhow::{Context as _, Result};
use cirrus_platform::Connector;
use cirrus_proto::v1::cluster_client::ClusterClient;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_proto::v1::procedures_client::ProceduresClient;
use cirrus_proto::v1::redis_client::RedisClient;
use cirrus_proto::v1::sql_client::SqlClient;
use cirrus_proto::v1::{
    CallRequest, DeleteRequest, GetRequest, GetResponse, IncrementRequest, Library, PutRequest,
    PutResponse, ReadConsistency, RequestId, ScanRequest, ScanResponse, StatusRequest,
    StatusResponse, UploadLibraryRequest,
};
use cirrus_proto::{Advice, Failure, Reason, was_never_sent};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

/// Adds the deadline to every request, so that the node knows it. Tonic's own timeout would apply
/// only in the client.
#[derive(Clone, Copy)]
pub struct WithDeadline(Duration);

impl Interceptor for WithDeadline {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.set_timeout(self.0);
        Ok(request)
    }
}

/// A connection that adds deadlines to its requests.
type Connection = InterceptedService<Channel, WithDeadline>;

/// A client for one node. It connects when it sends its first request, and reconnects if the
/// connection breaks.
#[derive(Clone)]
pub struct NodeClient {
    /// The node's gRPC address, host:port.
    pub address: String,
    /// Client for the service `KeyValue`, for requests that have no method below.
    pub key_value: KeyValueClient<Connection>,
    /// Client for the service `Procedures`.
    pub procedures: ProceduresClient<Connection>,
    /// Client for the service `Cluster`.
    pub cluster: ClusterClient<Connection>,
    /// Client for the service `Sql`.
    pub sql: SqlClient<Connection>,
    /// Client for the service `Redis`.
    pub redis: RedisClient<Connection>,
}

impl NodeClient {
    /// Creates a client. `timeout` limits each request, and reaches the node as the request's
    /// deadline.
    pub fn new(address: &str, timeout: Duration) -> Result<NodeClient> {
        NodeClient::with_connector(address, timeout, Connector::default())
    }

    /// The same with a connector, which may use TLS.
    pub fn with_connector(
        address: &str,
        timeout: Duration,
        connector: Connector,
    ) -> Result<NodeClient> {
        let endpoint =
            Endpoint::from_shared(format!("http://{address}")).context("a node's address")?;
        let endpoint = endpoint
            .connect_timeout(Duration::from_secs(10))
            // A paused node keeps its connections open. Without this setting, requests to it would
            // pile up.
            .keep_alive_while_idle(true)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(5))
            .tcp_nodelay(true);
        let channel = connector.channel(&endpoint);
        Ok(NodeClient {
            address: address.to_owned(),
            key_value: KeyValueClient::with_interceptor(channel.clone(), WithDeadline(timeout)),
            procedures: ProceduresClient::with_interceptor(channel.clone(), WithDeadline(timeout)),
            cluster: ClusterClient::with_interceptor(channel.clone(), WithDeadline(timeout)),
            sql: SqlClient::with_interceptor(channel.clone(), WithDeadline(timeout)),
            redis: RedisClient::with_interceptor(channel, WithDeadline(timeout)),
        })
    }

    /// Returns the cluster's status as this node sees it.
    pub async fn status(&self) -> Result<StatusResponse, Status> {
        Ok(self
            .cluster
            .clone()
            .status(StatusRequest::default())
            .await?
            .into_inner())
    }

    /// Reads a key.
    pub async fn get(
        &self,
        key: &str,
        consistency: ReadConsistency,
    ) -> Result<GetResponse, Status> {
        let request = GetRequest {
            key: key.to_owned().into(),
            consistency: consistency.into(),
        };
        Ok(self.key_value.clone().get(request).await?.into_inner())
    }

    /// Returns a key's value from a linearizable read.
    pub async fn value(&self, key: &str) -> Result<Option<Vec<u8>>, Status> {
        let found = self.get(key, ReadConsistency::Linearizable).await?;
        Ok(found.found.then(|| found.value.to_vec()))
    }

    /// Stores a value.
    pub async fn put(&self, key: &str, value: impl Into<Vec<u8>>) -> Result<PutResponse, Status> {
        self.put_request(PutRequest {
            key: key.to_owned().into(),
            value: value.into().into(),
            ..PutRequest::default()
        })
        .await
    }

    /// Stores a value, with all options of the request.
    pub async fn put_request(&self, request: PutRequest) -> Result<PutResponse, Status> {
        Ok(self.key_value.clone().put(request).await?.into_inner())
    }

    /// Deletes a key. Returns whether it had a value.
    pub async fn delete(&self, key: &str) -> Result<bool, Status> {
        let request = DeleteRequest {
            key: key.to_owned().into(),
            ..DeleteRequest::default()
        };
        Ok(self
            .key_value
            .clone()
            .delete(request)
            .await?
            .into_inner()
            .deleted)
    }

    /// Adds to a key's value, and returns the sum.
    pub async fn increment(
        &self,
        key: &str,
        delta: i64,
        request_id: Option<RequestId>,
    ) -> Result<i64, Status> {
        let request = IncrementRequest {
            key: key.to_owned().into(),
            delta,
            ttl_ms: 0,
            request_id,
        };
        Ok(self
            .key_value
            .clone()
            .increment(request)
            .await?
            .into_inner()
            .value)
    }

    /// Calls the procedure "library.function", and returns its result.
    pub async fn call(
        &self,
        procedure: &str,
        key: &str,
        arguments: &[&str],
    ) -> Result<Vec<u8>, Status> {
        let request = call_request(procedure, key, arguments);
        Ok(self
            .procedures
            .clone()
            .call(request)
            .await?
            .into_inner()
            .result
            .to_vec())
    }

    /// Uploads a library.
    pub async fn upload(&self, name: &str, source: impl Into<Vec<u8>>) -> Result<Library, Status> {
        let request = UploadLibraryRequest {
            name: name.to_owned(),
            source: source.into().into(),
            ..Default::default()
        };
        let response = self
            .procedures
            .clone()
            .upload_library(request)
            .await?
            .into_inner();
        response
            .library
            .ok_or_else(|| Status::data_loss("an upload's response without a library"))
    }

    /// Returns all pages of a scan.
    pub async fn scan(&self, request: ScanRequest) -> Result<Vec<ScanResponse>, Status> {
        let mut pages = self.key_value.clone().scan(request).await?.into_inner();
        let mut all = Vec::new();
        while let Some(page) = pages.message().await? {
            all.push(page);
        }
        Ok(all)
    }
}

/// Creates a request that calls the procedure "library.function" with text arguments.
pub fn call_request(procedure: &str, key: &str, arguments: &[&str]) -> CallRequest {
    CallRequest {
        procedure: procedure.to_owned(),
        key: key.to_owned().into(),
        args: arguments
            .iter()
            .map(|argument| argument.as_bytes().to_vec().into())
            .collect(),
        ..Default::default()
    }
}

/// Returns the cluster's reason for an error, or `None` if the error did not come from the cluster.
pub fn reason(status: &Status) -> Option<Reason> {
    Failure::from_status(status).map(|failure| failure.reason)
}

/// Whether a request certainly had no effect, because the cluster refused it or because it was
/// never sent.
pub fn certainly_refused(status: &Status) -> bool {
    if let Some(failure) = Failure::from_status(status) {
        return matches!(
            failure.advice(),
            Advice::FixRequest | Advice::Retry | Advice::RetryElsewhere
        );
    }
    was_never_sent(status)
}
