//! Puts the gateway and the gRPC services on a started node, and serves until it has stopped. Real
//! and simulated nodes share this.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::jwt::Provider;
use cirrus_control_plane::StopOrder;
use cirrus_gateway::{AuthenticationConfig, Deadlines, Gateway, GatewayConfig};
use cirrus_grpc::Dispatcher;
use cirrus_listener::RequestInfo;
use cirrus_security_admin::SecurityConfig;
use futures::future::maybe_done;
use futures::stream::FusedStream;
use futures::{FutureExt as _, Stream, StreamExt as _};
use tonic_health::server::HealthReporter;

use super::stop::{AfterStop, Stop};
use super::turn;
use crate::config::{JwtSection, ServerConfig};
use crate::error::ServeError;
use crate::node::{ClusterNode, Services};
use crate::peers::{self, GrpcForwarder, PeerTransit};

/// A node that is ready to serve connections.
pub(crate) struct Running {
    pub(crate) gateway: Arc<Gateway>,
    node: Arc<ClusterNode>,
    services: Arc<dyn Services>,
    dispatcher: Dispatcher,
    stop: Stop,
}

impl Running {
    pub(crate) fn new(
        node: &Arc<ClusterNode>,
        services: Arc<dyn Services>,
        config: &ServerConfig,
        security: &SecurityConfig,
        stop: Stop,
        health: HealthReporter,
    ) -> Result<Running, ServeError> {
        let gateway_config = gateway_config(node, &*services, config, security, &stop);
        let mut gateway = Gateway::new(&node.path, &node.records, gateway_config);
        node.control().register(&mut gateway);
        services.register(&mut gateway);
        let gateway = Arc::new(gateway);

        let dispatcher = Dispatcher::new(
            &gateway,
            peers::service(node, &services, &gateway, Deadlines::of(&config.limits)),
            PeerTransit::new(node.replication(), node.cluster()),
            health,
            config.accepted_hosts(),
        )?;
        Ok(Running {
            gateway,
            node: node.clone(),
            services,
            dispatcher,
            stop,
        })
    }

    /// Serves connections until it is the node's [turn](turn::wait) to stop, and then stops it. A
    /// second one of the `stop_requests`, or their end, skips the wait for the stop lease and the
    /// pause for load balancers.
    pub(crate) async fn serve<C: cirrus_platform::Stream + 'static>(
        self,
        connections: impl Stream<Item = C>,
        info_of: fn(&C) -> RequestInfo,
        mut stop_requests: impl FusedStream<Item = ()> + Unpin,
        on_stop: impl FnOnce(),
    ) -> AfterStop {
        let accepting = cirrus_grpc::serve(
            self.dispatcher,
            self.gateway.limits(),
            connections,
            info_of,
            &self.stop.drain,
        );
        let stopping = async {
            let turn = turn::wait(&self.node, self.stop.times, &mut stop_requests).await;
            let after = turn.after;
            // The restart after an incident has a time limit of its own.
            if after != AfterStop::RestartAfterIncident {
                on_stop();
            }

            let mut hurry = pin!(maybe_done(stop_requests.next().map(drop)));
            self.stop
                .run(
                    turn,
                    &self.node,
                    &*self.services,
                    &self.gateway,
                    hurry.as_mut(),
                )
                .await;

            // Whoever asks a restarting node to stop expects its process to end.
            let has_signal = hurry.take_output().is_some();
            let has_order = self.node.control().stop_orders.current() == Some(StopOrder::Exit);
            if has_signal || has_order {
                return AfterStop::Exit;
            }
            after
        };

        let ((), after) = tokio::join!(accepting, stopping);
        after
    }
}

fn gateway_config(
    node: &ClusterNode,
    services: &dyn Services,
    config: &ServerConfig,
    security: &SecurityConfig,
    stop: &Stop,
) -> GatewayConfig {
    let status = node.control().status.clone();
    GatewayConfig {
        authentication: AuthenticationConfig {
            tls: security.tls.clone(),
            cluster_id: security.cluster_id.clone(),
            needs_tls: security.needs_tls,
            identity_provider: identity_provider(&config.jwt),
            is_ready: Box::new(move || status.not_ready().is_none()),
        },
        forwarder: Arc::new(GrpcForwarder::new(node.replication(), node.router())),
        stopping: stop.streams.subscribe(),
        drain: stop.drain.clone(),
        slow_request: Duration::from_millis(config.log.slow_request_ms),
        slow_request_describers: services.slow_request_describers(),
    }
}

/// Returns the identity provider whose JWTs the node accepts, and the file or URL with its public
/// keys, which is empty for discovery. Returns `None` if no provider is configured.
fn identity_provider(jwt: &JwtSection) -> Option<(Provider, String)> {
    if jwt.issuer.is_empty() {
        return None;
    }

    let provider = Provider {
        issuer: jwt.issuer.clone(),
        audience: jwt.audience.clone(),
        audience_claim: jwt.audience_claim.clone(),
        name_claim: jwt.name_claim.clone(),
        roles_claim: jwt.roles_claim.clone(),
        roles: jwt.roles.clone(),
    };
    Some((provider, jwt.keys.clone()))
}
