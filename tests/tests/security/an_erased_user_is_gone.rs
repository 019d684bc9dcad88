//! Erasing a user destroys their data on every node and in every backup, and nobody else's.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use cirrus_proto::internal::v1::node_client::NodeClient;
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{
    Command, ExecuteRequest, HistoryRequest, ReadState, RestoreUser, Table,
};
use cirrus_proto::internal::v1::{command, execute_request, execute_response, history_request};
use cirrus_proto::v1::PutRequest;
use cirrus_tests::backups::{files_below, moment, wait_archived};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::call_request;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::shards::keys_of_shard;
use cirrus_tests::wait::{eventually, eventually_with_backoff};

const LIBRARY: &str = "function note(key, text)
    kv.put(key .. '.value', text)
    sql.exec('main', 'CREATE TABLE IF NOT EXISTS notes (body)')
    sql.exec('main', 'INSERT INTO notes VALUES (?)', text)
    return text .. ' reply'
end";

/// Compression leaves this as it is.
fn marker(user: &str) -> String {
    format!("{user}-Zq7xK2mVw9RtYb4HnC6jLp")
}

/// Counts the files that contain a text.
fn files_with(directory: &Path, text: &str) -> Result<usize> {
    let has_text = |file: &&PathBuf| {
        // A node may have removed the file in the meantime.
        let content = std::fs::read(file).unwrap_or_default();
        memchr::memmem::find(&content, text.as_bytes()).is_some()
    };
    Ok(files_below(directory)?.iter().filter(has_text).count())
}

async fn fill(cluster: &TestCluster) -> Result<String> {
    let client = cluster.client(true).await?;
    client.admin().upload_library("notes", LIBRARY).await?;
    let note = async |user: &str| {
        client
            .raw()
            .send(call_request(
                "notes.note",
                &format!("{{{user}}}"),
                &[&marker(user)],
            ))
            .await
    };
    tokio::try_join!(note("ada"), note("bob"))?;
    let url = cluster.begin_archive().await?;
    tokio::try_join!(note("ada"), note("bob"))?;
    wait_archived(cluster).await?;
    Ok(url)
}

async fn pause_names(cluster: &TestCluster) -> Result<Vec<String>> {
    let client = cluster.client(true).await?;
    let pauses = client.admin().list_timer_pauses().await?;
    Ok(pauses.into_iter().map(|pause| pause.name).collect())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    ensure!(
        std::process::Command::new("cp")
            .arg("-r")
            .arg(from)
            .arg(to)
            .status()?
            .success(),
        "cp failed"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_and_no_backup_has_an_erased_users_data() -> TestResult {
    let options = |nodes, encrypted| ClusterOptions {
        nodes,
        shards: 2,
        encrypted,
        ..Default::default()
    };
    let plain = TestCluster::start(options(1, false)).await?;
    let url = fill(&plain).await?;
    assert!(
        files_with(plain.data_directory(1)?, &marker("ada"))? > 0
            && files_with(url.as_ref(), &marker("ada"))? > 0
    );
    assert!(
        plain
            .command_line()
            .fails(&["erase-user", "ada", "--yes"])
            .await?
            .contains("encrypt")
    );

    let mut cluster = TestCluster::start(options(3, true)).await?;
    let url = fill(&cluster).await?;
    let cirrus = cluster.command_line();
    for user in ["ada", "bob"] {
        let pause = ["proc", "timers", "pause", "--user", user];
        cirrus.succeeds(&pause).await?;
    }
    let before = cluster.contents().await?;
    let before_ms = moment().await?.to_string();
    assert_eq!(
        cirrus
            .succeeds(&["get", "{ada}.value", "--at", &before_ms])
            .await?
            .trim(),
        marker("ada")
    );
    cirrus.current_keys().await?;
    let old_ring = std::fs::read(cluster.data_directory(1)?.join("KEYRING"))?;
    let old_keys = cluster.directory()?.join("old-keys");
    copy(&cluster.key_directory(1)?, &old_keys)?;
    cluster.wait_spread().await?;
    cluster.kill9(3).await?;
    assert!(
        cirrus
            .fails(&["erase-user", "ada"])
            .await?
            .contains("--yes")
    );
    let erased = cirrus.run(&["erase-user", "ada", "--yes"]).await?;
    assert!(
        erased.code == 1
            && erased.output.contains("Node 3 STILL HAS")
            && erased.output.contains(&url),
        "{erased:?}"
    );
    cluster.restart(3).await?;
    cirrus.current_keys().await?;
    cluster.wait_spread().await?;
    let others: Vec<_> = before
        .iter()
        .filter(|line| !line.contains("ada"))
        .cloned()
        .collect();
    assert_eq!(
        (before.len() - others.len(), cluster.contents().await?),
        (2, others.clone())
    );
    assert!(
        !cirrus
            .run(&["get", "{ada}.value", "--at", &before_ms])
            .await?
            .output
            .contains(&marker("ada"))
    );
    assert_eq!(files_with(cluster.directory()?, &marker("ada"))?, 0);

    assert_eq!(pause_names(&cluster).await?, ["user:bob"]);

    // A restore of the user that began before the erasure does not bring the data back.
    let step = RestoreUser {
        user: "ada".into(),
        token: 1,
        step: Some(Step::GuardCreationsOnly(true)),
        ..Default::default()
    };
    let kind = Some(execute_request::Kind::Command(Command::own(
        command::Kind::RestoreUser(Box::new(step)),
    )));
    let mut leader = NodeClient::connect(format!(
        "http://{}",
        cluster.endpoint(cluster.leader_of("ada").await?)?
    ))
    .await?;
    let refused = leader
        .execute(ExecuteRequest {
            shard_id: cluster.shard_of("ada").await?,
            kind,
        })
        .await;
    assert!(
        format!("{refused:?}").contains("erased during the restore"),
        "{refused:?}"
    );

    // The name can be used again, and the keys survive a rotation, a lost disk, lost cluster keys
    // and a crash.
    cirrus.succeeds(&["put", "{ada}.new", "again"]).await?;
    cirrus.succeeds(&["key", "rotate"]).await?;
    cluster.kill9(2).await?;
    cluster.wipe(2)?;
    cluster.restart(2).await?;
    cluster.wait_ready().await?;
    for node_id in cluster.node_ids() {
        let keys = cluster.key_directory(node_id)?;
        files_below(&keys)?
            .iter()
            .try_for_each(std::fs::remove_file)?;
        eventually_with_backoff("the node replaces a lost cluster key", async || {
            let status = cirrus.run(&["key", "status"]).await?.output;
            ensure!(
                files_below(&keys)?
                    .iter()
                    .filter_map(|file| file.file_stem()?.to_str())
                    .any(|id| status.contains(id))
            );
            Ok(())
        })
        .await?;
    }
    cluster.kill9_all().await?;
    cluster.start_all().await?;
    assert_eq!(
        cirrus.succeeds(&["get", "{ada}.new"]).await?.trim(),
        "again"
    );
    assert_eq!(
        cirrus.succeeds(&["get", "{bob}.value"]).await?.trim(),
        marker("bob")
    );
    cluster.identical_replicas(vec![]).await?;
    assert_eq!(
        files_below(&cluster.key_directory(1)?)?.len(),
        1,
        "an old cluster key is left"
    );

    // A backup needs a cluster key, and a copy of the key ring from before the erasure is useless.
    let stranger = TestCluster::start(options(1, true)).await?;
    assert!(
        stranger
            .command_line()
            .fails(&["restore", &url, "--at", &before_ms])
            .await?
            .contains("key ring")
    );
    let mut heir = TestCluster::prepare(options(1, true))?;
    let ring = heir.data_directory(1)?.join("KEYRING");
    copy(&cluster.key_directory(1)?, &heir.key_directory(1)?)?;
    std::fs::create_dir(heir.data_directory(1)?)?;
    std::fs::write(&ring, &old_ring)?;
    heir.start_again(1)?;
    eventually(
        "the node says that it cannot open the key ring",
        async || {
            ensure!(heir.http_get(1, "/readyz").await?.1.contains("cannot open"));
            Ok(())
        },
    )
    .await?;
    heir.kill9(1).await?;
    copy(&cluster.data_directory(1)?.join("KEYRING"), &ring)?;
    heir.start_all().await?;
    let restored = heir
        .command_line()
        .run(&["restore", &url, "--at", &before_ms])
        .await?;
    assert_eq!(
        (restored.code, heir.contents().await?),
        (0, others.clone()),
        "{restored:?}"
    );
    assert_eq!(pause_names(&heir).await?, ["user:bob"]);
    let history = heir.command_line().run(&["history", "ada"]).await?;
    assert!(
        history.code == 0 && !history.output.contains("{ada}.value"),
        "the restore has logged erased names: {history:?}"
    );

    // Without a copy, one node's key directory is enough, on any node of the new cluster.
    let mut heir = TestCluster::prepare(options(3, true))?;
    copy(&cluster.key_directory(1)?, &heir.key_directory(3)?)?;
    heir.start_all().await?;
    let restore = ["restore", &url, "--at", &before_ms];
    heir.command_line().json(&restore).await?;
    assert_eq!(heir.contents().await?, others);
    assert_eq!(pause_names(&heir).await?, ["user:bob"]);
    drop(heir);

    // If somebody has kept the old cluster key too, the restore repeats the erasure.
    wait_archived(&cluster).await?;
    let mut heir = TestCluster::prepare(options(1, true))?;
    copy(&old_keys, &heir.key_directory(1)?)?;
    std::fs::create_dir(heir.data_directory(1)?)?;
    std::fs::write(heir.data_directory(1)?.join("KEYRING"), &old_ring)?;
    heir.start_all().await?;
    let restored = heir
        .command_line()
        .run(&["restore", &url, "--at", &before_ms])
        .await?;
    assert_eq!(
        (restored.code, heir.contents().await?),
        (0, others),
        "{restored:?}"
    );

    // The former cluster's keys would undo an erasure in the new one.
    let erased = heir
        .command_line()
        .run(&["erase-user", "bob", "--yes"])
        .await?;
    assert!(
        erased.code == 1 && erased.output.contains("cluster whose backup"),
        "{erased:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_shard_keeps_the_names_after_splits() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        encrypted: true,
        ..Default::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    let cirrus = cluster.command_line();
    // The sweeps reach the users only after these values.
    for number in 0..8 {
        client
            .put(format!("filler{number}"), vec![0; 600_000])
            .await?;
    }
    for user in ["ada", "bob"] {
        let key = format!("{{{user}}}.diagnosis").into();
        client
            .raw()
            .send(PutRequest {
                key,
                ttl_ms: 3_600_000,
                ..Default::default()
            })
            .await?;
        cirrus
            .json(&[
                "sql",
                "exec",
                &format!("{user}/notes"),
                "CREATE TABLE notes (body)",
            ])
            .await?;
    }
    let names_in_states = async |user: &'static str| {
        let mut node = NodeClient::connect(format!("http://{}", cluster.endpoint(1)?)).await?;
        let mut found = Vec::new();
        for shard_id in 1..cluster.status().await?.shards.len() as u32 {
            for table in [Table::Data, Table::Objects, Table::Expiry] {
                let start = if table == Table::Data { "{" } else { "" }.into();
                let read = ReadState {
                    table: table.into(),
                    start,
                    users: vec![user.into()],
                    with_pages: true,
                    may_seek: false,
                };
                let request = HistoryRequest {
                    kind: Some(history_request::Kind::ReadState(read)),
                };
                let kind = Some(execute_request::Kind::History(request));
                let answer = node
                    .execute(ExecuteRequest { shard_id, kind })
                    .await?
                    .into_inner()
                    .kind;
                let Some(execute_response::Kind::History(answer)) = answer else {
                    bail!("{answer:?}")
                };
                found.extend(
                    answer
                        .page
                        .unwrap_or_default()
                        .pairs
                        .iter()
                        .map(|_| (shard_id, table)),
                );
            }
        }
        Ok(found)
    };
    assert!(names_in_states("ada").await?.len() >= 4);
    cirrus
        .json(&["cluster", "split", "--to", "4", "--no-wait"])
        .await?;
    for (user, shard_count) in [("ada", 2), ("bob", 4)] {
        eventually("a shard has split", async || {
            ensure!(cluster.status().await?.shards.len() > shard_count);
            Ok(())
        })
        .await?;
        let erased = cirrus.json(&["erase-user", user, "--yes"]).await?;
        assert_eq!(
            (&erased["keys"], &erased["databases"]),
            (&1.into(), &1.into()),
            "{erased}"
        );
        assert_eq!(
            eventually("all shards answer", async || names_in_states(user).await).await?,
            []
        );
    }
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_backup_reuses_no_copy_with_the_names() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        encrypted: true,
        ..Default::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    let cirrus = cluster.command_line();
    // The copy is so large that the log does not outgrow it.
    client.put("filler", vec![0; 100_000]).await?;
    client.put(format!("{{ada}}.{}", marker("ada")), "").await?;
    let copies = Path::new(&cluster.begin_archive().await?).join("bases");
    cirrus.json(&["cluster", "split", "1"]).await?;
    cirrus.json(&["backup", "create"]).await?;
    assert!(files_with(&copies, "Zq7xK2mVw9RtYb4HnC6jLp")? > 0);
    cirrus.json(&["erase-user", "ada", "--yes"]).await?;
    cirrus.json(&["backup", "create"]).await?;
    cirrus.json(&["backup", "prune", "--keep", "1"]).await?;
    assert_eq!(files_with(&copies, "Zq7xK2mVw9RtYb4HnC6jLp")?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_splits_an_erasure_renews_only_the_copies_that_had_the_user() -> TestResult {
    const VALUE_BYTES: usize = 100_000;
    let options = || ClusterOptions {
        nodes: 1,
        shards: 1,
        encrypted: true,
        ..Default::default()
    };
    let cluster = TestCluster::start(options()).await?;
    let client = cluster.client(true).await?;
    let cirrus = cluster.command_line();

    // The record of the first copy names this key, and all shards inherit that record.
    client.put(format!("{{ada}}.{}", marker("ada")), "").await?;
    let url = cluster.begin_archive().await?;
    cirrus.json(&["cluster", "split", "--to", "4"]).await?;
    let status = eventually("the leftovers are deleted", async || {
        let status = cluster.status().await?;
        ensure!(status.shards.len() == 5, "{status:?}");
        ensure!(status.shards.iter().all(|shard| !shard.has_leftovers));
        Ok(status)
    })
    .await?;

    // Each copy is so large that its log does not outgrow it. Encrypted values do not compress.
    for shard_id in 1..=4 {
        for key in keys_of_shard(&status, shard_id, "filler", 1) {
            client.put(key, vec![0; VALUE_BYTES]).await?;
        }
    }
    wait_archived(&cluster).await?;
    cirrus.json(&["backup", "create", "--full"]).await?;

    let copies = Path::new(&url).join("bases");
    let large_chunks = || -> Result<BTreeSet<PathBuf>> {
        let mut large = BTreeSet::new();
        for file in files_below(&copies)? {
            if file.metadata()?.len() >= VALUE_BYTES as u64 {
                large.insert(file);
            }
        }
        Ok(large)
    };
    let before = large_chunks()?;
    cirrus.json(&["erase-user", "ada", "--yes"]).await?;
    cirrus.json(&["backup", "create"]).await?;
    assert_eq!(large_chunks()?.difference(&before).count(), 1);

    cirrus.json(&["backup", "prune", "--keep", "1"]).await?;
    assert_eq!(files_with(Path::new(&url), "Zq7xK2mVw9RtYb4HnC6jLp")?, 0);

    // The new cluster has a key ring of its own, so it can erase as many users as any other.
    let mut heir = TestCluster::prepare(options())?;
    copy(&cluster.key_directory(1)?, &heir.key_directory(1)?)?;
    heir.start_all().await?;
    heir.command_line().json(&["restore", &url]).await?;
    assert_eq!(heir.contents().await?, cluster.contents().await?);
    let keys = heir.command_line().run(&["key", "status"]).await?;
    assert!(keys.output.contains("with 0 erased users"), "{keys:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_of_a_names_next_holder_begins_after_the_erasure() -> TestResult {
    let options = ClusterOptions {
        nodes: 1,
        shards: 1,
        secure: true,
        encrypted: true,
        ..Default::default()
    };
    let cluster = TestCluster::start(options).await?;
    let admin = cluster.command_line();
    let ada = cluster
        .command_line_with(&[("CIRRUS_TOKEN", &admin.token(&["--only-user", "ada"]).await?)])?;
    for holder in ["first", "second"] {
        let key = |name| format!("{{ada}}.{holder}-{name}");
        ada.succeeds(&["put", &key("kept"), "1"]).await?;
        ada.succeeds(&["put", &key("deleted"), "1"]).await?;
        ada.succeeds(&["delete", &key("deleted")]).await?;
        ada.json(&[
            "sql",
            "exec",
            &format!("ada/{holder}"),
            "CREATE TABLE t (x)",
        ])
        .await?;
        let own = ada.succeeds(&["history", "ada"]).await?;
        assert_eq!(
            own.lines().filter(|line| line.contains(holder)).count(),
            4,
            "{own}"
        );
        admin.json(&["erase-user", "ada", "--yes"]).await?;
        let left = ada.run(&["history", "ada"]).await?;
        assert!(
            left.code == 0 && !left.output.contains("first") && !left.output.contains("second"),
            "{left:?}"
        );
        // Whoever keeps a copy of all data must still learn what to delete.
        assert!(
            admin
                .succeeds(&["history", "ada"])
                .await?
                .matches(&key("kept"))
                .count()
                >= 2
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_in_braces_is_erased_only_if_it_owns_a_database() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        encrypted: true,
        ..Default::default()
    })
    .await?;
    let cirrus = cluster.command_line();
    cirrus.succeeds(&["put", "{ada}.key", "kept"]).await?;
    assert!(
        cirrus
            .fails(&["erase-user", "{ada}", "--yes"])
            .await?
            .contains("without braces")
    );
    cirrus
        .json(&["sql", "exec", "{ada}/main", "CREATE TABLE t (x)"])
        .await?;
    cirrus.json(&["erase-user", "{ada}", "--yes"]).await?;
    assert!(
        cirrus
            .fails(&["sql", "query", "{ada}/main", "SELECT * FROM t"])
            .await?
            .contains("DATABASE_NOT_FOUND")
    );
    assert_eq!(cirrus.succeeds(&["get", "{ada}.key"]).await?.trim(), "kept");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_holder_of_a_name_has_its_whole_quota() -> TestResult {
    let options = ClusterOptions {
        nodes: 1,
        shards: 1,
        secure: true,
        encrypted: true,
        ..Default::default()
    };
    let cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    let admin = cluster.command_line();
    admin
        .json(&["quota", "set", "ada", "--bytes", "1MB"])
        .await?;
    for holder in ["{ada}.first", "{ada}.second"] {
        client.put(holder, vec![0; 900_000]).await?;
        admin.json(&["erase-user", "ada", "--yes"]).await?;
    }
    Ok(())
}
