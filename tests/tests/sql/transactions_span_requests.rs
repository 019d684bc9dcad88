//! A transaction from BEGIN to COMMIT takes effect once or not at all, and only the writers of its
//! own database wait for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Result, ensure};
use cirrus_client::sql::{Database, Statement};
use cirrus_client::{Batch, Reason};
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{SqlConnection, SqlRunRequest};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::{PATIENCE, eventually};
use cirrus_tests::writers::Writers;
use cirrus_tests::{python, sql, tier};
use serde_json::{Value, json};

const COUNTER: &str = "CREATE TABLE counter AS SELECT 0 AS n";
const ADD: &str = "UPDATE counter SET n = n + 1";

async fn cluster_with_idle_ms(nodes: u64, idle_ms: u64) -> Result<TestCluster> {
    let config = format!("[sql]\ntransaction_idle_ms = {idle_ms}\n");
    TestCluster::start(ClusterOptions {
        nodes,
        shards: 2,
        config,
        ..ClusterOptions::default()
    })
    .await
}

async fn count(database: &Database) -> Result<i64> {
    Ok(database.query("SELECT n FROM counter", ()).await?[0].get_at(0)?)
}

async fn read_and_add(database: &Database, number: i64) -> cirrus_client::Result<()> {
    let mut transaction = database.begin().await?;
    let n: i64 = transaction.query("SELECT n FROM counter", ()).await?[0].get_at(0)?;
    transaction
        .execute("UPDATE counter SET n = ?", [n + 1])
        .await?;
    transaction
        .execute("INSERT INTO done VALUES (?)", [number])
        .await?;
    transaction.commit().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leaders_lose_no_update_count_none_twice_and_leave_no_trace_of_a_failed_one()
-> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let database = cluster.client(true).await?.database("ada", "d");
    let aborted = Arc::new(AtomicU64::new(0));
    database
        .transaction([COUNTER, "CREATE TABLE done (number)"].map(|sql| Statement::new(sql, ())))
        .await?;
    let shared = (database.clone(), aborted.clone());
    let writers = Writers::start(32, move |_, number| {
        let (database, aborted) = shared.clone();
        async move {
            // If an aborted one had left its number, that would be there twice.
            while let Err(error) = read_and_add(&database, number as i64).await {
                ensure!(
                    error.reason() == Some(Reason::TransactionAborted),
                    "{error}"
                );
                aborted.fetch_add(1, Relaxed);
            }
            Ok(())
        }
    });
    writers
        .kill_leaders(&mut cluster, &vec![1; tier::size(3, 20)], 64)
        .await?;
    let made = writers.end().await?.numbers_of(|_| true);
    eprintln!("{} committed, {aborted:?} aborted", made.len());
    let found = database
        .query("SELECT number FROM done ORDER BY 1", ())
        .await?;
    assert_eq!(
        found
            .iter()
            .map(|row| row.get_at(0))
            .collect::<Result<Vec<i64>, _>>()?,
        made
    );
    assert_eq!(count(&database).await?, made.len() as i64);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_transaction_holds_up_only_the_writers_of_its_database() -> TestResult {
    let cluster = cluster_with_idle_ms(1, 300_000).await?;
    let client = cluster.client(true).await?;
    client
        .admin()
        .upload_library(
            "c",
            format!(
                "function add(user) sql.exec({{user = user, dbname = 'd'}}, '{ADD}') return 1 end"
            ),
        )
        .await?;
    let database = client.database("foo", "d");
    assert_ne!(
        cluster.shard_of("foo").await?,
        cluster.shard_of("bar").await?
    );
    database.execute(COUNTER, ()).await?;
    let mut snapshot = database.connect();
    snapshot.execute("BEGIN TRANSACTION READONLY", ()).await?;
    let mut open = database.begin().await?;
    open.execute("UPDATE counter SET n = 100", ()).await?;
    let batch = |key| {
        client.batch(
            Batch::new()
                .increment(key, 1)
                .sql(&database, Statement::new(ADD, ())),
        )
    };
    let writers = async {
        anyhow::Ok(tokio::try_join!(
            database.execute(ADD, ()),
            client.call("c.add", "foo", ()),
            batch("foo"),
            batch("bar")
        )?)
    };
    let others = async {
        for user in ["foo", "bar", "a", "b", "c", "d"] {
            client.put(format!("{{{user}}}.key"), "v").await?;
            client
                .database(user, "other")
                .connect()
                .execute(COUNTER, ())
                .await?;
        }
        assert_eq!(count(&database).await?, 0);
        Ok(open.commit().await?)
    };
    tokio::try_join!(writers, others)?;
    assert_eq!(count(&database).await?, 104);
    assert_eq!(
        snapshot.execute("SELECT n FROM counter", ()).await?.rows[0].get_at::<i64>(0)?,
        0
    );
    assert_eq!(
        snapshot
            .execute(ADD, ())
            .await
            .err()
            .and_then(|error| error.reason()),
        Some(Reason::SqlReadOnly)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_transaction_ends_and_its_later_statements_do_not_commit_by_themselves()
-> TestResult {
    let cluster = cluster_with_idle_ms(1, 300).await?;
    let database = cluster.client(true).await?.database("ada", "d");
    let mut idle = database.connect();
    for sql in [COUNTER, "PRAGMA foreign_keys = ON", "BEGIN"] {
        idle.execute(sql, ()).await?;
    }
    database.execute(ADD, ()).await?;
    for sql in [ADD, ADD, "COMMIT"] {
        assert_eq!(
            idle.execute(sql, ())
                .await
                .err()
                .and_then(|error| error.reason()),
            Some(Reason::TransactionAborted)
        );
    }
    assert_eq!(
        idle.execute("PRAGMA foreign_keys", ()).await?.rows[0].get_at::<i64>(0)?,
        1
    );
    assert_eq!(count(&database).await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_that_are_kept_for_a_retry_count_as_memory_of_their_transactions() -> TestResult {
    // The node has less than 18 MB for all transactions, and eight large results take 24 MB.
    let config = "[sql]\n\
                  database_bytes = 1048576\n\
                  memory_bytes = 16000000\n\
                  transaction_bytes = 1000000\n"
        .to_owned();
    let small = "SELECT length(randomblob(1000000)) FROM (VALUES (1), (2), (3))";
    let large = "SELECT randomblob(1000000) FROM (VALUES (1), (2), (3))";
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        config,
        ..Default::default()
    })
    .await?;
    cluster
        .client(true)
        .await?
        .database("ada", "d")
        .execute(COUNTER, ())
        .await?;
    let node = cluster.node(1)?;
    let run = async |connection: Option<SqlConnection>, text: &str| {
        let database = Some(sql::database("ada", "d"));
        let action = Some(Action::Statement(sql::statement(text, [])));
        let request = SqlRunRequest {
            database,
            connection,
            action,
            ..Default::default()
        };
        anyhow::Ok(node.sql.clone().run(request).await?.into_inner())
    };

    let mut connections = Vec::new();
    for _ in 0..8 {
        let begun = run(None, "BEGIN TRANSACTION READONLY").await?;
        let response = run(begun.connection, small).await?;
        assert_eq!(begun.failure.or(response.failure), None);
        connections.push(response.connection);
    }

    let mut refusals = Vec::new();
    for connection in connections {
        let response = run(connection, large).await?;
        refusals.extend(response.failure);
    }
    assert!((1..8).contains(&refusals.len()), "{refusals:?}");
    assert!(
        refusals
            .iter()
            .all(|failure| failure.message.contains("bytes in SQL transactions")),
        "{refusals:?}"
    );
    Ok(())
}

async fn hrana(
    cluster: &TestCluster,
    node_id: u64,
    database: &str,
    baton: &Value,
    sql: &str,
) -> Result<Value> {
    let body =
        json!({ "baton": baton, "requests": [{ "type": "execute", "stmt": { "sql": sql } }] });
    let (_, answer) = cluster
        .http_post(
            node_id,
            &format!("/v1/libsql/{database}//v3/pipeline"),
            &body.to_string(),
        )
        .await?;
    Ok(serde_json::from_str(&answer)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_baton_works_on_any_node_cannot_be_forged_and_commits_once() -> TestResult {
    let mut cluster = cluster_with_idle_ms(3, 300_000).await?;
    let database = cluster.client(true).await?.database("ada", "d");
    database.execute(COUNTER, ()).await?;
    // A leader may still move, which aborts the transaction.
    let baton = eventually("a transaction commits", async || {
        let begun = hrana(&cluster, 1, "ada/d", &Value::Null, "BEGIN").await?;
        hrana(&cluster, 2, "ada/d", &begun["baton"], ADD).await?;
        let repeated = hrana(&cluster, 3, "ada/d", &begun["baton"], ADD).await?;
        let committed = hrana(&cluster, 1, "ada/d", &repeated["baton"], "COMMIT").await?;
        ensure!(committed["results"][0]["type"] == "ok", "{committed}");
        Ok(repeated["baton"].clone())
    })
    .await?;
    let forged = json!(format!("AAAA{}", &baton.as_str().unwrap_or_default()[4..]));
    for (name, baton) in [("ada/d", &forged), ("bob/d", &baton)] {
        assert_eq!(
            hrana(&cluster, 1, name, baton, "COMMIT").await?["code"],
            "INVALID_FIELD"
        );
    }
    let leader = cluster.leader_of("ada").await?;
    let lost = hrana(&cluster, 1, "ada/d", &Value::Null, "BEGIN").await?;
    let lost = hrana(&cluster, 1, "ada/d", &lost["baton"], ADD).await?;
    cluster.kill9_all().await?;
    cluster.start_all().await?;
    assert_eq!(
        hrana(&cluster, leader, "ada/d", &baton, "COMMIT").await?["results"][0]["type"],
        "ok"
    );
    assert_eq!(
        hrana(&cluster, leader, "ada/d", &lost["baton"], "COMMIT").await?["results"][0]["error"]["code"],
        "SQLITE_ABORT"
    );
    assert_eq!(count(&database).await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sqlalchemy_and_alembic_work_unchanged() -> TestResult {
    let interpreter = python::with_sqlalchemy().await?;
    let cluster = cluster_with_idle_ms(1, 300_000).await?;
    let mut command = tokio::process::Command::new(interpreter);
    python::run(
        command
            .arg(python::program("orm.py"))
            .arg(cluster.http_address(1)?.to_string()),
        PATIENCE,
    )
    .await?;
    Ok(())
}
