//! Runs a node in a simulation. The node has no sockets: the simulator passes each accepted connection to it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use cirrus_machine::{Machine, Stream};
use cirrus_node::{ClusterNode, NodeConfig};
use cirrus_replication::LINK_FIRST_BYTE;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::server::Connected;
use tonic_health::server::HealthReporter;

use crate::config::ServerConfig;
use crate::front::Front;
use crate::grpc;
use crate::incoming::Incoming;
use crate::serve::{ServeError, node_config};
use crate::stop::Stop;

/// A node in a simulation.
pub struct SimulatedNode {
    /// The running node.
    pub node: Arc<ClusterNode>,
    front: Front,
    stop: Stop,
    streams_per_connection: u32,
}

impl SimulatedNode {
    /// Starts a node on a simulated machine. It is reached at `config.listen`. `adjust` changes settings that a real node does not offer.
    ///
    /// # Errors
    /// If the node does not start.
    pub async fn start(
        config: &ServerConfig,
        machine: Machine,
        adjust: impl FnOnce(&mut NodeConfig),
    ) -> Result<SimulatedNode, ServeError> {
        let (address, http_address) = (config.listen.clone(), config.http_listen.clone());
        let mut node_config =
            node_config(config, machine, crate::security::setup::without_tls(config), address, http_address);
        adjust(&mut node_config);
        let node = ClusterNode::start(node_config).await?;
        let incoming = Incoming::new(config.limits.request_bytes);
        let stop = Stop::new();
        let front = Front::new(&node, config, incoming, &stop, HealthReporter::new())?;
        Ok(SimulatedNode { node, front, stop, streams_per_connection: config.limits.streams_per_connection })
    }

    /// Serves connections from clients and other nodes until `shutdown` completes. Then stops in the same steps as a real node.
    ///
    /// # Errors
    /// If the gRPC server fails.
    pub async fn serve(
        self,
        accepted: mpsc::UnboundedReceiver<Box<dyn Stream>>,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), ServeError> {
        let (clients, connections) = mpsc::unbounded_channel();
        let SimulatedNode { node, front, stop, streams_per_connection } = self;
        let accepting = tokio::spawn(accept(Arc::clone(&node), accepted, clients));
        let mut closing = stop.listeners.subscribe();
        let closes = async move {
            // This only fails if the sender was dropped. In that case, the listener closes, too.
            let _ = closing.wait_for(|closing| *closing).await;
            accepting.abort();
        };
        let connections = UnboundedReceiverStream::new(connections);
        let serving =
            grpc::server(streams_per_connection).serve_with_incoming_shutdown(front.grpc, connections, closes);
        tokio::pin!(serving);
        tokio::select! {
            result = &mut serving => result?,
            () = shutdown => stop.run(&node, &front.under_way, serving).await?,
        }
        Ok(())
    }
}

/// Serves the links of other nodes, and passes all other connections on to `clients`.
async fn accept(
    node: Arc<ClusterNode>,
    mut accepted: mpsc::UnboundedReceiver<Box<dyn Stream>>,
    clients: mpsc::UnboundedSender<io::Result<Connection>>,
) {
    while let Some(stream) = accepted.recv().await {
        let (clients, node) = (clients.clone(), Arc::clone(&node));
        tokio::spawn(async move {
            let mut connection = Connection { first: None, stream };
            // If this fails, the other side has closed the connection.
            if let Ok(first) = connection.stream.read_u8().await {
                connection.first = Some(first);
                match first {
                    LINK_FIRST_BYTE => node.replication().serve_link(connection, None).await,
                    _ => drop(clients.send(Ok(connection))),
                }
            }
        });
    }
}

/// An accepted connection, whose first byte was read to find out who opened it.
struct Connection {
    first: Option<u8>,
    stream: Box<dyn Stream>,
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(first) = self.first.take() {
            buffer.put_slice(&[first]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
