//! Runs a node from its start until it has stopped.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use cirrus_control_plane::Condition;
use cirrus_gateway::drain::Drain;
use cirrus_http::console::{self, Console, ConsoleFiles};
use cirrus_http::{Ingress, Routers};
use cirrus_listener::{Connections, Opened, PortLifetime, Protocol, serve_each};
use cirrus_platform::Machine;
use cirrus_proto::Failure;
use cirrus_security_admin::SecurityConfig;
use cirrus_sql_http::{SqlIngress, libsql, sphivedb};
use cirrus_tls::Tls;
use futures::{FutureExt as _, Stream, StreamExt as _};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic_health::server::HealthReporter;

use crate::config::{ServerConfig, validation};
use crate::descriptors::Descriptors;
use crate::error::ServeError;
use crate::features::{self, memcached, redis};
use crate::lifecycle::installed::{DataSettings, InstalledFile};
use crate::lifecycle::liveness::Liveness;
use crate::lifecycle::running::Running;
use crate::lifecycle::stop::{AfterStop, Stop};
use crate::lifecycle::{certificate, liveness, readiness, restart, supervisor, web_certificate};
use crate::node::NodeConfig;
use crate::telemetry::debugging::ProcessTelemetry;
use crate::telemetry::traces::Traces;
use crate::telemetry::{logging, memory, metrics};
use crate::{peers, probes};

/// How long a node that has stopped waits until its last audit events are written.
const AUDIT_FLUSH_BOUND: Duration = Duration::from_secs(5);

/// Runs a node until the first of the `stop_requests` arrives. After that, waits until the cluster
/// can spare the node, pauses for load balancers, hands over the node's leadership, finishes its
/// requests, and stops it. A second request, or the end of the requests, skips the wait and the
/// pause. If users' code crashes or stalls, the node stops without a pause, and the whole process
/// then starts again.
///
/// Calls `on_stop` when the wait is over, and a requested stop or restart begins.
///
/// # Errors
/// Fails if the node cannot start. Only the probes report other problems.
pub async fn run(
    config: ServerConfig,
    console: ConsoleFiles,
    stop_requests: impl Stream<Item = ()>,
    on_stop: impl FnOnce(),
) -> Result<(), ServeError> {
    validation::validate(&config)?;
    // A shard would only find out with its first statement that SQLite lacks our patches.
    cirrus_sql::initialize()?;
    cirrus_guarded_stack::start_watchdog().map_err(ServeError::Watchdog)?;
    let traces = Traces::start(&config)?;
    // The log has a metric, so the recorder comes first.
    let recorder = metrics::recorder().map_err(ServeError::Metrics)?;
    let reopening = logging::initialise(&config.log, traces.as_ref())?;
    for variable in ServerConfig::unknown_variables() {
        tracing::warn!("ignoring the {variable}");
    }

    let descriptors = Descriptors::new(&config)?;

    let (grpc_listener, grpc_address) = listen(&config.listen).await?;
    let (http_listener, http_address) = listen(&config.http_listen).await?;
    let (public_listener, public_address) =
        listen_if_set(&config.http_public_listen).await?.unzip();
    let (redis_listener, redis_address) = listen_if_set(&config.redis.listen).await?.unzip();
    let (memcached_listener, memcached_address) =
        listen_if_set(&config.memcached.listen).await?.unzip();
    let listening: Vec<SocketAddr> = [
        Some(grpc_address),
        Some(http_address),
        public_address,
        redis_address,
        memcached_address,
    ]
    .into_iter()
    .flatten()
    .collect();

    let web_certificate = web_certificate::load(&config)?;

    // A node with an invitation may wait for its certificate indefinitely.
    let mut stop_requests = pin!(stop_requests.fuse());
    let mut security = tokio::select! {
        prepared = certificate::prepare(&config, &listening) => prepared?,
        _ = stop_requests.next() => return Ok(()),
    };
    security.web_certificate.clone_from(&web_certificate);
    let tls = security.tls.clone();
    let mut machine = Machine::system();
    if let Some(tls) = &tls {
        machine.connector = tls.node_connector(config.insecure);
    }

    let stop = Stop::new(&config);
    let drain = stop.drain.clone();

    // Dropping this set ends the background tasks, no matter how the function returns.
    let mut background = JoinSet::new();
    background.spawn(reopening);
    background.spawn(metrics::drain_samples(recorder.clone()));
    background.spawn(supervisor::follow(stop.state.subscribe()));
    let stuck = watch::Sender::new(None);
    let liveness = Liveness {
        state: stop.state.subscribe(),
        stuck: stuck.subscribe(),
    };
    background.spawn(supervisor::feed_watchdog(liveness.clone()));
    // Opening the storage may take minutes, in which nothing else records the conditions.
    Condition::NotReady.record(true);
    if let Some(certificate) = &web_certificate {
        background.spawn(web_certificate::follow(Arc::clone(certificate)));
    }

    // Start the HTTP listener first, so that it answers probes while storage is being opened.
    let http_connections = Connections::new(http_listener, descriptors.http.clone())
        .with_public_port(public_listener)
        .with_web_certificate(web_certificate);
    let ingress = Arc::new(Ingress::new(
        config.accepted_hosts(),
        descriptors.http_requests.clone(),
        descriptors.subscriptions.clone(),
    ));
    let sql_ingress = SqlIngress::new(&ingress, config.sql.http_body_bytes);
    let api = cross_origin_router(&ingress, &sql_ingress, &config.http_origins);
    let public = probes::public_router(stop.state.subscribe()).merge(api.clone());
    let main = probes::router(liveness.clone(), recorder.clone())
        .merge(api)
        .merge(console::router(Console {
            files: console,
            needs_tls: tls.is_some() && !config.insecure,
        }))
        .merge(sphivedb::router(sql_ingress.clone()));
    background.spawn(cirrus_http::serve(
        http_connections,
        tls.clone(),
        Routers { main, public },
        drain.clone(),
    ));

    let address = config
        .advertise
        .clone()
        .unwrap_or_else(|| grpc_address.to_string());
    let advertised_http_address = advertised_http(&config, &address, http_address);
    let mut node_config = node_config(
        &config,
        machine,
        security,
        address.clone(),
        advertised_http_address,
    );
    descriptors.limit_storage(&mut node_config);
    node_config.health_sources.push(descriptors.health_source());
    node_config.health_sources.push(Arc::new(liveness));
    let (node, features) = features::start_node(node_config, &config.audit).await?;
    node.control().debugging.attach(Arc::new(ProcessTelemetry {
        config: config.clone(),
        recorder: recorder.clone(),
    }));
    node.control().stop_orders.attach(Box::new(InstalledFile {
        running: DataSettings::of(&config),
    }));
    restart::force_after_timeout(&node, stop.state.subscribe(), stuck.subscribe());
    let follow_readiness =
        readiness::follow(Arc::clone(&node), stop.state.clone(), stop.streams.clone());
    background.spawn(liveness::follow(node.replication().clone(), stuck));
    let health = HealthReporter::new();
    background.spawn(readiness::report(stop.state.subscribe(), health.clone()));

    cirrus_proto::expect_operations(config.limits.operations);
    let security = features.security.clone();
    let services = features.clone();
    let running = Running::new(&node, services, &config, security.config(), stop, health)?;
    let audit = features.audit.clone();
    background.spawn(audit.clone().run());
    let security_state = security.state().clone();
    let report_jwt_keys = move |problem| security_state.set_jwt_keys_problem(problem);
    background.spawn(
        running
            .gateway
            .clone()
            .follow_identity_provider(report_jwt_keys),
    );
    let data_metrics = running.gateway.data_metrics();
    background.spawn(node.control().clone().sample_metrics(data_metrics));
    background.spawn(memory::sample(node.clone(), running.gateway.clone()));
    sql_ingress.open(features.sql.clone(), security);
    ingress.open(running.gateway.clone());

    if let Some((listener, redis_address)) = redis_listener.zip(redis_address) {
        let connections =
            Connections::new(listener, descriptors.add_port("redis", Protocol::Pooled));
        let port_offset = i32::from(redis_address.port()) - i32::from(grpc_address.port());
        let port = redis::port(&node, &features, &running.gateway, &config, port_offset);
        background.spawn(port.clone().forget_erased_users());
        background.spawn(serve_redis(connections, tls.clone(), drain.clone(), port));
    }
    if let Some(listener) = memcached_listener {
        let connections = Connections::new(
            listener,
            descriptors.add_port("memcached", Protocol::Pooled),
        );
        let service = memcached::service(&running.gateway, &config);
        background.spawn(serve_memcached(
            connections,
            tls.clone(),
            drain.clone(),
            service,
        ));
    }

    let (links, accepted_links) = mpsc::channel(1);
    background.spawn(peers::serve_links(
        node.replication().clone(),
        running.gateway.clone(),
        accepted_links,
    ));
    let connections =
        Connections::new(grpc_listener, descriptors.add_port("grpc", Protocol::Http2));
    background.spawn(descriptors.follow(node.replication().clone()));
    let lifetime = PortLifetime::UntilStop(drain.open_port());
    let accepted = connections.into_stream(lifetime, Some(links), tls.clone());

    tracing::info!(
        node = node.replication().node().node_id,
        grpc = %grpc_address,
        http = %http_address,
        http_public = public_address.map(tracing::field::display),
        redis = redis_address.map(tracing::field::display),
        memcached = memcached_address.map(tracing::field::display),
        advertise = address,
        tls = tls.is_some(),
        memory_mib = (config.memory_mib > 0).then_some(config.memory_mib),
        threads = tokio::runtime::Handle::current().metrics().num_workers(),
        version = env!("CARGO_PKG_VERSION"),
        "listening"
    );
    supervisor::started();
    // The node must not be reported as ready before all its ports serve.
    background.spawn(follow_readiness);

    let after = running
        .serve(accepted, Opened::request_info, &mut stop_requests, on_stop)
        .await;

    let prunes = false;
    match tokio::time::timeout(AUDIT_FLUSH_BOUND, audit.flush(prunes)).await {
        Ok(Ok(_)) => {}
        Ok(Err(failure)) => {
            tracing::error!(
                %failure,
                "the last audit events before the shutdown could not be written, and are lost; \
                 check the disk that holds the audit log"
            );
        }
        Err(_) => tracing::warn!("the disk is slow, so the last audit events may be lost"),
    }
    if let Some(traces) = traces {
        traces.stop().await;
    }

    // The node may have been asked to stop in the meantime.
    let must_exit = stop_requests.next().now_or_never().is_some();
    match after {
        AfterStop::RestartAfterIncident if !must_exit => {
            tracing::info!("restarting");
            restart::restart_process()
        }
        AfterStop::RestartOnRequest if !must_exit => {
            tracing::info!("restarting with the installed program");
            restart::run_installed_program()
        }
        AfterStop::Exit | AfterStop::RestartAfterIncident | AfterStop::RestartOnRequest => {
            tracing::info!("stopped");
            Ok(())
        }
    }
}

/// Checks the program, the node's id, its way to its cluster, and the certificates that [`run`]
/// would use. Opens neither ports nor storage, so another process may run as this node.
///
/// # Errors
/// The error with which the node would fail to start.
pub fn check(config: &ServerConfig) -> Result<DataSettings, ServeError> {
    cirrus_sql::initialize()?;

    if let Some(node_id) = config.node_id
        && let Some((_cluster_id, owner_id)) = crate::directory_owner(&config.data_dir)?
        && owner_id != node_id
    {
        let problem = format!(
            "is {node_id}, but the data directory belongs to node {owner_id}; correct node_id, \
             or use another data directory"
        );
        return Err(Failure::invalid_field("node_id", problem).into());
    }

    let address = config.advertise.as_ref().unwrap_or(&config.listen);
    let node_config = node_config(
        config,
        Machine::system(),
        certificate::without_tls(config),
        address.clone(),
        config.http_listen.clone(),
    );
    node_config.check_may_start_alone()?;

    web_certificate::load(config)?;
    certificate::check(config)?;
    Ok(DataSettings::of(config))
}

/// Returns a router for the protocols that web pages of the listed `origins` may use, too.
fn cross_origin_router(
    ingress: &Arc<Ingress>,
    sql_ingress: &Arc<SqlIngress>,
    origins: &[String],
) -> Router {
    let router = cirrus_http::api::router(ingress.clone())
        .merge(cirrus_grpc::web::router(ingress.clone()))
        .merge(libsql::router(sql_ingress.clone()));
    if origins.is_empty() {
        return router;
    }
    router.route_layer(cirrus_http::cors::layer(origins))
}

fn serve_redis(
    connections: Connections,
    tls: Option<Arc<Tls>>,
    drain: Drain,
    port: cirrus_redis::Port,
) -> impl Future<Output = ()> {
    serve_each(connections, tls, drain, move |stream, state| {
        let port = port.clone();
        let peer = match state.peer.get() {
            Some(address) => address.to_string(),
            None => String::new(),
        };
        async move { port.serve(stream, peer, &*state).await }
    })
}

fn serve_memcached(
    connections: Connections,
    tls: Option<Arc<Tls>>,
    drain: Drain,
    service: Arc<cirrus_memcached::Service>,
) -> impl Future<Output = ()> {
    serve_each(connections, tls, drain, move |stream, state| {
        let service = service.clone();
        async move { cirrus_memcached::serve(&service, stream, &*state).await }
    })
}

/// Returns the method and the path of every route of the HTTP listener, from the tables from which
/// its router is built.
pub fn http_routes() -> Vec<(&'static str, &'static str)> {
    [
        probes::routes().list(),
        console::routes().list(),
        cirrus_http::api::routes().list(),
        libsql::routes().list(),
        cirrus_grpc::web::routes().list(),
        sphivedb::routes().list(),
    ]
    .concat()
}

async fn listen(address: &str) -> Result<(TcpListener, SocketAddr), ServeError> {
    let failed = |source| ServeError::Listen {
        address: address.to_owned(),
        source,
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

/// Returns the HTTP address to advertise: the configured one, or else a host that others can reach,
/// with the listener's port.
fn advertised_http(config: &ServerConfig, grpc_address: &str, http_address: SocketAddr) -> String {
    if let Some(address) = &config.http_advertise {
        return address.clone();
    }
    if !validation::is_unspecified(&http_address.ip().to_string()) {
        return http_address.to_string();
    }
    let host = grpc_address
        .rsplit_once(':')
        .map_or(grpc_address, |(host, _)| host);
    format!("{host}:{}", http_address.port())
}

pub(crate) fn node_config(
    config: &ServerConfig,
    machine: Machine,
    security: SecurityConfig,
    address: String,
    http_address: String,
) -> NodeConfig {
    // No id means the same as `--node-id 1 --expect 1`, unless the data directory has an id.
    let is_default_id = config.node_id.is_none();
    NodeConfig {
        stores: Default::default(),
        node_id: config.node_id.unwrap_or(1),
        expected_nodes: if is_default_id { 1 } else { config.expect },
        is_default_id,
        data_dir: config.data_dir.clone(),
        machine,
        address,
        http_address,
        join: config.join.clone(),
        shard_count: config.shards,
        zone: config.zone.clone(),
        founding_level: config.founding_level,
        shared_settings: config.shared_settings(),
        limits: config.limits,
        sql: config.sql,
        timing: config.replication.timing(),
        storage: config.storage.storage(),
        procedures: config.procedures,
        security,
        health_sources: Vec::new(),
    }
}

/// Listens on an optional port. An empty address means that the port is disabled, and gives `None`.
async fn listen_if_set(
    address: &str,
) -> Result<Option<(tokio::net::TcpListener, SocketAddr)>, ServeError> {
    if address.is_empty() {
        Ok(None)
    } else {
        listen(address).await.map(Some)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_http_address_that_others_are_told_is_one_they_can_reach() {
        let told = |http_advertise: Option<&str>, bound: &str| {
            let http_advertise = http_advertise.map(str::to_owned);
            let config = ServerConfig {
                http_advertise,
                ..ServerConfig::default()
            };
            advertised_http(&config, "node-1.example:7100", bound.parse().unwrap())
        };
        assert_eq!(told(None, "127.0.0.1:7180"), "127.0.0.1:7180");
        assert_eq!(told(None, "0.0.0.0:7180"), "node-1.example:7180");
        assert_eq!(
            told(Some("web.example:80"), "0.0.0.0:7180"),
            "web.example:80"
        );
    }
}
