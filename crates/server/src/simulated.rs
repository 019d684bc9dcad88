//! Runs a node in a simulation. The node has no sockets: the simulator passes each accepted
//! connection to it.

use std::pin::pin;
use std::sync::Arc;

use cirrus_control_plane::{InstalledProgram, ProgramVersion};
use cirrus_listener::RequestInfo;
use cirrus_platform::requesters::{self, Requester};
use cirrus_platform::{Machine, Stream};
use cirrus_proto::{Failure, LINK_FIRST_BYTE, feature_level};
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic_health::server::HealthReporter;

use crate::config::ServerConfig;
use crate::error::ServeError;
use crate::features::{self, memcached, redis};
use crate::lifecycle::running::Running;
pub use crate::lifecycle::stop::AfterStop;
use crate::lifecycle::stop::Stop;
use crate::node::{ClusterNode, NodeConfig};
use crate::serve::node_config;

/// A connection that the simulated network has accepted for a node.
pub struct Incoming {
    /// The node's end of the connection.
    pub stream: Box<dyn Stream>,
    /// Who has opened the connection.
    pub requester: Requester,
}

/// An accepted connection. Its buffer holds only the first byte, which tells who has opened it.
type Connection = BufReader<Box<dyn Stream>>;

/// A node in a simulation.
pub struct SimulatedNode {
    /// The running node.
    pub node: Arc<ClusterNode>,
    running: Running,
    memcached: Arc<cirrus_memcached::Service>,
    redis: cirrus_redis::Port,
}

impl SimulatedNode {
    /// Starts a node on a simulated machine. It is reached at `config.listen`. `adjust` changes
    /// settings that a real node does not offer.
    ///
    /// # Errors
    /// If the node does not start.
    pub async fn start(
        config: &ServerConfig,
        machine: Machine,
        adjust: impl FnOnce(&mut NodeConfig),
    ) -> Result<SimulatedNode, ServeError> {
        let address = config.listen.clone();
        let http_address = config.http_listen.clone();
        let mut node_config = node_config(
            config,
            machine,
            crate::lifecycle::certificate::without_tls(config),
            address,
            http_address,
        );
        adjust(&mut node_config);
        let (node, features) = features::start_node(node_config, &config.audit).await?;
        node.control().stop_orders.attach(Box::new(SameProgram));
        let stop = Stop::new(config);
        let security = features.security.config();
        let health = HealthReporter::new();
        let running = Running::new(&node, features.clone(), config, security, stop, health)?;

        // A simulated node has one port for all protocols.
        let redis_port_offset = 0;
        Ok(SimulatedNode {
            memcached: memcached::service(&running.gateway, config),
            redis: redis::port(
                &node,
                &features,
                &running.gateway,
                config,
                redis_port_offset,
            ),
            node,
            running,
        })
    }

    /// Serves connections from clients and other nodes until `shutdown` completes. Then stops in
    /// the same steps as a real node.
    pub async fn serve(
        self,
        accepted: mpsc::UnboundedReceiver<Incoming>,
        shutdown: impl Future<Output = ()>,
    ) -> AfterStop {
        let (clients, connections) = mpsc::unbounded_channel();
        let accepting = accept(self.node, self.memcached, self.redis, accepted, clients);
        let port = self.running.gateway.drain().open_port();
        tokio::spawn(port.run(accepting));

        // No second request follows, so the node makes its whole pause.
        let stop_requests = pin!(stream::once(shutdown).chain(stream::pending()).fuse());
        self.running
            .serve(
                UnboundedReceiverStream::new(connections),
                |_| RequestInfo::default(),
                stop_requests,
                || {},
            )
            .await
    }
}

/// A simulated machine has only one program, and its configuration does not change.
struct SameProgram;

impl InstalledProgram for SameProgram {
    fn check(&self) -> BoxFuture<'_, Result<ProgramVersion, Failure>> {
        Box::pin(std::future::ready(Ok(ProgramVersion {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level_max: feature_level::MAX,
        })))
    }
}

/// Serves the links of other nodes and the clients of memcached and Redis. Passes all other
/// connections on to `clients`.
async fn accept(
    node: Arc<ClusterNode>,
    memcached: Arc<cirrus_memcached::Service>,
    redis: cirrus_redis::Port,
    mut accepted: mpsc::UnboundedReceiver<Incoming>,
    clients: mpsc::UnboundedSender<Connection>,
) {
    while let Some(Incoming { stream, requester }) = accepted.recv().await {
        // The channel must end with the port, although this connection may outlive it.
        let clients = clients.downgrade();
        let node = Arc::clone(&node);
        let memcached = memcached.clone();
        let redis = redis.clone();
        tokio::spawn(requesters::scope(vec![requester], async move {
            let mut connection = BufReader::with_capacity(1, stream);
            // If this fails, the other side has closed the connection.
            let Ok(&[first_byte]) = connection.fill_buf().await else {
                return;
            };

            // A simulated node has one port, so the first byte tells the protocols apart:
            // memcached's commands begin with a lowercase letter, Redis's with `*`, and HTTP/2 with
            // a capital.
            match first_byte {
                LINK_FIRST_BYTE => node.replication().serve_link(connection, None).await,
                b'a'..=b'z' => cirrus_memcached::serve(&memcached, Box::new(connection), &()).await,
                b'*' => redis.serve(Box::new(connection), String::new(), &()).await,
                _ => pass_on(connection, &clients),
            }
        }));
    }
}

/// Passes a connection on to the gRPC server. If the port has closed in the meantime, this closes
/// the connection instead.
fn pass_on(connection: Connection, clients: &mpsc::WeakUnboundedSender<Connection>) {
    if let Some(clients) = clients.upgrade() {
        drop(clients.send(connection));
    }
}
