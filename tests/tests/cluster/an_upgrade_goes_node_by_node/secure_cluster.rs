//! A cluster of the last release with keys, procedures, schemas, roles, encryption and backups is
//! upgraded under load without a failed request, and its old backup restores.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::Reason;
use cirrus_tests::backups::{files_below, moment, wait_archived};
use cirrus_tests::cluster::{ClusterOptions, TestCluster, cirrus_binary};
use cirrus_tests::command_line::{finish, provided_by};
use cirrus_tests::node_client::call_request;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::steady_load::SteadyLoad;

use super::{OLD_LEVEL, finalize, roll, wait_for_level};

const SCHEMA: &str = "CREATE TABLE notes (id INTEGER PRIMARY KEY)";
const LIBRARY: &str = "
function add(user)
    sql.exec('notes', 'INSERT INTO notes DEFAULT VALUES')
    return kv.incr(user)
end";
pub(crate) const NOTES_IN_BACKUP: i64 = 1;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: builds the previous release"]
async fn no_request_fails_and_the_old_backup_restores() -> TestResult {
    let old = provided_by("build-previous").await?;
    let mut cluster = TestCluster::prepare(ClusterOptions {
        secure: true,
        encrypted: true,
        ..ClusterOptions::failover(4)
    })?;
    for node_id in cluster.node_ids() {
        cluster.install(node_id, &old)?;
    }
    cluster.start_all().await?;
    wait_for_level(&cluster, OLD_LEVEL).await?;

    // The token, the backup and the copies of the key ring are all from the last release.
    let ada = set_up_application(&cluster, &old).await?;
    let url = cluster.directory()?.join("archive").display().to_string();
    run_old(&cluster, &old, &["backup", "create", &url]).await?;
    let mut from_backup = prepare_with_keys_of(&cluster)?;
    let mut from_log = prepare_with_keys_of(&cluster)?;

    let notes = NOTES_IN_BACKUP + upgrade_under_load(&mut cluster, &ada).await?;
    check_data_and_rights(&ada, notes).await?;
    cluster.identical_replicas(vec![]).await?;

    let contents = cluster.contents().await?;
    let upgraded_ms = moment().await?.to_string();
    wait_archived(&cluster).await?;
    cluster
        .command_line()
        .json(&["backup", "create", &url])
        .await?;
    cluster.command_line().json(&["backup", "verify"]).await?;

    restore_old_backup(&mut from_backup, &url, &[]).await?;
    check_restored_application(&from_backup, NOTES_IN_BACKUP).await?;

    // Both versions have written the log that follows the old backup.
    restore_old_backup(&mut from_log, &url, &["--at", &upgraded_ms]).await?;
    assert_eq!(from_log.contents().await?, contents);
    check_restored_application(&from_log, notes).await?;
    Ok(())
}

/// Returns the output of an earlier release's command line.
pub(crate) async fn run_old(
    cluster: &TestCluster,
    old: &Path,
    arguments: &[&str],
) -> Result<String> {
    let cirrus = cluster.command_line();
    let mut command = tokio::process::Command::new(old);
    command
        .args(arguments)
        .env("CIRRUS_ENDPOINTS", cirrus.endpoints)
        .envs(cirrus.environment);
    let run = finish(command, "").await?;
    ensure!(run.code == 0, "{arguments:?}: {run:?}");
    Ok(run.output)
}

/// Returns a client for the account `ada`, who has one note, and may only use her own data.
pub(crate) async fn set_up_application(cluster: &TestCluster, old: &Path) -> Result<Client> {
    let library = cluster.directory()?.join("notes.lua").display().to_string();
    std::fs::write(&library, LIBRARY)?;
    for arguments in [
        vec!["sql", "schema", "set", "notes", SCHEMA],
        vec!["proc", "upload", &library],
        vec!["role", "set", "member", "allow read,write,call user=$self"],
        vec!["account", "set", "ada", "--roles", "member"],
        vec!["put", "{ada}.name", "Ada Lovelace"],
        vec!["proc", "call", "notes.add", "--key", "ada"],
    ] {
        run_old(cluster, old, &arguments).await?;
    }

    let token = run_old(cluster, old, &["token", "create", "--account", "ada"]).await?;
    cluster.client_with_token(token.trim()).await
}

/// Prepares an empty cluster of this version that can decrypt the backups of `source`.
pub(crate) fn prepare_with_keys_of(source: &TestCluster) -> Result<TestCluster> {
    let target = TestCluster::prepare(ClusterOptions {
        nodes: 1,
        secure: true,
        encrypted: true,
        ..ClusterOptions::default()
    })?;

    let data = target.data_directory(1)?;
    std::fs::create_dir_all(data)?;
    std::fs::copy(
        source.data_directory(1)?.join("KEYRING"),
        data.join("KEYRING"),
    )?;

    let keys = target.key_directory(1)?;
    std::fs::create_dir_all(&keys)?;
    for file in files_below(&source.key_directory(1)?)? {
        std::fs::copy(&file, keys.join(file.file_name().context("a name")?))?;
    }
    Ok(target)
}

/// Returns the number of notes that ada has added meanwhile.
async fn upgrade_under_load(cluster: &mut TestCluster, ada: &Client) -> Result<i64> {
    let load = SteadyLoad::start(cluster).await?;
    let is_upgraded = AtomicBool::new(false);

    let upgrading = async {
        roll(cluster, &load, &cirrus_binary()?).await?;
        finalize(cluster).await?;
        load.goes_on().await?;
        is_upgraded.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let adding = async {
        let mut added = 0;
        while !is_upgraded.load(Ordering::Relaxed) {
            add_note(ada, "ada").await?;
            added += 1;
            check_data_and_rights(ada, NOTES_IN_BACKUP + added).await?;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(added)
    };
    let ((), added) = tokio::try_join!(upgrading, adding)?;

    load.check(cluster).await?;
    Ok(added)
}

async fn add_note(client: &Client, user: &str) -> Result<()> {
    client
        .raw()
        .send(call_request("notes.add", user, &[]))
        .await?;
    Ok(())
}

pub(crate) async fn check_data_and_rights(ada: &Client, notes: i64) -> Result<()> {
    let name = ada.get("{ada}.name").await?.context("the name is gone")?;
    assert_eq!(name, "Ada Lovelace");
    assert_eq!(ada.increment("ada", 0).await?, notes);

    let database = ada.database("ada", "notes");
    let rows = database
        .query("SELECT count(*) AS n FROM notes", ())
        .await?;
    assert_eq!(rows[0].get::<i64>("n")?, notes);

    let refusal = ada.get("bob").await.err().context("ada reads bob's key")?;
    assert_eq!(refusal.reason(), Some(Reason::PermissionDenied));
    Ok(())
}

pub(crate) async fn restore_old_backup(
    target: &mut TestCluster,
    url: &str,
    flags: &[&str],
) -> Result<()> {
    target.start_all().await?;
    let arguments = [&["restore", url, "--backup", "1"], flags].concat();
    let run = target.command_line().run(&arguments).await?;
    ensure!(run.code == 0, "{run:?}");
    Ok(())
}

pub(crate) async fn check_restored_application(cluster: &TestCluster, notes: i64) -> Result<()> {
    // A restore brings accounts and roles back, but tokens are only valid in their own cluster.
    let token = cluster.command_line().token(&["--account", "ada"]).await?;
    let ada = cluster.client_with_token(&token).await?;
    check_data_and_rights(&ada, notes).await?;

    // A new user's first note needs both the library and the schema.
    add_note(&cluster.client(true).await?, "bob").await
}
