//! No erasure or rotation leaves an operator with backups that verify, and keys that do not open
//! them.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use cirrus_tests::backups::files_below;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually_with_backoff;

use crate::cluster::operators_see_what_is_wrong::wait_for_warning;

fn encrypting_node() -> ClusterOptions {
    ClusterOptions {
        nodes: 1,
        shards: 1,
        encrypted: true,
        ..Default::default()
    }
}

fn copy_keys(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for file in files_below(from)? {
        std::fs::copy(&file, to.join(file.file_name().context("a name")?))?;
    }
    Ok(())
}

/// Checks that these keys alone restore Bob, and not the erased Ada.
async fn check_restores(url: &str, keys: &str) -> Result<()> {
    let mut heir = TestCluster::prepare(encrypting_node())?;
    copy_keys(keys.as_ref(), &heir.key_directory(1)?)?;
    heir.start_all().await?;
    heir.command_line().json(&["restore", url]).await?;

    let client = heir.client(true).await?;
    ensure!(client.get("{bob}.mail").await? == Some("bob".into()));
    ensure!(client.get("{ada}.mail").await?.is_none());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_erasures_and_rotations() -> TestResult {
    let cluster = TestCluster::start(encrypting_node()).await?;
    let client = cluster.client(true).await?;
    let cirrus = cluster.command_line();
    let directory = cluster.directory()?;
    let place = |name| directory.join(name).to_string_lossy().into_owned();
    let [off_site, unplugged, away] = ["off-site", "unplugged", "away"].map(place);
    let [old_keys, new_keys] = ["old-keys", "new-keys"].map(place);
    let verify = async |url: &str| cirrus.run(&["backup", "verify", url]).await;

    client.put("{ada}.mail", "ada").await?;
    client.put("{bob}.mail", "bob").await?;
    let archive = cluster.begin_archive().await?;
    for url in [&off_site, &unplugged] {
        cirrus.json(&["backup", "create", url, "--once"]).await?;
    }
    copy_keys(&cluster.key_directory(1)?, old_keys.as_ref())?;
    assert_eq!(verify(&archive).await?.code, 0);

    // A place that is out of reach holds up no erasure, and does not pass for restorable.
    std::fs::rename(&unplugged, &away)?;
    cirrus.json(&["erase-user", "ada", "--yes"]).await?;
    wait_for_warning(&cluster, "cannot renew the key ring", true).await?;
    let outdated = verify(&away).await?;
    assert!(
        outdated.code == 1 && outdated.errors.contains("--key-ring-from"),
        "{outdated:?}"
    );
    cirrus.json(&["backup", "stop", &unplugged]).await?;
    cirrus.current_keys().await?;
    cirrus.json(&["key", "rotate"]).await?;

    // Until the new keys are saved, the old copy works.
    wait_for_warning(&cluster, "cirrus key saved", true).await?;
    assert_eq!(verify(&archive).await?.code, 1);
    check_restores(&off_site, &old_keys).await?;
    cirrus.fails(&["key", "saved", &old_keys]).await?;

    copy_keys(&cluster.key_directory(1)?, new_keys.as_ref())?;
    cirrus.json(&["key", "saved", &new_keys]).await?;
    wait_for_warning(&cluster, "cirrus key saved", false).await?;
    assert_eq!(verify(&off_site).await?.code, 0);
    check_restores(&off_site, &new_keys).await?;
    assert_eq!(files_below(&Path::new(&archive).join("keyrings"))?.len(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_no_key_counts_as_saved_before_it_opens_the_backups() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        nodes: 3,
        ..encrypting_node()
    })
    .await?;
    let cirrus = cluster.command_line();
    let directory = cluster.directory()?;
    let place = |name| directory.join(name).to_string_lossy().into_owned();
    let [backups, away] = ["backups", "away"].map(place);
    let keys = cluster.key_directory(2)?.to_string_lossy().into_owned();
    cirrus
        .json(&["backup", "create", &backups, "--once"])
        .await?;

    std::fs::rename(&backups, &away)?;
    cluster.kill9(2).await?;
    cluster.wipe(2)?;
    std::fs::remove_dir_all(&keys)?;
    cluster.restart(2).await?;
    eventually_with_backoff("node 2's new key is refused", async || {
        let run = cirrus.run(&["key", "saved", &keys]).await?;
        assert_ne!(run.code, 0, "{run:?}");
        ensure!(run.errors.contains("opens no backup yet"), "{run:?}");
        Ok(())
    })
    .await?;

    std::fs::rename(&away, &backups)?;
    cirrus.current_keys().await?;
    cirrus.json(&["key", "saved", &keys]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_no_backup_passes_if_its_cluster_refuses_to_check_the_keys() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        secure: true,
        ..encrypting_node()
    })
    .await?;
    let archive = cluster.begin_archive().await?;
    let token = cluster.account("cron", &["allow backup"]).await?;

    let cron = cluster.command_line_with(&[("CIRRUS_TOKEN", &token)])?;
    let run = cron.run(&["backup", "verify", &archive]).await?;
    assert!(
        run.code == 1
            && run
                .errors
                .contains("cannot check that the backups' cluster keys"),
        "{run:?}"
    );
    Ok(())
}
