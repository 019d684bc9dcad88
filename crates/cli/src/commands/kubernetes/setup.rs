//! `cirrus kubernetes setup`: creates the credentials and the cluster once, and keeps the backups
//! as the chart's values say.

use cirrus_client::Client;
use cirrus_client::v1::{BackupSchedule, CreateBackupRequest, InitClusterRequest};
use cirrus_tls::Files;
use serde_json::json;
use tempfile::TempDir;

use super::api::Api;
use super::{credentials, persist};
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
    // Each attempt reads the Secret again, since an operator may have replaced it.
    persist(async || {
        let directory = load_or_create_secret(global, &api, name).await?;
        let connect = async || match global.with_credentials(directory.path()).client().await {
            Err(error) if credentials::any_node_runs(global).await? => {
                Err(credentials::refused(name, &error.message))
            }
            connected => Ok(connected?),
        };
        if Files::at(directory.path()).authority()?.is_some() {
            let client = connect().await?;
            let cluster = client
                .admin()
                .init_cluster(InitClusterRequest {
                    founders: founders.to_vec(),
                })
                .await?;
            check_ready(&client).await?;
            api.merge(&credentials::secret(name, json!({ "ca.key": null })))
                .await?;
            output::line(format!("Created cluster {}.", cluster.cluster_id))?;
        }
        // Applications can only trust the cluster from here on, when no second one can have its
        // authority any more.
        api.apply(&credentials::config_map(name, directory.path())?)
            .await?;
        match &backups.backup_url {
            Some(url) => set_up_backups(&connect().await?, url, backups).await,
            None => Ok(()),
        }
    })
    .await?;
    Ok(output::line("The setup is complete.")?)
}

async fn load_or_create_secret(
    global: &Global,
    api: &Api,
    name: &str,
) -> Result<TempDir, CommandError> {
    if let Some(secret) = api.get("Secret", &credentials::secret_name(name)).await? {
        return Ok(credentials::decode(&secret)?);
    }
    if credentials::any_node_runs(global).await? {
        return Err(credentials::refused(name, "it does not exist"));
    }
    let authority = first_certificates::new_authority(None)?;
    let directory = TempDir::new()?;
    let files = Files::at(directory.path());
    first_certificates::write_administrator(&authority, UNATTENDED_LIFETIME_MS, &files)?;
    files.store_authority(&authority)?;
    api.create(&credentials::secret(
        name,
        credentials::encode(directory.path())?,
    ))
    .await?;
    Ok(directory)
}

async fn set_up_backups(
    client: &Client,
    url: &str,
    options: &BackupOptions,
) -> Result<(), CommandError> {
    let request = CreateBackupRequest {
        url: url.to_owned(),
        ..Default::default()
    };
    // The cluster has written to the new place by the time it answers, so a wrong URL does not cost
    // it the old archive.
    if !client
        .admin()
        .create_backup(request.clone())
        .await?
        .is_archive
    {
        client.admin().stop_backups(String::new()).await?;
        client.admin().create_backup(request).await?;
    }
    let keep = Some(options.backup_keep).filter(|keep| keep.rule.is_some());
    client
        .admin()
        .schedule_backups(BackupSchedule {
            every_ms: options.backup_every,
            keep,
        })
        .await?;
    Ok(output::line(format!(
        "The cluster backs itself up to {url}."
    ))?)
}
