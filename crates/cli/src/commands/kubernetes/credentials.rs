//! The two objects with a cluster's credentials. Helm owns neither, so they outlive
//! `helm uninstall`, as the volumes do.
//!
//! | object | files | for |
//! | --- | --- | --- |
//! | Secret `NAME-admin` | `ca.crt`, `tls.crt`, `tls.key`; until the cluster exists, also `ca.key` | administrators, and the chart's steps |
//! | ConfigMap `NAME-ca` | `ca.crt` | applications |

use std::io;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cirrus_auth::ADMINISTRATOR;
use cirrus_tls::{Files, Tls};
use serde_json::{Map, Value, json};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::arguments::Global;
use crate::commands::security::certificates;
use crate::failure::CommandError;
use crate::first_certificates::{self, UNATTENDED_LIFETIME_MS};
use crate::output;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn secret_name(stateful_set: &str) -> String {
    format!("{stateful_set}-admin")
}

/// Returns the Secret with these files.
pub(super) fn secret(stateful_set: &str, files: Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": secret_name(stateful_set) },
        "data": files,
    })
}

/// Returns the ConfigMap with the authorities in a directory.
pub(super) fn config_map(stateful_set: &str, directory: &Path) -> io::Result<Value> {
    let authorities = std::fs::read_to_string(directory.join("ca.crt"))?;
    Ok(json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": format!("{stateful_set}-ca") },
        "data": { "ca.crt": authorities },
    }))
}

/// Returns the files of a directory as a Secret has them.
pub(super) fn encode(directory: &Path) -> io::Result<Value> {
    let mut files = Map::new();
    for entry in directory.read_dir()? {
        let entry = entry?;
        let contents = BASE64_STANDARD.encode(std::fs::read(entry.path())?);
        files.insert(
            entry.file_name().to_string_lossy().into_owned(),
            contents.into(),
        );
    }
    Ok(files.into())
}

/// Writes a Secret's files into a new directory.
pub(super) fn decode(secret: &Value) -> io::Result<TempDir> {
    let directory = TempDir::new()?;
    let Some(files) = secret["data"].as_object() else {
        return Ok(directory);
    };

    for (name, encoded) in files {
        let contents = BASE64_STANDARD
            .decode(encoded.as_str().unwrap_or_default())
            .map_err(io::Error::other)?;
        // Kubernetes only accepts plain names for the files, so none leads out of the directory.
        std::fs::write(directory.path().join(name), contents)?;
    }
    Ok(directory)
}

/// Returns whether a node answers at one of the endpoints, whether or not it would accept this
/// command's credentials.
///
/// A successful connection proves nothing, since a proxy may accept it. So this tries a handshake
/// while it trusts only a made-up authority. If that fails over a certificate, a node has sent one.
pub(super) async fn any_node_runs(global: &Global) -> Result<bool, CommandError> {
    let made_up_authority = first_certificates::new_authority(None)?;
    let directory = TempDir::new()?;
    let files = Files::at(directory.path());
    files.trust(&made_up_authority.trusted())?;
    let connector = Tls::load(files)?.client_connector();

    let endpoints = &global.target()?.endpoints;
    let handshakes = endpoints
        .iter()
        .map(|address| timeout(HANDSHAKE_TIMEOUT, connector.connect(address)));
    for outcome in futures::future::join_all(handshakes).await {
        // A certificate that is not trusted is reported as invalid data.
        if let Ok(Err(error)) = outcome
            && error.kind() == io::ErrorKind::InvalidData
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the error for a cluster that runs, but cannot be used with the Secret.
pub(super) fn refused(stateful_set: &str, problem: &str) -> CommandError {
    CommandError::local(format!(
        "nodes are running, but cannot be reached with the Secret {}: {problem}. If the Secret is \
         lost or outdated, renew it with `kubectl exec {stateful_set}-0 -c cirrus -- cirrus \
         kubernetes credentials {stateful_set} | kubectl replace --force -f -`",
        secret_name(stateful_set)
    ))
}

/// Prints the Secret and the ConfigMap with a new certificate, for after a rotation of the
/// authority, or the loss of the Secret.
pub(super) async fn print(global: &Global, stateful_set: &str) -> Result<(), CommandError> {
    let directory = TempDir::new()?;
    let client = global.client().await?;
    certificates::issue(
        &client,
        ADMINISTRATOR,
        directory.path(),
        UNATTENDED_LIFETIME_MS,
    )
    .await?;

    let items = [
        secret(stateful_set, encode(directory.path())?),
        config_map(stateful_set, directory.path())?,
    ];
    output::json(&json!({ "apiVersion": "v1", "kind": "List", "items": items }))?;
    Ok(())
}
