//! `cirrus health`: asks a node's probes, for containers that have no curl.

use std::net::SocketAddr;
use std::time::Duration;

use cirrus_client::Failure;
use futures::future::join_all;
use serde_json::json;

use crate::arguments::{Format, Global};
use crate::dev_socket::DevConnection;
use crate::failure::{CommandError, Outcome, success_if};
use crate::output;
use crate::target::DEFAULT_ENDPOINT;

/// The address on which a node listens for HTTP by default.
const DEFAULT_ADDRESS: &str = "127.0.0.1:7180";

struct Health {
    is_healthy: bool,
    reason: String,
}

pub(super) async fn run(global: &Global, address: Option<String>, live: bool) -> Outcome {
    let addresses = match address {
        Some(address) => vec![address],
        None => local_addresses(global)?,
    };
    let probe = if live { "livez" } else { "readyz" };
    let timeout = Duration::from_millis(global.timeout_ms);

    let checks = addresses
        .iter()
        .map(|address| check(address, probe, timeout));
    let nodes = join_all(checks).await;
    let is_healthy = nodes.iter().all(|node| node.is_healthy);
    let reason = describe(&addresses, &nodes);

    let object = json!({ "healthy": is_healthy, "reason": reason });
    output::text_or_json(global.output, &output::on_one_line(&reason), &object)?;
    Ok(success_if(is_healthy))
}

/// Returns the HTTP addresses of the nodes of `cirrus dev` to which other commands would go, or
/// else the default address.
fn local_addresses(global: &Global) -> Result<Vec<String>, CommandError> {
    let target = global.target()?;

    let mut addresses = Vec::new();
    for dev in DevConnection::all()? {
        let cluster = dev.cluster;
        for (endpoint, address) in cluster.endpoints.iter().zip(cluster.http_addresses) {
            if target.endpoints.contains(endpoint) {
                addresses.push(address);
            }
        }
    }

    if addresses.is_empty() {
        if target.endpoints != [DEFAULT_ENDPOINT] {
            report_unchecked_endpoints(global)?;
        }
        addresses.push(DEFAULT_ADDRESS.to_owned());
    }
    Ok(addresses)
}

/// Endpoints are gRPC addresses, which do not tell where the probes are. The flag is refused, since
/// the result would be mistaken for the health of these endpoints. The variable only gets a note,
/// since a node's container sets it for other commands.
fn report_unchecked_endpoints(global: &Global) -> Result<(), CommandError> {
    let endpoints = global.endpoints.join(",");
    let variable = std::env::var("CIRRUS_ENDPOINTS").unwrap_or_default();
    if !endpoints.is_empty() && endpoints != variable {
        let problem = format!(
            "`cirrus health` cannot check --endpoints {endpoints}; name a node's HTTP address \
             with --address, or use `cirrus status --check`"
        );
        return Err(Failure::invalid_field("endpoints", problem).into());
    }

    if global.output == Format::Table {
        output::explain(format!(
            "checking the node at {DEFAULT_ADDRESS}, not the endpoints; use --address to check \
             another node"
        ));
    }
    Ok(())
}

/// Joins the nodes' reasons. If there are several nodes, each reason begins with an address.
fn describe(addresses: &[String], nodes: &[Health]) -> String {
    if let [node] = nodes {
        return node.reason.trim().to_owned();
    }

    let mut reasons = Vec::new();
    for (address, node) in addresses.iter().zip(nodes) {
        reasons.push(format!("{address}: {}", node.reason.trim()));
    }
    reasons.join("; ")
}

async fn check(address: &str, probe: &str, timeout: Duration) -> Health {
    let url = format!("http://{}/{probe}", reachable(address));
    match ask(&url, timeout).await {
        Ok(health) => health,
        // Docker's health checks allow only the exit codes 0 and 1. So a node that does not answer
        // is reported as unhealthy (1), not as an error (2).
        Err(error) => Health {
            is_healthy: false,
            reason: format!("no answer: {:#}", anyhow::anyhow!(error)),
        },
    }
}

async fn ask(url: &str, timeout: Duration) -> reqwest::Result<Health> {
    // The client sets up TLS even for plain HTTP. That needs a provider, but no certificates.
    cirrus_tls::install_provider();
    let client = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .timeout(timeout)
        .build()?;

    let answer = client.get(url).send().await?;
    Ok(Health {
        is_healthy: answer.status().is_success(),
        reason: answer.text().await?,
    })
}

/// Replaces a wildcard address, such as 0.0.0.0, with the loopback address.
fn reachable(address: &str) -> String {
    match address.parse::<SocketAddr>() {
        Ok(SocketAddr::V4(any)) if any.ip().is_unspecified() => format!("127.0.0.1:{}", any.port()),
        Ok(SocketAddr::V6(any)) if any.ip().is_unspecified() => format!("[::1]:{}", any.port()),
        _ => address.to_owned(),
    }
}
