//! `cirrus kubernetes setup`: creates the credentials and the cluster once, and keeps the backups
//! as the chart's values say.

use std::path::Path;

use cirrus_client::Client;
use cirrus_client::v1::{BackupSchedule, CreateBackupRequest, InitClusterRequest};
use cirrus_tls::Files;
use serde_json::json;
use tempfile::TempDir;

use super::api::Api;
use super::{credentials, retry_forever};
use crate::arguments::{BackupOptions, Global};
use crate::commands::cluster::init::check_ready;
use crate::failure::CommandError;
use crate::first_certificates::{self, UNATTENDED_LIFETIME_MS};
use crate::output;

pub(super) async fn run(
    global: &Global,
    name: &str,
    founders: &[String],
    backups: &BackupOptions,
) -> Result<(), CommandError> {
    let api = Api::of_this_pod()?;
    retry_forever(async || set_up(global, &api, name, founders, backups).await).await?;
    output::line("The setup is complete.")?;
    Ok(())
}

/// Makes one attempt at the whole setup. It can be repeated after a failure at any step.
async fn set_up(
    global: &Global,
    api: &Api,
    name: &str,
    founders: &[String],
    backups: &BackupOptions,
) -> Result<(), CommandError> {
    // Each attempt reads the Secret again, since an operator may have replaced it.
    let secret = load_or_create_secret(global, api, name).await?;

    // The Secret has the authority's key until the cluster exists.
    let has_authority_key = Files::at(secret.path()).authority()?.is_some();
    if has_authority_key {
        let client = connect(global, name, secret.path()).await?;
        create_cluster(&client, api, name, founders).await?;
    }

    // Publish the CA certificate for applications only now. The CA's key has left the Secret, so no
    // second cluster can be created with the same CA.
    let config_map = credentials::config_map(name, secret.path())?;
    api.apply(&config_map).await?;

    if let Some(url) = &backups.backup_url {
        let client = connect(global, name, secret.path()).await?;
        set_up_backups(&client, url, backups).await?;
    }
    Ok(())
}

/// Connects with the Secret's files. If that fails although nodes run, the error blames the Secret.
async fn connect(global: &Global, name: &str, secret: &Path) -> Result<Client, CommandError> {
    let error = match global.with_credentials(secret).client().await {
        Ok(client) => return Ok(client),
        Err(error) => error,
    };
    if credentials::any_node_runs(global).await? {
        return Err(credentials::refused(name, &error.message));
    }
    Err(error.into())
}

/// Creates the cluster, and then takes the authority's key out of the Secret.
async fn create_cluster(
    client: &Client,
    api: &Api,
    name: &str,
    founders: &[String],
) -> Result<(), CommandError> {
    let request = InitClusterRequest {
        founders: founders.to_vec(),
    };
    let cluster = client.admin().init_cluster(request).await?;

    // The key may only go once the cluster is ready, since it has stored its authority by then.
    check_ready(client).await?;
    // In a merge patch, null deletes the field.
    let without_key = credentials::secret(name, json!({ "ca.key": null }));
    api.merge(&without_key).await?;

    output::line(format!("Created cluster {}.", cluster.cluster_id))?;
    Ok(())
}

/// Returns a directory with the Secret's files. If there is no Secret, creates one with a new
/// authority.
async fn load_or_create_secret(
    global: &Global,
    api: &Api,
    name: &str,
) -> Result<TempDir, CommandError> {
    if let Some(secret) = api.get("Secret", &credentials::secret_name(name)).await? {
        return Ok(credentials::decode(&secret)?);
    }
    // Nodes that run already would not trust a new authority.
    if credentials::any_node_runs(global).await? {
        return Err(credentials::refused(name, "it does not exist"));
    }

    let authority = first_certificates::new_authority(None)?;
    let directory = TempDir::new()?;
    let files = Files::at(directory.path());
    first_certificates::write_administrator(&authority, UNATTENDED_LIFETIME_MS, &files)?;
    files.store_authority(&authority)?;

    let secret = credentials::secret(name, credentials::encode(directory.path())?);
    api.create(&secret).await?;
    Ok(directory)
}

/// Makes the URL the cluster's archive, instead of any other, and sets the schedule.
async fn set_up_backups(
    client: &Client,
    url: &str,
    options: &BackupOptions,
) -> Result<(), CommandError> {
    let request = CreateBackupRequest {
        url: url.to_owned(),
        ..Default::default()
    };
    // Try the new URL before stopping the old archive. The cluster writes there before it answers,
    // so a wrong URL fails here and leaves the old archive running.
    let begun = client.admin().create_backup(request.clone()).await?;
    if !begun.is_archive {
        // The cluster has another archive, for which the empty URL stands. Once that is stopped,
        // the next backup's URL becomes the archive.
        client.admin().stop_backups(String::new()).await?;
        client.admin().create_backup(request).await?;
    }

    // `all` is parsed as a retention without a rule. A schedule expresses the same with `None`.
    let has_rule = options.backup_keep.rule.is_some();
    let schedule = BackupSchedule {
        every_ms: options.backup_every,
        keep: has_rule.then_some(options.backup_keep),
    };
    client.admin().schedule_backups(schedule).await?;

    output::line(format!("The cluster backs itself up to {url}."))?;
    Ok(())
}
