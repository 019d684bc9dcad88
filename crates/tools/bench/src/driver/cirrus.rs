//! Cirrus: unary calls through `cirrus-client`, as users make them, and the pipelined stream.
//!
//! The client sends each request to the leader of its key's shard. It opens `--connections`
//! connections to each node, and all of the bench's clients share them. Its other settings are the
//! defaults, so each write has a request id, although other systems pay for nothing like that. If
//! the client repeats a request, for example because the leader has changed, the extra time counts
//! towards the latency. Pipelines have no request ids, as in the client.
//!
//! With `--separate-connections`, each of the bench's clients has a `cirrus-client` of its own.

mod code;
pub(crate) mod pipeline;
#[cfg(test)]
mod tests;
pub(crate) mod watchers;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use cirrus_client::{Authorization, Client, ClientConfig, ClientError};
use cirrus_proto::v1::cluster_client::ClusterClient;
use cirrus_proto::v1::{CallRequest, GetRequest, PutRequest, ScanRequest, StatusRequest};
use pipeline::Pipeline;
use tokio::task::JoinHandle;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use super::{Driver, ServerTime, Session, grpc, patiently};
use crate::cart;
use crate::recorder::OperationError;
use crate::workload::Operation;

/// How often to refresh the shard map. Waiting for an error is not enough, since a pipeline does
/// not notice when a node forwards its requests.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// A connection to one node, with the client's credentials.
type Connection = InterceptedService<Channel, Authorization>;

/// Connections to a cluster in which every shard has a leader.
pub(crate) struct CirrusDriver {
    client: Client,
    /// The connections for pipelines, by node address. Each is opened when it is first used.
    channels: Vec<(String, Vec<Connection>)>,
    /// Whether these include every node.
    reaches_all: bool,
    /// For further connections.
    config: ClientConfig,
    /// Whether each session connects by itself, instead of sharing `client`.
    has_separate_sessions: bool,
    refresher: JoinHandle<()>,
    /// Total CPU time of all calls, as reported in their answers, in microseconds.
    script_us: Arc<AtomicU64>,
}

impl CirrusDriver {
    /// Waits for up to `patience` until every shard has a leader, and prepares `connections`
    /// connections to each node that answers.
    pub(crate) async fn connect(
        endpoints: &[String],
        credentials: &cirrus_client::Credentials,
        connections: usize,
        patience: Duration,
    ) -> anyhow::Result<Self> {
        let mut config = ClientConfig::new(endpoints).with_credentials(credentials)?;
        config.connections_per_node = connections;

        let target = format!("cirrus at {}", config.endpoints.join(","));
        let client = patiently(patience, &target, || connect_if_ready(&config)).await?;

        let authorized = |channel| Connection::new(channel, config.authorization.clone());
        let mut channels = Vec::new();
        let mut reaches_all = true;
        for address in client.raw().addresses() {
            // From outside a container's network, only the endpoints may be reachable. They forward
            // the requests.
            if client.admin().status_of(&address).await.is_err() {
                reaches_all = false;
                continue;
            }
            let all = grpc::connections(&config.connector, &address, connections)?;
            channels.push((address, all.into_iter().map(authorized).collect()));
        }
        anyhow::ensure!(!channels.is_empty(), "no node answers");

        let refresher = tokio::spawn(keep_refreshing(client.clone()));
        Ok(CirrusDriver {
            client,
            channels,
            reaches_all,
            config,
            has_separate_sessions: false,
            refresher,
            script_us: Arc::default(),
        })
    }

    /// Gives each further session connections and request ids of its own.
    pub(crate) fn separate_sessions(&mut self) {
        self.has_separate_sessions = true;
    }

    async fn upload(&self, library: &str, source: String) -> anyhow::Result<()> {
        let uploaded = self.client.admin().upload_library(library, source).await;
        uploaded.with_context(|| format!("uploading library {library:?}"))?;
        Ok(())
    }

    /// Returns a clone of the client that sessions share, unless they are separate.
    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    /// Opens a client that keeps up to `window` requests in flight.
    pub(crate) fn pipeline(&self, number: usize, window: usize) -> Pipeline {
        // Clients use the connections to each node in turn, by their number.
        let mut nodes = Vec::new();
        for (address, connections) in &self.channels {
            let connection = connections[number % connections.len()].clone();
            nodes.push((address.clone(), connection));
        }
        let script_us = self.script_us.clone();
        Pipeline::new(self.client.clone(), nodes, number, window, script_us)
    }
}

/// Connects a client. Fails unless the cluster has shards, and each of them has a leader.
async fn connect_if_ready(config: &ClientConfig) -> anyhow::Result<Client> {
    let client = Client::connect(config.clone()).await?;
    let status = client.admin().status().await?;

    // The first shard is the catalog.
    anyhow::ensure!(status.shards.len() > 1, "the cluster has no shards yet");
    let leaderless = status
        .shards
        .iter()
        .filter(|shard| shard.leader_node_id == 0)
        .count();
    anyhow::ensure!(leaderless == 0, "{leaderless} shards have no leader yet");

    // The client fetched its shard map when it connected, so the map may still lack some leaders.
    client.raw().refresh().await?;
    Ok(client)
}

/// Refreshes the client's shard map periodically, until the task is aborted.
async fn keep_refreshing(client: Client) {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        // Ignore an error: if no node answers, the requests fail as well, and those failures are
        // counted.
        drop(client.raw().refresh().await);
    }
}

impl Drop for CirrusDriver {
    fn drop(&mut self) {
        self.refresher.abort();
    }
}

impl Driver for CirrusDriver {
    type Session = CirrusSession;

    async fn prepare(&self, operation: Operation) -> anyhow::Result<()> {
        if operation == Operation::Cart {
            let source = [cart::ADD_ITEM, code::CART_SOURCE].concat();
            self.upload(code::CART_LIBRARY, source).await?;
        } else if operation.runs_scripts() {
            self.upload(code::LIBRARY, code::LIBRARY_SOURCE.to_owned())
                .await?;
        }
        if operation == Operation::SqlUpdate {
            let creating = self.client.raw().send(code::create_counter());
            creating.await.context("creating the database")?;
        }
        Ok(())
    }

    async fn session(&self, _: usize) -> anyhow::Result<CirrusSession> {
        let client = if self.has_separate_sessions {
            Client::connect(self.config.clone()).await?
        } else {
            self.client.clone()
        };
        Ok(CirrusSession {
            // Sessions measure plain gRPC calls. Pipelines have a mode of their own.
            client: client.without_pipelining(),
            script_us: self.script_us.clone(),
        })
    }

    /// Asks every node for its processor time. Returns `None` if any of them does not answer.
    async fn processor_time(&self) -> Option<ServerTime> {
        let mut all = Duration::ZERO;
        for (_, channels) in &self.channels {
            let mut node = ClusterClient::new(channels.first()?.clone());
            let asking = node.status(StatusRequest::default());
            let Ok(Ok(status)) = tokio::time::timeout(Duration::from_secs(1), asking).await else {
                return None;
            };
            all += Duration::from_micros(status.into_inner().process_cpu_us);
        }
        let scripts = Duration::from_micros(self.script_us.load(Relaxed));
        self.reaches_all.then_some(ServerTime { all, scripts })
    }
}

/// One client of Cirrus, with one request in flight.
pub(crate) struct CirrusSession {
    client: Client,
    script_us: Arc<AtomicU64>,
}

impl CirrusSession {
    /// Returns a session on the same connections, whose requests have this timeout.
    pub(crate) fn with_timeout(&self, timeout: Duration) -> CirrusSession {
        CirrusSession {
            client: self.client.with_timeout(timeout),
            script_us: self.script_us.clone(),
        }
    }

    /// Calls a procedure, counts its processor time, and returns its result.
    async fn run_procedure(&self, call: CallRequest) -> Result<Bytes, OperationError> {
        let answer = self.client.raw().send(call).await?;
        self.script_us.fetch_add(answer.cpu_us, Relaxed);
        Ok(answer.result)
    }
}

// The everyday methods of the client would copy each key and value.
impl Session for CirrusSession {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OperationError> {
        let request = PutRequest {
            key,
            value,
            ..Default::default()
        };
        let answer = self.client.raw().send(request).await?;
        require_applied(answer.applied)
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<usize>, OperationError> {
        let answer = self
            .client
            .raw()
            .send(GetRequest {
                key,
                ..Default::default()
            })
            .await?;
        Ok(answer.found.then_some(answer.value.len()))
    }

    async fn call(&mut self, key: Bytes) -> Result<(), OperationError> {
        code::check_sum(&self.run_procedure(code::increment(key)).await?)
    }

    async fn transfer(&mut self, key: Bytes, to: Bytes) -> Result<(), OperationError> {
        self.run_procedure(code::transfer(key, to)).await.map(drop)
    }

    async fn add_to_cart(&mut self, key: Bytes) -> Result<i64, OperationError> {
        code::cart_total(&self.run_procedure(code::add_to_cart(key)).await?)
    }

    async fn scan(&mut self, start: Bytes, end: Bytes, limit: u64) -> Result<u64, OperationError> {
        let request = ScanRequest {
            start,
            end,
            limit,
            ..Default::default()
        };
        let pairs = self.client.raw().scan(request).collect().await?;
        Ok(pairs.len() as u64)
    }

    async fn cycle(&mut self, job: Bytes) -> Result<(), OperationError> {
        self.run_procedure(code::cycle(job)).await.map(drop)
    }

    async fn update_row(&mut self) -> Result<(), OperationError> {
        code::check_update(&self.client.raw().send(code::update_counter()).await?)
    }
}

fn require_applied(applied: bool) -> Result<(), OperationError> {
    if applied {
        Ok(())
    } else {
        Err(OperationError::new(
            "NOT_APPLIED",
            "a put without a condition was not applied",
        ))
    }
}

impl From<ClientError> for OperationError {
    fn from(error: ClientError) -> Self {
        let retry_after = error
            .failure
            .as_ref()
            .and_then(|failure| failure.retry_after);
        OperationError {
            kind: error.reason_name().into(),
            message: error.to_string(),
            retry_after,
            outcome_unknown: error.outcome_unknown,
        }
    }
}
