//! Prepares a node's certificate and its other settings for security, before the node starts.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use cirrus_http::host_of;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::v1::EnrollRequest;
use cirrus_proto::v1::security_client::SecurityClient;
use cirrus_proto::{Advice, Failure};
use cirrus_security_admin::SecurityConfig;
use cirrus_tls::{Files, Tls, invitation};

use crate::config::ServerConfig;
use crate::config::validation::is_unspecified;
use crate::error::ServeError;

const ENROLL_BOUND: Duration = Duration::from_secs(10);
const ENROLL_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(500));

fn unusable(problem: impl ToString) -> ServeError {
    ServeError::Security(problem.to_string())
}

/// Returns the settings of a node without TLS.
pub(crate) fn without_tls(config: &ServerConfig) -> SecurityConfig {
    SecurityConfig {
        hosts: hosts(config),
        certificate_lifetime_ms: config.tls.certificate_lifetime_ms,
        encryption: config.encryption.sources(&config.data_dir),
        audit: config.audit.level.into(),
        ..SecurityConfig::default()
    }
}

/// Returns the node's settings. With an invitation, first gets its certificate.
pub(crate) async fn prepare(
    config: &ServerConfig,
    listening: &[SocketAddr],
) -> Result<SecurityConfig, ServeError> {
    let is_named = !config.tls.dir.as_os_str().is_empty();
    let files = config.tls_files();
    let open = listening.iter().find(|address| !address.ip().is_loopback());
    if !files.has_certificate() && !config.invitation.is_empty() {
        enroll(config, &files).await?;
    }
    let tls = match (files.has_certificate(), open) {
        (true, _) => Some(Tls::load(files).map_err(unusable)?),
        (false, _) if is_named => {
            return Err(unusable(format!(
                "{} has no tls.crt: `cirrus cert init` creates one",
                files.path().display()
            )));
        }
        (false, Some(address)) if !config.insecure => {
            return Err(unusable(format!(
                "other machines can reach {address}, and this node has no certificate. Use \
                 `cirrus cert init` and --tls-dir for a new cluster, or `cirrus node invite` and \
                 --invitation for a running one. With --insecure, anybody can read and change \
                 everything"
            )));
        }
        (false, _) => None,
    };
    close_directory(&config.data_dir);
    let cluster_id = tls
        .as_ref()
        .and_then(|tls| Some(tls.certificate()?.names?.0));
    Ok(SecurityConfig {
        needs_tls: tls.is_some() && !config.insecure,
        tls,
        cluster_id,
        ..without_tls(config)
    })
}

/// Takes away the rights of other users to an existing data directory. New directories never have
/// them.
// Simulated nodes do not call this.
#[allow(clippy::disallowed_methods)]
fn close_directory(directory: &Path) {
    if std::fs::metadata(directory)
        .is_ok_and(|found| found.is_dir() && found.permissions().mode() & 0o077 != 0)
        && let Err(error) =
            std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o700))
    {
        tracing::warn!(%error, directory = %directory.display(), "other users can enter the data directory");
    }
}

/// Returns the names by which clients may reach the node, as they appear in a certificate.
fn hosts(config: &ServerConfig) -> Vec<String> {
    let own = [
        Some(&config.listen),
        Some(&config.http_listen),
        config.advertise.as_ref(),
        config.http_advertise.as_ref(),
    ];
    let named = own
        .into_iter()
        .flatten()
        .map(|address| host_of(address))
        .chain(config.http_hosts.iter().map(String::as_str));
    let normal = |host: &str| {
        host.parse::<std::net::IpAddr>()
            .map_or(host.to_owned(), |address| address.to_string())
    };
    let hosts = named
        .chain(["localhost", "127.0.0.1"])
        .filter(|host| !is_unspecified(host))
        .map(normal);
    hosts
        .collect::<std::collections::BTreeSet<_>>()
        .into_iter()
        .collect()
}

/// Exchanges the invitation for a certificate. Keeps trying until a node answers.
async fn enroll(config: &ServerConfig, files: &Files) -> Result<(), ServeError> {
    let invited = invitation::decode(&config.invitation).map_err(unusable)?;
    if config.node_id != Some(invited.node_id) || config.join.is_empty() {
        return Err(unusable(format!(
            "the invitation needs --node-id {}, and --join with a node of the cluster",
            invited.node_id
        )));
    }
    files
        .trust(&invitation::authorities(&invited))
        .map_err(unusable)?;
    let key = files.first_key().map_err(unusable)?;
    let connector = Tls::load(files.clone())
        .map_err(unusable)?
        .node_connector(false);
    let request = EnrollRequest {
        invitation: config.invitation.clone(),
        public_key: key.public.clone(),
        hosts: hosts(config),
    };
    let mut retries = ENROLL_RETRY.start();
    let mut logged = String::new();
    loop {
        let mut refusal = None;
        let mut problem = String::new();
        for address in &config.join {
            let mut client = SecurityClient::new(
                cirrus_replication::channel(&connector, address).map_err(unusable)?,
            );
            match tokio::time::timeout(ENROLL_BOUND, client.enroll(request.clone())).await {
                Ok(Ok(issued)) => {
                    return files
                        .install(&key, &issued.into_inner().certificate.unwrap_or_default())
                        .map_err(unusable);
                }
                Ok(Err(status)) => {
                    match Failure::from_status(&status)
                        .filter(|failure| failure.advice() == Advice::FixRequest)
                    {
                        Some(failure) => refusal = Some(failure),
                        None => problem = format!("{address}: {}", status.message()),
                    }
                }
                Err(_) => problem = format!("{address} does not answer"),
            }
        }
        if let Some(failure) = refusal {
            return Err(unusable(format!(
                "{}: `cirrus node invite --id {}` prints a new one",
                failure.message, invited.node_id
            )));
        }
        if problem != logged {
            tracing::warn!(problem, "has no certificate yet");
            logged = problem;
        }
        retries.pause().await;
    }
}
