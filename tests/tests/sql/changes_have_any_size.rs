//! A change may be far larger than a log entry. The entries here are small, so that the databases
//! can be, too.

use anyhow::Result;
use cirrus_client::sql::{Database, Statement};
use cirrus_client::v1::SqlPutSchemaRequest;
use cirrus_client::{Batch, Client, Reason};
use cirrus_tests::backups::{files_below, moment, wait_archived};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::sql::database;

const LIMITS: &str =
    "[limits]\nwrite_set_bytes = 524288\nvalue_bytes = 65536\nlibrary_bytes = 65536\n";
const FILL: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 10000) \
                    INSERT INTO t SELECT randomblob(150), 0 FROM n";
const INSERT: &str = "INSERT INTO t VALUES (1, 1)";

async fn start() -> Result<(TestCluster, Client)> {
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 2,
        config: LIMITS.to_owned(),
        ..Default::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    put(&client, "").await?;
    Ok((cluster, client))
}

async fn put(client: &Client, index: &str) -> Result<u64> {
    let request = SqlPutSchemaRequest {
        dbname: "d".to_owned(),
        ddl: format!("CREATE TABLE t (a, b); {index}"),
        ..Default::default()
    };
    Ok(client.admin().put_schema(request).await?.version)
}

async fn count(database: &Database) -> Result<i64> {
    Ok(database.query("SELECT count(*) FROM t", ()).await?[0].get_at(0)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_request_gets_through_a_large_upgrade() -> TestResult {
    let (_cluster, client) = start().await?;
    client
        .admin()
        .upload_library(
            "c",
            format!(
                "function add(user) sql.exec({{user = user, dbname = 'd'}}, '{INSERT}') return 1 \
                 end"
            ),
        )
        .await?;
    let large = client.database("foo", "d");
    large.execute(FILL, ()).await?;
    for kind in 0..6 {
        let version = put(&client, &format!("CREATE INDEX i{kind} ON t (a)")).await?;
        let batch = |key| {
            client.batch(
                Batch::new()
                    .increment(key, 1)
                    .sql(&large, Statement::new(INSERT, ())),
            )
        };
        match kind {
            0 => large.execute(INSERT, ()).await.map(drop),
            1 => large.connect().execute(INSERT, ()).await.map(drop),
            2 => client.call("c.add", "foo", ()).await.map(drop),
            3 => batch("foo").await.map(drop),
            4 => batch("bar").await.map(drop),
            _ => large.query("SELECT 1", ()).await.map(drop),
        }?;
        assert_eq!(
            client.admin().schema_status("d").await?.versions[0].version,
            version,
            "{kind}"
        );
    }
    assert_eq!(count(&large).await?, 10_005);
    assert_eq!(
        large.query("PRAGMA integrity_check", ()).await?[0].get_at::<String>(0)?,
        "ok"
    );
    large.execute("DELETE FROM t", ()).await?;
    large.execute("VACUUM", ()).await?;
    assert_eq!(
        client
            .admin()
            .describe_database(database("foo", "d"))
            .await?
            .info
            .map(|info| info.size_bytes),
        Some(3 << 10)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_whose_upgrade_fails_is_listed_stays_readable_and_can_be_repaired() -> TestResult
{
    let (_cluster, client) = start().await?;
    let [large, small] = ["foo", "bar"].map(|user| client.database(user, "d"));
    large.connect().execute(FILL, ()).await?;
    small
        .execute("INSERT INTO t VALUES (1, 0), (2, 0)", ())
        .await?;
    put(&client, "CREATE UNIQUE INDEX i ON t (b)").await?;
    for (one, rows) in [(large, 10_000), (small, 2)] {
        for refused in [
            one.connect().execute(INSERT, ()).await,
            one.execute(INSERT, ()).await,
        ] {
            assert_eq!(
                refused.err().and_then(|error| error.reason()),
                Some(Reason::SchemaUpgradeFailed)
            );
        }
        assert_eq!(
            (
                count(&one).await?,
                client.admin().schema_status("d").await?.failed
            ),
            (rows, 1)
        );
        assert_eq!(
            one.execute("SELECT b FROM t", ()).await?.rows,
            one.begin().await?.query("SELECT b FROM t", ()).await?
        );
        one.connect()
            .for_repair()
            .execute("DELETE FROM t WHERE rowid > 1", ())
            .await?;
        one.execute(INSERT, ()).await?;
        assert_eq!(
            (
                count(&one).await?,
                client.admin().schema_status("d").await?.failed
            ),
            (2, 0)
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_above_the_quota_is_refused_before_it_is_written() -> TestResult {
    let cluster = TestCluster::secure(1, 1, LIMITS).await?;
    cluster
        .command_line()
        .succeeds(&["quota", "set", "ada", "--bytes", "1MB"])
        .await?;
    let database = cluster.client(true).await?.database("ada", "d");
    database.execute("CREATE TABLE t (a)", ()).await?;

    // The stored text does not occur in the statement.
    let insert = "INSERT INTO t VALUES (replace(hex(zeroblob(100000)), '00', upper('refused')))";
    let refused = database
        .execute(&format!("{insert}, (randomblob(700000))"), ())
        .await;
    assert_eq!(
        refused.err().and_then(|error| error.reason()),
        Some(Reason::StorageQuotaExceeded)
    );
    for bytes in files_below(cluster.directory()?)?
        .iter()
        .filter_map(|file| std::fs::read(file).ok())
    {
        assert!(!String::from_utf8_lossy(&bytes).contains("REFUSEDREFUSED"));
    }

    database.execute(insert, ()).await?;
    Ok(())
}

/// Changes about 700 of the 4,000 pages of [`fill_with_pages`], which is more than a write set.
const UPDATE_A_SIXTH: &str = "UPDATE t SET a = randomblob(900), b = b + 1 WHERE rowid % 6 = 0";
const UPDATED_ROWS: i64 = 666;

async fn fill_with_pages(database: &Database) -> Result<()> {
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 4000) \
                INSERT INTO t SELECT randomblob(900), 0 FROM n";
    database.execute(fill, ()).await?;
    Ok(())
}

async fn sum(database: &Database) -> Result<i64> {
    Ok(database.query("SELECT sum(b) FROM t", ()).await?[0].get_at(0)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_changes_log_their_own_pages_at_most_twice_and_are_seen_once() -> TestResult {
    let (cluster, client) = start().await?;
    let cirrus = cluster.command_line();
    let large = client.database("foo", "d");
    fill_with_pages(&large).await?;
    cluster.begin_archive().await?;
    let history = ["history", "foo", "-o", "json"];
    let changes_before = cirrus.succeeds(&history).await?.lines().count();

    let logged_bytes = || cluster.metric(1, "cirrus_log_append_bytes_total");
    let bytes_before = logged_bytes().await?;
    // The second change has the first one merged.
    large.execute(UPDATE_A_SIXTH, ()).await?;
    large.execute(UPDATE_A_SIXTH, ()).await?;
    let bytes_per_row = (logged_bytes().await? - bytes_before) / (2 * UPDATED_ROWS) as f64;
    assert!((900.0..2300.0).contains(&bytes_per_row), "{bytes_per_row}");
    assert_eq!(sum(&large).await?, 2 * UPDATED_ROWS);

    wait_archived(&cluster).await?;
    let changes = cirrus.succeeds(&history).await?;
    assert_eq!(changes.lines().count(), changes_before + 2, "{changes}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_shards_and_restores_see_a_change_that_is_not_merged_yet() -> TestResult {
    let (cluster, client) = start().await?;
    assert_ne!(
        cluster.shard_of("foo").await?,
        cluster.shard_of("bar").await?
    );
    let source = "function add()
        local foo = {user = 'foo', dbname = 'd'}
        sql.exec(foo, 'UPDATE t SET b = b + 1 WHERE rowid % 300 = 0')
        return sql.query(foo, 'SELECT sum(b) AS sum FROM t')[1].sum
    end";
    client.admin().upload_library("c", source).await?;
    let large = client.database("foo", "d");
    fill_with_pages(&large).await?;
    let archive = cluster.begin_archive().await?;

    large.execute(UPDATE_A_SIXTH, ()).await?;
    let after_change_ms = moment().await?.to_string();
    let cirrus = cluster.command_line();
    let added = cirrus.succeeds(&["call", "c.add", "--key", "bar"]).await?;
    assert_eq!(added.trim(), (UPDATED_ROWS + 13).to_string());
    assert_eq!(sum(&large).await?, UPDATED_ROWS + 13);

    wait_archived(&cluster).await?;
    let restore_user = ["restore-user", "foo", "--at", &after_change_ms];
    cirrus.succeeds(&restore_user).await?;
    assert_eq!(sum(&large).await?, UPDATED_ROWS);

    // Version 0.4 would ignore the delta, and so must refuse the archive.
    let end = std::fs::read(format!("{archive}/END"))?;
    assert!(end.starts_with(b"CIRRUS\x03"));
    let (other_cluster, other_client) = TestCluster::with_shape(1, 1).await?;
    let restore = ["restore", &archive, "--at", &after_change_ms];
    other_cluster.command_line().succeeds(&restore).await?;
    let restored = other_client.database("foo", "d");
    assert_eq!(sum(&restored).await?, UPDATED_ROWS);
    restored.execute(UPDATE_A_SIXTH, ()).await?;
    assert_eq!(sum(&restored).await?, 2 * UPDATED_ROWS);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_counts_what_large_changes_add_and_not_what_they_replace() -> TestResult {
    let cluster = TestCluster::secure(1, 1, LIMITS).await?;
    let quota = ["quota", "set", "ada", "--bytes", "5MB"];
    cluster.command_line().succeeds(&quota).await?;
    let database = cluster.client(true).await?.database("ada", "d");
    database.execute("CREATE TABLE t (a, b)", ()).await?;
    fill_with_pages(&database).await?;

    for _ in 0..3 {
        database.execute(UPDATE_A_SIXTH, ()).await?;
    }
    let append = "INSERT INTO t SELECT * FROM t LIMIT 800";
    database.execute(append, ()).await?;
    let refused = database.execute(append, ()).await.err();
    let reason = refused.and_then(|error| error.reason());
    assert_eq!(reason, Some(Reason::StorageQuotaExceeded));
    Ok(())
}
