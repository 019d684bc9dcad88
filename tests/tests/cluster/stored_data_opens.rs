//! The directories, backups and exports of every release open in this version, whole.
//!
//! `scripts/release/write-stored-data` has each release write them, and says what they hold.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::feature_level::{MAX, MIN};
use cirrus_proto::internal::v1::NodeIdentity;
use cirrus_tests::backups::files_below;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use futures::TryStreamExt as _;
use prost::Message as _;
use serde_json::Value;
use tempfile::TempDir;

use super::an_upgrade_goes_node_by_node::{finalize, wait_for_level};

/// A release, by the minor part of its version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Release(u32);

const FIRST_WITH_ROLES: Release = Release(2);
const FIRST_WITH_TIMERS: Release = Release(3);
const FIRST_WITH_KEY_RING_IN_BACKUPS: Release = Release(4);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Storage {
    Plain,
    Encrypted,
}

/// Where data has come from, which decides what it has kept.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Directories,
    Backup,
    Export,
}

/// An unpacked copy of what one cluster of a release has stored.
struct Fixture {
    release: Release,
    storage: Storage,
    unpacked: TempDir,
}

impl Fixture {
    fn unpack(release: Release, storage: Storage) -> Result<Fixture> {
        let unpacked = tempfile::tempdir()?;
        let status = std::process::Command::new("tar")
            .arg("-xzf")
            .arg(archive_of(&format!("0.{}.0", release.0)))
            .current_dir(&unpacked)
            .status()?;
        ensure!(status.success(), "tar ended with {status}");
        Ok(Fixture {
            release,
            storage,
            unpacked,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        let folder = match self.storage {
            Storage::Plain => "plain",
            Storage::Encrypted => "encrypted",
        };
        self.unpacked.path().join(folder).join(name)
    }

    fn prepare_cluster(&self, nodes: u64) -> Result<TestCluster> {
        TestCluster::prepare(ClusterOptions {
            nodes,
            shards: 2,
            encrypted: self.storage == Storage::Encrypted,
            ..ClusterOptions::default()
        })
    }

    /// Returns stopped nodes of this version that have the release's directories.
    fn prepare_nodes(&self) -> Result<TestCluster> {
        let cluster = match self.storage {
            Storage::Plain => self.prepare_cluster(3)?,
            Storage::Encrypted => self.prepare_cluster(1)?,
        };
        for node_id in cluster.node_ids() {
            let stored = self.path(&format!("node-{node_id}"));
            std::fs::rename(stored, cluster.data_directory(node_id)?)?;
        }
        if self.storage == Storage::Encrypted {
            std::fs::rename(self.path("keys-1"), cluster.key_directory(1)?)?;
        }
        Ok(cluster)
    }

    /// Checks that a cluster has all that the release has stored, and can go on with it.
    async fn check(&self, cluster: &TestCluster, source: Source) -> Result<()> {
        let client = cluster.client(true).await?;
        self.check_keys(cluster, source).await?;
        check_databases(&client, source).await?;
        check_libraries(cluster).await?;

        let cirrus = cluster.command_line();
        if self.release >= FIRST_WITH_ROLES && source != Source::Export {
            let roles = cirrus.succeeds(&["role", "list"]).await?;
            assert!(roles.contains("user=$self"), "{roles}");
            let accounts = cirrus.succeeds(&["account", "list"]).await?;
            assert!(accounts.contains("member"), "{accounts}");
        }
        if self.release >= FIRST_WITH_TIMERS {
            let timers = cirrus.succeeds(&["proc", "timers"]).await?;
            assert!(timers.contains("renewal"), "{timers}");
        }
        check_users_are_found_whole(&client).await
    }

    /// Compares the keys with the release's own scan.
    async fn check_keys(&self, cluster: &TestCluster, source: Source) -> Result<()> {
        let (scan, fields): (_, &[&str]) = match source {
            Source::Directories => ("keys.json", &["value", "expires_at_ms", "version"]),
            Source::Backup => ("keys-before.json", &["value", "expires_at_ms", "version"]),
            Source::Export => ("keys-before.json", &["value"]),
        };
        let expected = fields_by_key(&std::fs::read_to_string(self.path(scan))?, fields)?;
        assert!(expected.len() > 20, "{expected:?}");

        let cirrus = cluster.command_line();
        let scanned = cirrus.succeeds(&["scan", "-o", "json"]).await?;
        assert_eq!(fields_by_key(&scanned, fields)?, expected);

        let expiring = cirrus.json(&["get", "expiring"]).await?;
        assert!(expiring["expires_at_ms"].as_u64() > Some(0), "{expiring}");
        Ok(())
    }
}

fn archive_of(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("stored_data/{version}.tar.gz"))
}

fn fields_by_key(scan: &str, fields: &[&str]) -> Result<BTreeMap<String, Vec<Value>>> {
    let mut pairs = BTreeMap::new();
    for pair in serde_json::from_str::<Vec<Value>>(scan)? {
        let key = pair["key"].as_str().context("a pair without a key")?;
        let values = fields.iter().map(|field| pair.get(field).cloned());
        let values = values.collect::<Option<_>>().context("a missing field")?;
        pairs.insert(key.to_owned(), values);
    }
    Ok(pairs)
}

async fn notes_of(client: &Client, user: &str) -> Result<Vec<String>> {
    let database = client.database(user, "notes");
    let rows = database.query("SELECT body FROM notes ORDER BY id", ());
    let mut notes = Vec::new();
    for row in rows.await? {
        notes.push(row.get("body")?);
    }
    Ok(notes)
}

async fn check_databases(client: &Client, source: Source) -> Result<()> {
    let mut of_ada = vec!["first of ada"];
    if source == Source::Directories {
        of_ada.push("last of ada");
    }
    assert_eq!(notes_of(client, "ada").await?, of_ada);
    assert_eq!(notes_of(client, "bob").await?, ["first of bob"]);
    Ok(())
}

async fn check_libraries(cluster: &TestCluster) -> Result<()> {
    let cirrus = cluster.command_line();
    for (procedure, expected) in [("notes.greet", "second\n"), ("greetings@1.text", "first\n")] {
        let call = ["call", procedure, "--key", "ada"];
        assert_eq!(cirrus.succeeds(&call).await?, expected);
    }
    let schedules = cirrus.succeeds(&["proc", "schedules"]).await?;
    assert!(schedules.contains("notes.greet"), "{schedules}");

    // A new user's first note needs the stored schema.
    let add = ["call", "notes.add", "--key", "eve", "first of eve"];
    assert_eq!(cirrus.succeeds(&add).await?, "1\n");
    let client = cluster.client(true).await?;
    assert_eq!(notes_of(&client, "eve").await?, ["first of eve"]);
    Ok(())
}

/// Only the tag index finds `orders/{ada}`, and the database outside dbfile 0.
async fn check_users_are_found_whole(client: &Client) -> Result<()> {
    let users: Vec<_> = eventually("the tag index is complete", async || {
        Ok(client.list_users().try_collect().await?)
    })
    .await?;
    assert!(users.iter().any(|user| user == "ada"), "{users:?}");

    let deleted = client.delete_user("ada").await?;
    assert_eq!((deleted.keys, deleted.databases), (2, 2));
    Ok(())
}

async fn directories_open(release: Release, storage: Storage) -> TestResult {
    let fixture = Fixture::unpack(release, storage)?;
    let mut cluster = fixture.prepare_nodes()?;
    cluster.start_all().await?;
    wait_for_level(&cluster, MIN).await?;
    fixture.check(&cluster, Source::Directories).await?;

    finalize(&cluster).await?;
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

async fn backup_restores(release: Release, storage: Storage) -> TestResult {
    let fixture = Fixture::unpack(release, storage)?;
    let mut cluster = fixture.prepare_cluster(1)?;
    if storage == Storage::Encrypted {
        std::fs::rename(fixture.path("keys-1"), cluster.key_directory(1)?)?;
    }
    if storage == Storage::Encrypted && release < FIRST_WITH_KEY_RING_IN_BACKUPS {
        let data = cluster.data_directory(1)?;
        std::fs::create_dir(data)?;
        std::fs::rename(fixture.path("node-1/KEYRING"), data.join("KEYRING"))?;
    }
    cluster.start_all().await?;

    let backup = fixture.path("backup").display().to_string();
    let run = cluster.command_line().run(&["restore", &backup]).await?;
    assert_eq!(run.code, 0, "{run:?}");
    Ok(fixture.check(&cluster, Source::Backup).await?)
}

async fn export_imports(release: Release) -> TestResult {
    let fixture = Fixture::unpack(release, Storage::Plain)?;
    let mut cluster = fixture.prepare_cluster(1)?;
    cluster.start_all().await?;

    let export = fixture.path("export.jsonl").display().to_string();
    let cirrus = cluster.command_line();
    let run = cirrus.run(&["import", "json", &export]).await?;
    assert_eq!(run.code, 0, "{run:?}");
    Ok(fixture.check(&cluster, Source::Export).await?)
}

/// The first release had neither backups, exports nor encryption.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_0_1() -> TestResult {
    directories_open(Release(1), Storage::Plain).await
}

macro_rules! of_releases {
    ($($name:ident: $release:expr,)+) => {$(
        mod $name {
            use super::*;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn in_directories() -> TestResult {
                directories_open($release, Storage::Plain).await?;
                directories_open($release, Storage::Encrypted).await
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn in_backups_and_exports() -> TestResult {
                backup_restores($release, Storage::Plain).await?;
                backup_restores($release, Storage::Encrypted).await?;
                export_imports($release).await
            }
        }
    )+};
}

of_releases! {
    of_0_2: Release(2),
    of_0_3: Release(3),
    of_0_4: Release(4),
}

#[test]
fn and_no_release_lacks_its_fixture() {
    let changelog = include_str!("../../../CHANGELOG.md");
    let headings = changelog.lines().filter(|line| line.contains("(commit "));
    let versions = headings.filter_map(|line| line.strip_prefix("## [")?.split_once(']'));

    let mut count = 0;
    for (version, _date) in versions {
        let advice = format!("run `scripts/release/write-stored-data {version}`");
        assert!(archive_of(version).exists(), "{advice}");
        count += 1;
    }
    assert_eq!(count, 4, "add the new release to `of_releases!`");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn although_the_migration_is_interrupted_and_a_node_is_lost() -> TestResult {
    let fixture = Fixture::unpack(Release(1), Storage::Plain)?;
    let mut cluster = fixture.prepare_nodes()?;

    // Alone, a node marks its directory, but can commit nothing.
    cluster.start_again(1)?;
    eventually("the node runs", async || {
        cluster.http_get(1, "/readyz").await
    })
    .await?;
    cluster.kill9(1).await?;

    cluster.wipe(2)?;
    cluster.start_all().await?;
    fixture.check(&cluster, Source::Directories).await?;
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn although_only_one_node_has_survived() -> TestResult {
    let fixture = Fixture::unpack(Release(3), Storage::Plain)?;
    let mut cluster = fixture.prepare_nodes()?;
    cluster.start_again(1)?;

    let cirrus = cluster.command_line();
    eventually("the node advises a recovery", async || {
        let plan = cirrus.run(&["recover"]).await?;
        ensure!(plan.output.contains("--lost 2,3"), "{plan:?}");
        Ok(())
    })
    .await?;
    let recover = ["recover", "--lost", "2,3", "--accept-data-loss"];
    let run = cirrus.run(&recover).await?;
    assert_eq!(run.code, 0, "{run:?}");
    fixture.check(&cluster, Source::Directories).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn but_that_of_a_newer_release_is_refused_and_stays_untouched() -> TestResult {
    let fixture = Fixture::unpack(Release(4), Storage::Plain)?;
    let mut cluster = fixture.prepare_nodes()?;
    let directory = cluster.data_directory(1)?.to_owned();
    let identity = NodeIdentity {
        node_id: 1,
        cluster_id: "newer".to_owned(),
        format_version: 3,
        feature_level: MAX + 1,
        ..NodeIdentity::default()
    };
    std::fs::write(directory.join("IDENTITY"), identity.encode_to_vec())?;

    let before = read_files(&directory)?;
    let log = cluster.refuses_to_start(1).await?;
    assert!(log.contains("install a newer version"), "{log}");
    assert!(read_files(&directory)? == before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn but_a_grown_node_without_join_is_refused_and_stays_untouched() -> TestResult {
    let fixture = Fixture::unpack(Release(3), Storage::Plain)?;
    let cluster = fixture.prepare_nodes()?;
    let directory = cluster.data_directory(1)?.to_owned();
    let before = read_files(&directory)?;

    let data_dir = directory.display().to_string();
    let any_port = "127.0.0.1:0";
    let mut serve = vec!["serve", "--data-dir", &data_dir];
    serve.extend(["--listen", any_port, "--http-listen", any_port]);
    for arguments in [[&serve[..], &["--check"]].concat(), serve.clone()] {
        let run = cluster.command_line().run(&arguments).await?;
        assert_ne!(run.code, 0, "{run:?}");
        assert!(run.errors.contains("second cluster"), "{run:?}");
    }
    assert!(read_files(&directory)? == before);
    Ok(())
}

fn read_files(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for path in files_below(directory)? {
        let contents = std::fs::read(&path)?;
        files.insert(path, contents);
    }
    Ok(files)
}
