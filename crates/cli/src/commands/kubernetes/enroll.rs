//! `cirrus kubernetes enroll`: prepares a pod's volume, so that `cirrus serve` needs neither an id
//! nor a secret.
//!
//! | the volume | the Secret | what happens |
//! | --- | --- | --- |
//! | belongs to a member, or to another cluster | anything | nothing |
//! | belongs to a removed node | anything | its data is set aside, and it counts as new |
//! | is new | has the authority's key | the pod signs its own certificate, and waits for `setup` |
//! | is new | lacks it | the pod gets a certificate from the cluster, however long that takes |

use std::io;
use std::path::Path;
use std::time::Duration;

use cirrus_client::v1::{EnrollRequest, InviteNodeRequest};
use cirrus_client::{Client, ClientError};
use cirrus_tls::{Certificate, Files, NewKey, Tls};

use super::pod::Pod;
use super::{credentials, retry_forever};
use crate::arguments::Global;
use crate::commands::cluster::plan;
use crate::failure::CommandError;
use crate::server::Server;
use crate::{first_certificates, output};

/// Time limit for asking the cluster whether this node was removed. It is short, since the cluster
/// may be unable to answer until this node has started and completes a majority.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Gives the pod's volume a certificate, unless it belongs to a node that has one.
pub(super) async fn run(
    server: &dyn Server,
    global: &Global,
    pod: &Pod,
    data_dir: &Path,
) -> Result<(), CommandError> {
    let files = Files::at(data_dir.join("tls"));
    let Some(secret) = global.target()?.credentials.clone() else {
        return Err(CommandError::local(
            "--credentials is missing; pass the directory in which the administrator's Secret is \
             mounted",
        ));
    };
    let administrator = Tls::load(Files::at(&secret))?.certificate();
    let secret_cluster_id = administrator.as_ref().and_then(Certificate::cluster_id);

    if let Some((cluster_id, node_id)) = server.directory_owner(data_dir)? {
        // Either the volume or the Secret may be the wrong one, so the node starts. Nodes of
        // different clusters refuse each other.
        if Some(cluster_id.as_str()) != secret_cluster_id {
            output::line(format!(
                "This volume has node {node_id} of cluster {cluster_id}, but the Secret is for \
                 another cluster. If the volume is left over from an earlier cluster, delete its \
                 PersistentVolumeClaim and this pod. Otherwise, renew the Secret with `cirrus \
                 kubernetes credentials`."
            ))?;
            return Ok(());
        }

        if was_removed(global, node_id).await {
            set_aside(data_dir, node_id)?;
        } else if files.has_certificate() {
            output::line(format!("This is node {node_id}."))?;
            return Ok(());
        }
    }

    // Delete any certificate that an interrupted start has left. It may belong to a cluster that
    // was never created.
    remove_directory(files.path())?;
    let attempt = async || install_certificate(global, pod, &secret, &files).await;
    let node_id = retry_forever(attempt).await?;
    output::line(format!("This is node {node_id}, with a new certificate."))?;
    Ok(())
}

/// Makes one attempt to write a certificate for the pod's node into `files`. Returns the node's id.
async fn install_certificate(
    global: &Global,
    pod: &Pod,
    secret: &Path,
    files: &Files,
) -> Result<u64, CommandError> {
    // While the Secret has the authority's key, the cluster is yet to be created, so it has not
    // removed any nodes.
    if let Some(authority) = Files::at(secret).authority()? {
        let node_id = pod.node_id(&[]);
        first_certificates::write_node(&authority, node_id, files)?;
        return Ok(node_id);
    }

    match global.client().await {
        Ok(client) => request_certificate(&client, pod, files).await,
        Err(error) if credentials::any_node_runs(global).await? => {
            Err(credentials::refused(&pod.stateful_set, &error.message))
        }
        Err(error) => Err(cluster_unreachable(error, pod)),
    }
}

async fn removed_node_ids(client: &Client) -> Result<Vec<u64>, ClientError> {
    Ok(plan::current(client).await?.removed_node_ids)
}

/// Returns whether the cluster says that the node was removed, and false if it does not answer. A
/// removed node that starts anyway does no harm: the others refuse it.
async fn was_removed(global: &Global, node_id: u64) -> bool {
    let ask = async {
        let client = global.client().await?;
        removed_node_ids(&client).await
    };
    let problem = match tokio::time::timeout(CHECK_TIMEOUT, ask).await {
        Ok(Ok(removed)) => return removed.contains(&node_id),
        Ok(Err(error)) => error.message,
        Err(_) => "the cluster does not answer".to_owned(),
    };
    output::explain(format!(
        "Cannot check that node {node_id} is still a member: {problem}"
    ));
    false
}

/// Renames a removed node's data directory, and replaces any that was set aside earlier. The data
/// is kept, since a node that `cirrus recover` has removed may have writes that no other node has.
fn set_aside(data_dir: &Path, node_id: u64) -> io::Result<()> {
    let aside = data_dir.with_extension("removed");
    remove_directory(&aside)?;
    std::fs::rename(data_dir, &aside)?;
    output::line(format!(
        "Node {node_id} was removed from the cluster. Its files are now in {}.",
        aside.display()
    ))
}

fn remove_directory(path: &Path) -> io::Result<()> {
    if path.exists() {
        std::fs::remove_dir_all(path)
    } else {
        Ok(())
    }
}

/// Gets a certificate for the pod's node from the cluster, and writes it into `files`. Returns the
/// node's id.
async fn request_certificate(
    client: &Client,
    pod: &Pod,
    files: &Files,
) -> Result<u64, CommandError> {
    let node_id = pod.node_id(&removed_node_ids(client).await?);
    let key = NewKey::generate()?;

    // With 0, the invitation gets the default lifetime.
    let invite = InviteNodeRequest { node_id, ttl_ms: 0 };
    let invitation = client.admin().invite_node(invite).await?.invitation;

    let request = EnrollRequest {
        invitation,
        public_key: key.public.clone(),
        hosts: first_certificates::local_hosts(),
    };
    let enrolled = client.raw().send(request).await?;
    files.install(&key, &enrolled.certificate.unwrap_or_default())?;
    Ok(node_id)
}

/// Returns the error for a new volume whose cluster does not answer.
fn cluster_unreachable(error: ClientError, pod: &Pod) -> CommandError {
    let secret = credentials::secret_name(&pod.stateful_set);
    CommandError::from(error).map_message(|message| {
        format!(
            "this volume is new, and the cluster does not answer ({message}). Check the other \
             pods. Only if all the cluster's volumes are lost: uninstall the chart, delete the \
             Secret {secret}, install the chart again, and restore a backup"
        )
    })
}
