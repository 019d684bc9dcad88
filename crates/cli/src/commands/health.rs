//! `cirrus health`: asks a node's probes, for containers that have no curl.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use crate::arguments::{Format, Global};
use crate::failure::Outcome;
use crate::output;

struct Health {
    is_healthy: bool,
    reason: String,
}

pub(super) async fn run(global: &Global, address: &str, live: bool) -> Outcome {
    let probe = if live { "livez" } else { "readyz" };
    let url = format!("http://{}/{probe}", reachable(address));
    let timeout = Duration::from_millis(global.timeout_ms);

    let Health { is_healthy, reason } = match ask(&url, timeout).await {
        Ok(health) => health,
        // Docker's health checks allow only the exit codes 0 and 1. So a node that does not answer
        // is reported as unhealthy (1), not as an error (2).
        Err(error) => Health {
            is_healthy: false,
            reason: format!("no answer: {:#}", anyhow::anyhow!(error)),
        },
    };

    match global.output {
        Format::Json => output::json(&json!({ "healthy": is_healthy, "reason": reason.trim() }))?,
        Format::Table => output::line(output::on_one_line(reason.trim()))?,
    }
    Ok(if is_healthy {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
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
