//! Runs nodes to which no feature is attached.

#![allow(clippy::unwrap_used)]

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog::WithoutSql;
use cirrus_client::{Client, ClientConfig};
use cirrus_control_plane::Linter;
use cirrus_evaluator::{Attachments, Evaluators};
use cirrus_gateway::Gateway;
use cirrus_gateway::drain::Drain;
use cirrus_gateway::slow_log::Describer;
use cirrus_listener::{Connections, Opened, PortLifetime, Protocol};
use cirrus_platform::Machine;
use cirrus_proto::internal::v1::{execute_request, execute_response};
use cirrus_proto::v1::ListTimersRequest;
use cirrus_proto::{Failure, Reason};
use futures::future::{BoxFuture, ready};
use futures::{StreamExt as _, stream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tonic_health::server::HealthReporter;

use super::{ClusterNode, DataDirectory, Services};
use crate::config::ServerConfig;
use crate::descriptors::Descriptors;
use crate::lifecycle::certificate;
use crate::lifecycle::running::Running;
use crate::lifecycle::stop::Stop;
use crate::peers;
use crate::serve::node_config;

/// Long enough for a machine under load.
const PATIENCE: Duration = Duration::from_secs(60);
const DATA_SHARD: u32 = 1;
const LIBRARY: &str = "function visit(key) return kv.incr(key, 1) end";

const NO_LINTER: Linter = Linter {
    library: |_| Vec::new(),
    test: |_| Vec::new(),
};

struct NoServices;

impl Services for NoServices {
    fn register(&self, _: &mut Gateway) {}

    fn slow_request_describers(&self) -> Vec<Describer> {
        Vec::new()
    }

    fn answer_peer<'a>(
        &'a self,
        _: &'a Drain,
        _: u32,
        _: execute_request::Kind,
        _: Instant,
    ) -> BoxFuture<'a, Result<Option<execute_response::Kind>, Failure>> {
        Box::pin(ready(Err(Failure::unknown_kind())))
    }

    fn finish(&self, _: Instant, _: bool) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }
}

/// A node with a runtime of its own, whose end is the node's crash.
struct KernelNode {
    runtime: Runtime,
    node: Arc<ClusterNode>,
}

impl KernelNode {
    fn start(config: ServerConfig, listener: TcpListener) -> KernelNode {
        let runtime = Runtime::new().unwrap();
        let node = runtime.block_on(serve(config, listener));
        KernelNode { runtime, node }
    }

    fn leads(&self) -> bool {
        let shard = self.node.replication().shard(DATA_SHARD);
        shard.is_some_and(|shard| shard.leader().borrow().is_here)
    }
}

async fn serve(server_config: ServerConfig, listener: TcpListener) -> Arc<ClusterNode> {
    let mut config = node_config(
        &server_config,
        Machine::system(),
        certificate::without_tls(&server_config),
        server_config.listen.clone(),
        server_config.http_listen.clone(),
    );
    let directory = DataDirectory::check(&mut config).unwrap();
    let context = directory.create_context(&config, &[], |_, _| Arc::new(WithoutSql));
    let evaluators = Evaluators::new(context, Attachments::default());
    let opened = directory.open(&config, evaluators).unwrap();
    let (node, startup) = ClusterNode::new(&config, opened, Vec::new(), NO_LINTER);
    node.start(startup).await.unwrap();

    let running = Running::new(
        &node,
        Arc::new(NoServices),
        &server_config,
        &config.security,
        Stop::new(&server_config),
        HealthReporter::new(),
    )
    .unwrap();
    let gateway = running.gateway.clone();

    listener.set_nonblocking(true).unwrap();
    let descriptors = Descriptors::new(&server_config).unwrap();
    let table = descriptors.add_port("grpc", Protocol::Http2);
    let lifetime = PortLifetime::UntilStop(gateway.drain().open_port());
    let (links, accepted_links) = mpsc::channel(1);
    let connections = Connections::new(listener.try_into().unwrap(), table);
    let accepted = connections.into_stream(lifetime, Some(links), None);

    let replication = node.replication().clone();
    tokio::spawn(peers::serve_links(replication, gateway, accepted_links));
    tokio::spawn(running.serve(
        accepted,
        Opened::request_info,
        stream::pending().fuse(),
        || {},
    ));
    node
}

async fn until(holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, waiting).await.unwrap();
}

#[test]
fn nodes_with_only_the_kernel_serve_keys_and_procedures_and_fail_over() {
    let directory = tempfile::tempdir().unwrap();
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let address_of = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
    let addresses = Vec::from_iter(listeners.iter().map(address_of));

    let mut nodes = Vec::new();
    for (node_id, listener) in (1..).zip(listeners) {
        let config = ServerConfig {
            node_id: Some(node_id),
            expect: 3,
            shards: 1,
            join: addresses.clone(),
            listen: address_of(&listener),
            data_dir: directory.path().join(node_id.to_string()),
            ..ServerConfig::default()
        };
        nodes.push(KernelNode::start(config, listener));
    }

    Runtime::new().unwrap().block_on(async {
        let is_ready = |node: &KernelNode| node.node.control().status.not_ready().is_none();
        until(|| nodes.iter().all(is_ready)).await;
        let config = ClientConfig {
            timeout: PATIENCE,
            ..ClientConfig::new(addresses)
        };
        let client = Client::connect(config).await.unwrap();
        let visit = async || client.call("site.visit", "visits", ()).await.unwrap();

        client.put("name", "Ada").await.unwrap();
        client
            .admin()
            .upload_library("site", LIBRARY)
            .await
            .unwrap();
        assert_eq!(visit().await.as_i64(), Some(1));

        let timers = client.raw().send(ListTimersRequest::default()).await;
        assert_eq!(timers.unwrap_err().reason(), Some(Reason::PathNotFound));

        let leader = loop {
            until(|| nodes.iter().any(KernelNode::leads)).await;
            if let Some(position) = nodes.iter().position(KernelNode::leads) {
                break nodes.swap_remove(position);
            }
        };
        leader.runtime.shutdown_background();

        assert_eq!(visit().await.as_i64(), Some(2));
        assert_eq!(client.get("name").await.unwrap().unwrap(), "Ada");
    });
}
