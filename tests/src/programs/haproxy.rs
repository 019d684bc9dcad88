//! HAProxy in front of a cluster, with the configuration that the documentation recommends.

use std::net::{SocketAddr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use tokio::process::{Child, Command};

use crate::cluster::TestCluster;
use crate::command_line::provided_by;
use crate::http::http_get;
use crate::ports::reserve_ports;
use crate::wait::eventually;

const CONFIGURATION: &str = include_str!("../../../docs/examples/haproxy.cfg");

/// A load balancer for all four ports of three nodes. It is killed when this is dropped.
pub struct LoadBalancer {
    /// Where it accepts gRPC.
    pub grpc: SocketAddr,
    /// Where it accepts HTTP.
    pub http: SocketAddr,
    /// Where it accepts Redis's protocol.
    pub redis: SocketAddr,
    /// Where it accepts memcached's protocols.
    pub memcached: SocketAddr,
    _process: Child,
    _reserved: Vec<UdpSocket>,
}

impl LoadBalancer {
    /// Starts HAProxy, and waits until a request gets through it.
    pub async fn start(cluster: &TestCluster) -> Result<LoadBalancer> {
        let ([grpc, http, redis, memcached], _reserved) = reserve_ports()?;
        let mut configuration = CONFIGURATION.to_owned();
        for (example, actual) in [
            (":7100", grpc),
            (":7180", http),
            (":6379", redis),
            (":11211", memcached),
        ] {
            let line = format!("bind {example}");
            configuration = replace(&configuration, &line, &format!("bind {actual}"))?;
        }
        for node_id in cluster.node_ids() {
            configuration = with_addresses_of(&configuration, cluster, node_id)?;
        }

        let file = cluster.directory()?.join("haproxy.cfg");
        std::fs::write(&file, configuration)?;
        let _process = Command::new(provided_by("fetch-haproxy").await?)
            .arg("-f")
            .arg(file)
            .kill_on_drop(true)
            .spawn()
            .context("starting HAProxy")?;

        eventually("HAProxy forwards requests", async || {
            let (code, body) = http_get(http, "/readyz").await?;
            ensure!(code == 200, "{code}: {body}");
            Ok(())
        })
        .await?;
        Ok(LoadBalancer {
            grpc,
            http,
            redis,
            memcached,
            _process,
            _reserved,
        })
    }
}

/// Replaces the example's addresses of one node with the real ones.
fn with_addresses_of(configuration: &str, cluster: &TestCluster, node_id: u64) -> Result<String> {
    let addresses = [
        (7100, cluster.endpoint(node_id)?),
        (7180, cluster.http_address(node_id)?.to_string()),
        (6379, cluster.redis_address(node_id)?.to_string()),
        (11211, cluster.memcached_address(node_id)?.to_string()),
    ];

    let mut configuration = configuration.to_owned();
    for (port, actual) in addresses {
        let example = format!("10.0.0.{node_id}:{port}");
        configuration = replace(&configuration, &example, &actual)?;
    }
    Ok(configuration)
}

fn replace(configuration: &str, example: &str, actual: &str) -> Result<String> {
    ensure!(
        configuration.contains(example),
        "docs/examples/haproxy.cfg lacks {example:?}"
    );
    Ok(configuration.replace(example, actual))
}
