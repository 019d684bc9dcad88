//! Runs a node from its start until it has stopped.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cirrus_machine::Machine;
use cirrus_node::{ClusterNode, NodeConfig};
use cirrus_proto::Failure;
use cirrus_security::SecurityConfig;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic_health::server::HealthReporter;

use crate::answers::Answers;
use crate::config::{ConfigError, ServerConfig};
use crate::connections::Connections;
use crate::front::Front;
use crate::http::{Gateway, HttpHosts, LateEdge, WholeBodies};
use crate::incoming::Incoming;
use crate::places::{Patience, Places, Protocol};
use crate::security::transport::Opened;
use crate::security::{Gate, setup};
use crate::stop::Stop;
use crate::traces::Traces;
use crate::{grpc, http, logging, observation, readiness, supervisor, validation};

/// Maximum number of connections from probes, metrics scrapers and clients without gRPC.
const HTTP_CONNECTIONS_MAX: usize = 1024;
/// Maximum number of concurrent HTTP requests from clients. The remaining connections are reserved for probes and scrapers.
const HTTP_REQUESTS_MAX: usize = HTTP_CONNECTIONS_MAX - 64;

/// The reason why a node did not start, or why it stopped without being asked to.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration is unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The log filter is unusable.
    #[error("configuration: log.filter: {0}")]
    LogFilter(#[from] tracing_subscriber::filter::ParseError),
    /// The log's file, its signal or the export of traces cannot be set up.
    #[error("log: {0}")]
    Log(String),
    /// The recorder for metrics cannot be installed.
    #[error("metrics: {0}")]
    Metrics(String),
    /// The node cannot listen on an address.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The configured address.
        address: String,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// The node lacks a certificate, or cannot use it.
    #[error("{0}")]
    Security(String),
    /// The node's storage could not be opened, or belongs to another node.
    #[error(transparent)]
    Start(#[from] Failure),
    /// A listener failed.
    #[error("the gRPC server failed: {0}")]
    Grpc(#[from] tonic::transport::Error),
    /// The descriptors for reflection are broken.
    #[error("reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}

/// Runs a node until `shutdown` completes. After that, hands over the node's leadership, finishes its requests, and stops it.
///
/// # Errors
/// Fails if the node cannot start, or if its gRPC server fails. Only the probes report other problems.
pub async fn run(config: ServerConfig, shutdown: impl Future<Output = ()>) -> Result<(), ServeError> {
    validation::validate(&config)?;
    let traces = Traces::start(&config)?;
    let reopening = logging::initialise(&config.log, traces.as_ref())?;
    let recorder = observation::recorder().map_err(ServeError::Metrics)?;
    let connections_max = config.limits.connections.min(connections_by_files());

    let (grpc_listener, grpc_address) = listen(&config.listen).await?;
    let (http_listener, http_address) = listen(&config.http_listen).await?;
    tokio::pin!(shutdown);
    let security = tokio::select! {
        prepared = setup::prepare(&config, [grpc_address, http_address]) => prepared?,
        () = &mut shutdown => return Ok(()),
    };
    let tls = security.tls.clone();
    let mut machine = Machine::system();
    if let Some(tls) = &tls {
        machine.connector = tls.node_connector(config.insecure);
    }
    let stop = Stop::new();
    // Dropping this set ends the background tasks, no matter how the function returns.
    let mut background = JoinSet::new();
    background.spawn(reopening);
    background.spawn(observation::upkeep(recorder.clone()));
    background.spawn(supervisor::follow(stop.state.subscribe()));
    // Start the HTTP listener first, so that it answers probes while storage is being opened.
    let limits = &config.limits;
    let answers = Answers::new(limits.answer_bytes_per_connection, limits.answer_bytes);
    let patience = Patience::new(Duration::from_millis(limits.answer_idle_ms));
    let places = |name, protocol, most| Places::new(name, protocol, most, patience, Arc::clone(&answers));
    let http_connections = Connections::new(http_listener, places("http", Protocol::Http1, HTTP_CONNECTIONS_MAX));
    let incoming = Incoming::new(limits.request_bytes);
    let late_edge = LateEdge::default();
    let late_services = Arc::new(OnceLock::new());
    let hosts = HttpHosts::of(&config);
    let bodies = |bytes_max| WholeBodies { bytes_max, incoming: Arc::clone(&incoming) };
    let gateway = Gateway {
        services: Arc::clone(&late_services),
        hosts: hosts.clone(),
        bodies: bodies(limits.value_bytes.max(limits.write_set_bytes)),
    };
    let sphivedb = http::sphivedb(Arc::clone(&late_edge), bodies(config.sql.http_body_bytes), hosts);
    let clients = http::limited(http::gateway(gateway).merge(sphivedb), HTTP_REQUESTS_MAX);
    let router = http::router(stop.state.subscribe(), recorder.clone()).merge(clients);
    background.spawn(http::serve(http_connections, tls.clone(), http_address, router));

    let address = config.advertise.clone().unwrap_or_else(|| grpc_address.to_string());
    let told_http_address = advertised_http(&config, &address, http_address);
    let node = ClusterNode::start(node_config(&config, machine, security, address.clone(), told_http_address)).await?;
    background.spawn(readiness::follow(Arc::clone(&node), stop.state.clone(), stop.streams.clone()));
    let health = HealthReporter::new();
    background.spawn(readiness::report(stop.state.subscribe(), health.clone()));

    cirrus_proto::expect_operations(limits.operations);
    let Front { edge, audit, grpc: services, http: http_services, under_way } =
        Front::new(&node, &config, incoming, &stop, health)?;
    let gate = Arc::clone(&edge.gate);
    background.spawn(Arc::clone(&audit).run());
    background.spawn(Arc::clone(&gate).follow_provider());
    // These cannot fail, since nothing else sets them.
    let _ = late_edge.set(edge);
    let _ = late_services.set(http_services);
    let (links, accepted_links) = mpsc::channel(1);
    background.spawn(serve_links(Arc::clone(&node), gate, accepted_links));
    let connections = Connections::new(grpc_listener, places("grpc", Protocol::Http2, connections_max));
    let accepted = connections.into_stream(Some(links), tls.clone());
    let mut closing = stop.listeners.subscribe();
    let serving =
        grpc::server(limits.streams_per_connection).serve_with_incoming_shutdown(services, accepted, async move {
            // This only fails if the sender was dropped. In that case, the listener closes, too.
            let _ = closing.wait_for(|closing| *closing).await;
        });
    tracing::info!(
        node = node.replication().node().node_id,
        grpc = %grpc_address,
        http = %http_address,
        advertise = address,
        tls = tls.is_some(),
        version = env!("CARGO_PKG_VERSION"),
        "listening"
    );
    supervisor::started();

    tokio::pin!(serving);
    tokio::select! {
        result = &mut serving => result?,
        () = shutdown => stop.run(&node, &under_way, serving).await?,
    }
    if let Err(failure) = audit.flush(false).await {
        tracing::error!(%failure, "the last audit events are lost");
    }
    if let Some(traces) = traces {
        traces.stop().await;
    }
    tracing::info!("stopped");
    Ok(())
}

/// Serves links, the connections on which other nodes send Raft messages. Dropping the future closes them.
async fn serve_links(node: Arc<ClusterNode>, gate: Arc<Gate>, mut accepted: mpsc::Receiver<Opened>) {
    let mut open = JoinSet::new();
    loop {
        tokio::select! {
            Some(link) = accepted.recv() => if gate.admits_link(&link.place) {
                let certified_id = link.place.certificate().and_then(|certificate| certificate.node_id());
                open.spawn(node.replication().serve_link(link, certified_id));
            },
            Some(_) = open.join_next() => {}
            // The listener and all links are closed.
            else => return,
        }
    }
}

async fn listen(address: &str) -> Result<(TcpListener, SocketAddr), ServeError> {
    let failed = |source| ServeError::Listen { address: address.to_owned(), source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

/// Returns the HTTP address to advertise: the configured one, or else a host that others can reach, with the listener's port.
fn advertised_http(config: &ServerConfig, grpc_address: &str, http_address: SocketAddr) -> String {
    if let Some(address) = &config.http_advertise {
        return address.clone();
    }
    if !validation::is_unspecified(&http_address.ip().to_string()) {
        return http_address.to_string();
    }
    let host = grpc_address.rsplit_once(':').map_or(grpc_address, |(host, _)| host);
    format!("{host}:{}", http_address.port())
}

pub(crate) fn node_config(
    config: &ServerConfig,
    machine: Machine,
    security: SecurityConfig,
    address: String,
    http_address: String,
) -> NodeConfig {
    NodeConfig {
        stores: Default::default(),
        node_id: config.node_id.unwrap_or(1),
        expected_nodes: config.expect,
        closed: config.node_id.is_none(),
        data_dir: config.data_dir.clone(),
        machine,
        address,
        http_address,
        join: config.join.clone(),
        shard_count: config.shards,
        zone: config.zone.clone(),
        preserve_downgrade: config.preserve_downgrade,
        shared_settings: config.shared_settings(),
        limits: config.limits.limits(),
        sql: config.sql.limits(),
        timing: config.replication.timing(),
        storage: config.storage.storage(),
        suspension: config.procedures.suspension(),
        logs: config.procedures.logs(),
        security,
    }
}

/// Raises the limit on open files as far as the system allows. Returns how many of these files may be connections: half of them, since
/// storage needs the other half.
fn connections_by_files() -> usize {
    let (soft, hard) = match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok(limits) => limits,
        Err(error) => {
            tracing::warn!(%error, "the limit on open files is unknown");
            return usize::MAX;
        }
    };
    let files = match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(_) => soft,
    };
    if files < 4096 {
        tracing::warn!(files, "the limit on open files is low; raise it (ulimit -n)");
    }
    usize::try_from(files / 2).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_http_address_that_others_are_told_is_one_they_can_reach() {
        let told = |http_advertise: Option<&str>, bound: &str| {
            let http_advertise = http_advertise.map(str::to_owned);
            let config = ServerConfig { http_advertise, ..ServerConfig::default() };
            advertised_http(&config, "node-1.example:7100", bound.parse().unwrap())
        };
        assert_eq!(told(None, "127.0.0.1:7180"), "127.0.0.1:7180");
        assert_eq!(told(None, "0.0.0.0:7180"), "node-1.example:7180");
        assert_eq!(told(Some("web.example:80"), "0.0.0.0:7180"), "web.example:80");
    }
}
