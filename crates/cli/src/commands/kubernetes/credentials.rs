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
use cirrus_client::v1::IssueCertificateRequest;
use cirrus_tls::{Files, NewKey, Tls};
use serde_json::{Map, Value, json};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::arguments::Global;
use crate::failure::CommandError;
use crate::first_certificates::{self, UNATTENDED_LIFETIME_MS};
use crate::output;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn secret_name(stateful_set: &str) -> String {
    format!("{stateful_set}-admin")
}

/// Returns the Secret with these files.
pub(super) fn secret(stateful_set: &str, files: Value) -> Value {
    json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": secret_name(stateful_set) }, "data": files })
}

/// Returns the ConfigMap with the authorities in a directory.
pub(super) fn config_map(stateful_set: &str, directory: &Path) -> io::Result<Value> {
    let files = json!({ "ca.crt": std::fs::read_to_string(directory.join("ca.crt"))? });
    Ok(
        json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": format!("{stateful_set}-ca") }, "data": files }),
    )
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

/// Writes a Secret's files into a new directory. Kubernetes only accepts plain names for them.
pub(super) fn decode(secret: &Value) -> io::Result<TempDir> {
    let directory = TempDir::new()?;
    for (name, contents) in secret["data"].as_object().into_iter().flatten() {
        let contents = BASE64_STANDARD
            .decode(contents.as_str().unwrap_or_default())
            .map_err(io::Error::other)?;
        std::fs::write(directory.path().join(name), contents)?;
    }
    Ok(directory)
}

/// Whether a node answers at one of the endpoints, whatever it thinks of this command's
/// credentials. A proxy that only accepts the connection does not count, so this trusts a made-up
/// authority, and sees whether a handshake fails over the node's certificate.
pub(super) async fn any_node_runs(global: &Global) -> Result<bool, CommandError> {
    let directory = TempDir::new()?;
    let files = Files::at(directory.path());
    files.trust(&first_certificates::new_authority(None)?.trusted())?;
    let connector = Tls::load(files)?.client_connector();
    let tried = global
        .target()?
        .endpoints
        .iter()
        .map(|address| timeout(HANDSHAKE_TIMEOUT, connector.connect(address)));
    let outcomes = futures::future::join_all(tried).await;
    Ok(outcomes.iter().any(
        |outcome| matches!(outcome, Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData),
    ))
}

/// Returns the error for a cluster that runs, but cannot be used with the Secret.
pub(super) fn refused(stateful_set: &str, problem: &str) -> CommandError {
    CommandError::local(format!(
        "nodes run, but the Secret {} does not reach them: {problem}. If it is lost or outdated, \
         renew it with `kubectl exec {stateful_set}-0 -c cirrus -- cirrus kubernetes credentials \
         {stateful_set} | kubectl replace --force -f -`",
        secret_name(stateful_set)
    ))
}

/// Prints both objects with a new certificate, for after a rotation of the authority, or the loss
/// of the Secret.
pub(super) async fn print(global: &Global, stateful_set: &str) -> Result<(), CommandError> {
    let key = NewKey::generate()?;
    let directory = TempDir::new()?;
    let account = ADMINISTRATOR.to_owned();
    let public_key = key.public.clone();
    let request = IssueCertificateRequest {
        account,
        public_key,
        ttl_ms: UNATTENDED_LIFETIME_MS,
    };
    Files::at(directory.path()).install(
        &key,
        &global
            .client()
            .await?
            .admin()
            .issue_certificate(request)
            .await?,
    )?;
    let items = [
        secret(stateful_set, encode(directory.path())?),
        config_map(stateful_set, directory.path())?,
    ];
    Ok(output::json(
        &json!({ "apiVersion": "v1", "kind": "List", "items": items }),
    )?)
}
