//! Puts the gateway and the gRPC services on a started node, and serves until it has stopped. Real
//! and simulated nodes share this.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::jwt::Provider;
use cirrus_gateway::{Deadlines, Gateway, Settings};
use cirrus_grpc::Dispatcher;
use cirrus_listener::RequestInfo;
use cirrus_node::ClusterNode;
use cirrus_security_admin::AuditLog;
use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::server::Connected;
use tonic_health::server::HealthReporter;

use super::stop::{AfterStop, Stop};
use crate::config::{JwtSection, ServerConfig};
use crate::error::ServeError;
use crate::peers::{self, GrpcForwarder, PeerTransit};

/// A node that is ready to serve connections.
pub(crate) struct Running {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) audit: Arc<AuditLog>,
    node: Arc<ClusterNode>,
    dispatcher: Dispatcher,
    streams_per_connection: u32,
    stop: Stop,
}

impl Running {
    pub(crate) fn new(
        node: &Arc<ClusterNode>,
        config: &ServerConfig,
        stop: Stop,
        health: HealthReporter,
    ) -> Result<Running, ServeError> {
        let directory = config.data_dir.join("audit");
        let kept = &config.audit;
        let audit = AuditLog::new(
            node.cluster(),
            node.evaluators(),
            &directory,
            kept.keep_ms,
            kept.keep_mib << 20,
        );
        let settings = gateway_settings(config);
        let forwarder = GrpcForwarder::new(
            node.replication(),
            node.router(),
            settings.exports.saturating_add(settings.query_streams),
        );
        let peer_service = peers::service(node, settings.deadlines);
        let gateway = Arc::new(Gateway::new(
            node,
            audit.clone(),
            Arc::new(forwarder),
            settings,
            stop.streams.subscribe(),
        ));
        let dispatcher = Dispatcher::new(
            &gateway,
            peer_service,
            PeerTransit::new(node.replication(), node.cluster()),
            health,
            config.accepted_hosts(),
        )?;
        let streams_per_connection = config.limits.streams_per_connection;
        Ok(Running {
            gateway,
            audit,
            node: node.clone(),
            dispatcher,
            streams_per_connection,
            stop,
        })
    }

    /// Serves connections until `shutdown` completes or a restart is due, and then stops the node.
    /// Calls `on_close` when it accepts no more connections.
    pub(crate) async fn serve<C>(
        self,
        connections: impl Stream<Item = io::Result<C>>,
        on_close: impl FnOnce(),
        shutdown: impl Future<Output = ()>,
    ) -> AfterStop
    where
        C: AsyncRead + AsyncWrite + Connected<ConnectInfo = RequestInfo> + Unpin + Send + 'static,
    {
        let mut closing = self.stop.listeners.subscribe();
        let closes = async move {
            // This only fails if the sender was dropped. In that case, the listener closes, too.
            let _ = closing.wait_for(|closing| *closing).await;
            on_close();
        };
        let serving = cirrus_grpc::serve(
            self.dispatcher,
            self.streams_per_connection,
            connections,
            closes,
        );
        tokio::pin!(serving);
        let after = tokio::select! {
            () = &mut serving => return AfterStop::Exit,
            () = shutdown => AfterStop::Exit,
            () = self.node.backstop().restart_due() => AfterStop::Restart,
        };
        self.stop
            .run(after, &self.node, &self.gateway, serving)
            .await;
        after
    }
}

fn gateway_settings(config: &ServerConfig) -> Settings {
    let limits = &config.limits;
    let sql = &config.sql;
    let JwtSection {
        issuer,
        audience,
        keys,
        name_claim,
        roles_claim,
        roles,
    } = config.jwt.clone();
    Settings {
        deadlines: Deadlines {
            default: Duration::from_millis(limits.deadline_default_ms),
            longest: Duration::from_millis(limits.deadline_max_ms),
        },
        requests: limits.requests_in_flight,
        scans: limits.scan_streams,
        watchers: limits.watchers,
        pipelines: limits.pipeline_streams,
        pipeline_requests: limits.pipeline_requests,
        pipeline_bytes: limits.pipeline_bytes,
        log_subscribers: config.procedures.log_followers,
        imports: sql.imports,
        exports: sql.exports,
        query_streams: sql.query_streams,
        request_bytes: limits.request_bytes,
        answer_bytes: limits.answer_bytes,
        stream_idle: Duration::from_millis(sql.stream_idle_ms),
        identity_provider: (!keys.is_empty()).then_some((
            Provider {
                issuer,
                audience,
                name_claim,
                roles_claim,
                roles,
            },
            keys,
        )),
    }
}
