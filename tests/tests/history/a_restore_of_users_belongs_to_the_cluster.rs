//! The cluster finishes a restore of users without its client, its node or a steady store, and
//! restores nobody twice. A cancelled restore changes no further user.

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Client, ClientError};
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::v1::{
    Moment, RestoreUsersRequest, RestoreUsersResponse, UserRestoreJob, UserToRestore,
};
use cirrus_tests::backups::{moment, wait_archived};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::object_store::ObjectStore;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::shards::keys_of_shard;
use cirrus_tests::wait::{eventually, eventually_with_backoff};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// A restore of two users that has finished the first one, and waits for the store.
struct HalfDone {
    cluster: TestCluster,
    client: Client,
    store: ObjectStore,
    first: String,
    second: String,
    at_ms: u64,
    job: UserRestoreJob,
    /// The restore's client.
    request: JoinHandle<Result<(), ClientError>>,
}

impl HalfDone {
    /// Both users had the value "old" at the restore's moment, and "new" afterwards.
    async fn start(options: ClusterOptions) -> Result<HalfDone> {
        HalfDone::start_with_growth(options, 0).await
    }

    /// Like [`Self::start`], but the first user has also grown since the moment.
    async fn start_with_growth(options: ClusterOptions, growth_mb: u32) -> Result<HalfDone> {
        let store = ObjectStore::start().await?;
        let options = ClusterOptions {
            shards: 2,
            environment: store.environment.clone(),
            ..options
        };
        let cluster = TestCluster::start(options).await?;
        let client = cluster.client(true).await?;
        let status = client.admin().status().await?;
        let first = keys_of_shard(&status, 1, "user", 1).remove(0);
        let second = keys_of_shard(&status, 2, "user", 1).remove(0);

        for user in [&first, &second] {
            client.put(user.clone(), "old").await?;
        }
        let backup = ["backup", "create", "s3://bucket/cluster"];
        cluster.command_line().json(&backup).await?;
        let at_ms = moment().await?;
        for user in [&first, &second] {
            client.put(user.clone(), "new").await?;
        }

        for number in 0..growth_mb {
            let key = format!("{{{first}}}.{number}");
            client.put(key, vec![0_u8; 1_000_000]).await?;
        }

        // A restore reads all users once before it changes the first one.
        store.hold_repeated("/bases/2/").await?;
        let request = restore_until_first_user(&client, [&first, &second], at_ms).await?;
        let mut jobs = client.admin().list_user_restores().await?;
        let job = jobs.pop().context("the restore is no job")?;

        let half_done = HalfDone {
            cluster,
            client,
            store,
            first,
            second,
            at_ms,
            job,
            request,
        };
        ensure!(half_done.values().await? == ["old", "new"]);
        Ok(half_done)
    }

    async fn values(&self) -> Result<Vec<String>> {
        let mut values = Vec::new();
        for user in [&self.first, &self.second] {
            let value = self.client.get(user.clone()).await?.unwrap_or_default();
            values.push(String::from_utf8(value.to_vec())?);
        }
        Ok(values)
    }

    async fn wait_for_failed_attempt(&self) -> Result<()> {
        eventually_with_backoff("an attempt has failed for lack of the store", async || {
            let jobs = self.client.admin().list_user_restores().await?;
            ensure!(jobs[0].problem.contains("ARCHIVE_UNAVAILABLE"), "{jobs:?}");
            Ok(())
        })
        .await
    }

    /// Lets the store deny all its files, beginning with the one that the restore waits for.
    async fn hide_files(&self) -> Result<()> {
        self.store.set_not_found(true).await?;
        self.store.hold("").await?;
        self.wait_for_failed_attempt().await
    }

    async fn undo(&self) -> Result<()> {
        let id = transaction_text(self.job.restore_id);
        let cirrus = self.cluster.command_line();
        cirrus.succeeds(&["restore-user", "--undo", &id]).await?;
        Ok(())
    }
}

fn one_node() -> ClusterOptions {
    ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    }
}

/// Begins a restore in a task, and returns the task once a user is done.
async fn restore_until_first_user(
    client: &Client,
    users: [&String; 2],
    at_ms: u64,
) -> Result<JoinHandle<Result<(), ClientError>>> {
    let to_restore = |user: &String| UserToRestore {
        user: user.clone().into(),
        moment: Some(Moment::at(at_ms)),
        ..UserToRestore::default()
    };
    let request = RestoreUsersRequest {
        users: users.map(to_restore).into(),
        with_partners: true,
        ..RestoreUsersRequest::default()
    };

    let (sender, first_user) = oneshot::channel();
    let mut sender = Some(sender);
    let received = move |message: RestoreUsersResponse| {
        if let Some(sender) = sender.take_if(|_| message.finished.is_some()) {
            sender.send(()).expect("the test waits");
        }
    };
    let client = client.clone();
    let task = tokio::spawn(async move { client.admin().restore_users(request, received).await });
    if first_user.await.is_err() {
        anyhow::bail!("the restore has ended early: {:?}", task.await?);
    }
    Ok(task)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_outlasts_its_client_its_node_and_its_store() -> TestResult {
    let mut restore = HalfDone::start(ClusterOptions::default()).await?;
    let cirrus = restore.cluster.command_line();
    let name = restore.job.name();
    restore.request.abort();
    restore.client.put(restore.first.clone(), "later").await?;
    assert!(cirrus.succeeds(&["jobs"]).await?.contains(&name));

    let at = restore.at_ms.to_string();
    let overlapping = ["restore-user", "--at", &at, &restore.first];
    let refusal = cirrus.fails(&overlapping).await?;
    assert!(refusal.contains(&name), "{refusal}");

    restore.cluster.kill9_all().await?;
    restore.store.set_up(false);
    for node_id in restore.cluster.node_ids() {
        restore.cluster.start_again(node_id)?;
    }
    restore.wait_for_failed_attempt().await?;

    restore.store.hold("").await?;
    restore.store.set_up(true);
    let ended = cirrus.json(&["jobs", "follow", &name]).await?;
    assert_eq!(ended["user_count"], 2);
    assert_eq!(restore.values().await?, ["later", "old"]);

    restore.undo().await?;
    assert_eq!(restore.values().await?, ["new", "new"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_changes_nobody_after_it_is_cancelled() -> TestResult {
    let mut restore = HalfDone::start(one_node()).await?;
    let cirrus = restore.cluster.command_line();
    let name = restore.job.name();
    cirrus.json(&["jobs", "cancel", &name]).await?;
    restore.store.hold("").await?;

    let error = (&mut restore.request).await?.err().context("it succeeds")?;
    assert!(error.message.contains("was cancelled"), "{error}");
    assert_eq!(restore.values().await?, ["old", "new"]);
    assert!(!cirrus.succeeds(&["jobs"]).await?.contains(&name));
    let refusal = cirrus.fails(&["jobs", "follow", &name]).await?;
    assert!(refusal.contains("was cancelled"), "{refusal}");

    restore.undo().await?;
    assert_eq!(restore.values().await?, ["new", "new"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_spares_the_next_holder_of_an_erased_name() -> TestResult {
    let options = ClusterOptions {
        encrypted: true,
        ..one_node()
    };
    let mut restore = HalfDone::start(options).await?;
    let cirrus = restore.cluster.command_line();
    let erased = restore.second.clone();
    cirrus.json(&["erase-user", &erased, "--yes"]).await?;
    restore.client.put(erased, "next holder").await?;
    restore.store.hold("").await?;

    (&mut restore.request).await??;
    assert_eq!(restore.values().await?, ["old", "next holder"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_outlasts_a_store_that_denies_all_its_files() -> TestResult {
    let restore = HalfDone::start(one_node()).await?;
    restore.hide_files().await?;

    restore.store.set_not_found(false).await?;
    let name = restore.job.name();
    let cirrus = restore.cluster.command_line();
    cirrus.json(&["jobs", "follow", &name]).await?;
    assert_eq!(restore.values().await?, ["old", "old"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_knows_at_once_that_a_user_is_too_large_to_undo() -> TestResult {
    let restore = HalfDone::start_with_growth(one_node(), 17).await?;
    assert!(restore.job.is_too_large_to_undo, "{:?}", restore.job);

    let cancel = ["jobs", "cancel", &restore.job.name()];
    let ended = restore.cluster.command_line().succeeds(&cancel).await?;
    assert!(ended.contains("too large to undo this"), "{ended}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_offers_only_what_works_after_a_gap_in_the_archive() -> TestResult {
    let config = "[replication]\n\
                  catch_up_log_mib = 2\n\
                  snapshot_log_mib = 1\n\
                  keep_log_mib = 1\n\
                  snapshot_log_entries = 50\n\
                  keep_log_entries = 10\n";
    let options = ClusterOptions {
        config: config.to_owned(),
        ..one_node()
    };
    let restore = HalfDone::start(options).await?;
    let cluster = &restore.cluster;
    let cirrus = cluster.command_line();
    let name = restore.job.name();
    wait_archived(cluster).await?;

    restore.hide_files().await?;
    let large_key = format!("{{{}}}.large", restore.first);
    eventually("the log is purged", async || {
        for _ in 0..20 {
            let value = vec![7_u8; 100_000];
            restore.client.put(large_key.clone(), value).await?;
        }
        ensure!(cluster.metric(1, "cirrus_archive_gaps_total").await? > 0.0);
        Ok(())
    })
    .await?;
    restore.store.set_not_found(false).await?;

    let failure = cirrus.fails(&["jobs", "follow", &name]).await?;
    let cancelled = cirrus.succeeds(&["jobs", "cancel", &name]).await?;
    for text in [&failure, &cancelled] {
        assert!(text.contains("cannot be undone"), "{text}");
        assert!(!text.contains("--undo"), "{text}");
    }
    assert_eq!(restore.values().await?, ["old", "new"]);

    assert!(failure.contains("--without-partners"), "{failure}");
    let at = restore.at_ms.to_string();
    let users = ["restore-user", &restore.first, &restore.second];
    let finish = [&users[..], &["--at", &at, "--without-partners"]].concat();
    let finished = cirrus.run(&finish).await?;
    assert_eq!(finished.code, 0, "{finished:?}");
    assert_eq!(restore.values().await?, ["old", "old"]);
    Ok(())
}
