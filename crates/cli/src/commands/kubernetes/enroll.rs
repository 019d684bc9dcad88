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
use super::{credentials, persist};
use crate::arguments::Global;
use crate::failure::CommandError;
use crate::{first_certificates, output};

/// A node with data must not wait for the cluster, which may need it for a majority.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn run(global: &Global, pod: &Pod, data_dir: &Path) -> Result<(), CommandError> {
    let files = Files::at(data_dir.join("tls"));
    let secret = global
        .target()?
        .credentials
        .clone()
        .ok_or_else(|| CommandError::local("--credentials is missing"))?;
    let administrator = Tls::load(Files::at(&secret))?.certificate();
    let expected = administrator.as_ref().and_then(Certificate::cluster_id);
    match cirrus_server::directory_owner(data_dir)? {
        // Either of the two may be the wrong one, so the node starts. Nodes of different clusters
        // refuse each other.
        Some((cluster_id, node_id)) if Some(cluster_id.as_str()) != expected => {
            return Ok(output::line(format!(
                "This volume has node {node_id} of cluster {cluster_id}, but the Secret is for \
                 another one. If the volume is left from an earlier cluster, delete its claim and \
                 this pod. Otherwise, renew the Secret with `cirrus kubernetes credentials`."
            ))?);
        }
        Some((_, node_id)) if was_removed(global, node_id).await => set_aside(data_dir, node_id)?,
        Some((_, node_id)) if files.has_certificate() => {
            return Ok(output::line(format!("This is node {node_id}."))?);
        }
        _ => {}
    }
    // A certificate from an interrupted start may be that of a cluster which never came to be.
    remove_directory(files.path())?;
    let node_id = persist(async || match Files::at(&secret).authority()? {
        Some(authority) => {
            first_certificates::write_node(&authority, pod.node_id(&[]), &files)?;
            Ok(pod.node_id(&[]))
        }
        None => match global.client().await {
            Ok(client) => join(&client, pod, &files).await,
            Err(error) if credentials::any_node_runs(global).await? => {
                Err(credentials::refused(&pod.stateful_set, &error.message))
            }
            Err(error) => Err(unreached(error, pod)),
        },
    });
    Ok(output::line(format!(
        "This is node {}, with a new certificate.",
        node_id.await?
    ))?)
}

async fn removed_node_ids(client: &Client) -> Result<Vec<u64>, ClientError> {
    Ok(client
        .admin()
        .get_plan()
        .await?
        .plan
        .unwrap_or_default()
        .removed_node_ids)
}

/// Whether the cluster says so. A removed node that starts anyway does no harm: the others refuse
/// it.
async fn was_removed(global: &Global, node_id: u64) -> bool {
    let asked = tokio::time::timeout(CHECK_TIMEOUT, async {
        removed_node_ids(&global.client().await?).await
    });
    let problem = match asked.await {
        Ok(Ok(removed)) => return removed.contains(&node_id),
        Ok(Err(error)) => error.message,
        Err(_) => "the cluster does not answer".to_owned(),
    };
    output::explain(format!(
        "Cannot check that node {node_id} is still a member: {problem}"
    ));
    false
}

/// Keeps the last removed node's files, since a node that a recovery has given up may have writes
/// that no other has.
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

async fn join(client: &Client, pod: &Pod, files: &Files) -> Result<u64, CommandError> {
    let node_id = pod.node_id(&removed_node_ids(client).await?);
    let key = NewKey::generate()?;
    let invitation = client
        .admin()
        .invite_node(InviteNodeRequest { node_id, ttl_ms: 0 })
        .await?
        .invitation;
    let request = EnrollRequest {
        invitation,
        public_key: key.public.clone(),
        hosts: first_certificates::local_hosts(),
    };
    files.install(
        &key,
        &client
            .raw()
            .send(request)
            .await?
            .certificate
            .unwrap_or_default(),
    )?;
    Ok(node_id)
}

fn unreached(error: ClientError, pod: &Pod) -> CommandError {
    let secret = credentials::secret_name(&pod.stateful_set);
    CommandError::from(error).map_message(|message| {
        format!(
            "this volume is new, and the cluster does not answer ({message}). Only if all its \
             volumes are lost: uninstall the chart, delete the Secret {secret}, install the chart \
             again, and restore a backup"
        )
    })
}
