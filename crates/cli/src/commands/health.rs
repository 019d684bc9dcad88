//! `cirrus health`: asks a node's probes, for containers that have no curl.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use crate::arguments::{Format, Global};
use crate::failure::Outcome;
use crate::output;

pub(super) async fn run(global: &Global, address: &str, live: bool) -> Outcome {
    let path = if live { "livez" } else { "readyz" };
    let answer = ask(
        &format!("http://{}/{path}", reachable(address)),
        Duration::from_millis(global.timeout_ms),
    )
    .await;
    // Docker knows only the exit codes 0 and 1, so a node that does not answer is no error.
    let (is_healthy, reason) =
        answer.unwrap_or_else(|error| (false, format!("no answer: {:#}", anyhow::anyhow!(error))));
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

async fn ask(url: &str, timeout: Duration) -> reqwest::Result<(bool, String)> {
    cirrus_tls::install_provider();
    let client = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .timeout(timeout)
        .build()?;
    let answer = client.get(url).send().await?;
    Ok((answer.status().is_success(), answer.text().await?))
}

/// Replaces an address that stands for all of the machine's with the loopback address.
fn reachable(address: &str) -> String {
    match address.parse::<SocketAddr>() {
        Ok(SocketAddr::V4(any)) if any.ip().is_unspecified() => format!("127.0.0.1:{}", any.port()),
        Ok(SocketAddr::V6(any)) if any.ip().is_unspecified() => format!("[::1]:{}", any.port()),
        _ => address.to_owned(),
    }
}
