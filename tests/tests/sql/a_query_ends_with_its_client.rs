//! A query stops once its client has left, even if it yields no rows and runs on another node.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{ReadConsistency, SqlQueryAllRequest, SqlQueryStreamRequest, SqlRunRequest};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::sql::{database, single_integer, statement};
use cirrus_tests::wait::{PATIENCE, eventually};
use tokio::time::{sleep, timeout};

const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
/// If the query has not begun by then, the test tries again.
const LEAVES_AFTER: Duration = Duration::from_millis(200);
/// A node that has used this much processor time since a request was sent is running its statement.
const RUNS_FOR: Duration = Duration::from_millis(300);
const IDLE_SAMPLE: Duration = Duration::from_millis(500);

/// Succeeds if some node has killed a request of this kind.
async fn check_killed(cluster: &TestCluster, kind: &str) -> Result<()> {
    let mut metrics = String::new();
    for node_id in cluster.node_ids() {
        let (_, text) = cluster.http_get(node_id, "/metrics").await?;
        metrics.push_str(&text);
    }
    let label = format!("request={kind:?}");
    let was_killed = metrics
        .lines()
        .any(|line| line.contains(&label) && line.contains("SQL_KILLED"));
    ensure!(was_killed, "no {kind} was killed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_the_next_one_is_served() -> TestResult {
    let config = "[sql]\ncpu_ms = 600000\n".to_owned();
    let cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        config,
        ..ClusterOptions::default()
    })
    .await?;
    cluster
        .client(true)
        .await?
        .database("ada", "book")
        .execute("CREATE TABLE t (a)", ())
        .await?;
    let follower = cluster.leader_of("ada").await? % 3 + 1;
    let node = NodeClient::new(&cluster.endpoint(follower)?, PATIENCE)?;
    let book = database("ada", "book");

    eventually("an abandoned query is killed", async || {
        let outcome = timeout(
            LEAVES_AFTER,
            node.query_sql(&book, ENDLESS, ReadConsistency::Lease),
        )
        .await;
        ensure!(outcome.is_err(), "{outcome:?}");
        check_killed(&cluster, "query").await
    })
    .await?;

    let request = SqlQueryStreamRequest {
        database: Some(book.clone()),
        statements: vec![statement(ENDLESS, [])],
        consistency: ReadConsistency::Lease.into(),
    };
    eventually("an abandoned stream is killed", async || {
        let first = async {
            node.sql
                .clone()
                .query_stream(request.clone())
                .await?
                .into_inner()
                .message()
                .await
        };
        let outcome = timeout(LEAVES_AFTER, first).await;
        ensure!(outcome.is_err(), "{outcome:?}");
        check_killed(&cluster, "stream").await
    })
    .await?;

    let next = node
        .query_sql(&book, "SELECT count(*) FROM t", ReadConsistency::Lease)
        .await?;
    assert_eq!(single_integer(&next)?, 0);
    Ok(())
}

/// Drops a request once it keeps the node busy, and waits until the node is idle again.
async fn abandon(cluster: &TestCluster, request: impl Future<Output: Debug>) -> Result<()> {
    let cpu_before = cluster.cpu_time(1)?;
    let is_running = eventually("the statement runs", async || {
        ensure!(
            cluster.cpu_time(1)? >= cpu_before + RUNS_FOR,
            "the node has done little"
        );
        Ok(())
    });
    tokio::select! {
        outcome = request => bail!("the statement has ended: {outcome:?}"),
        running = is_running => running?,
    }

    eventually("the node is idle", async || {
        let cpu_before = cluster.cpu_time(1)?;
        sleep(IDLE_SAMPLE).await;
        let cpu = cluster.cpu_time(1)? - cpu_before;
        ensure!(
            cpu < IDLE_SAMPLE / 10,
            "it has worked for {cpu:?} of {IDLE_SAMPLE:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_so_do_a_connections_statement_and_a_summary_over_all_users() -> TestResult {
    let config = "[sql]\ncpu_ms = 600000\n".to_owned();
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
        .database("ada", "book")
        .execute("CREATE TABLE t (a)", ())
        .await?;
    let node = NodeClient::new(&cluster.endpoint(1)?, PATIENCE)?;

    let request = SqlRunRequest {
        database: Some(database("ada", "book")),
        action: Some(Action::Statement(statement(ENDLESS, []))),
        ..Default::default()
    };
    abandon(&cluster, node.sql.clone().run(request)).await?;

    let request = SqlQueryAllRequest {
        dbname: "book".to_owned(),
        statement: Some(statement("SELECT count(*) FROM t", [])),
        summary: Some(statement(ENDLESS, [])),
        ..Default::default()
    };
    let all_messages = async {
        let mut messages = node.sql.clone().query_all(request).await?.into_inner();
        while messages.message().await?.is_some() {}
        anyhow::Ok(())
    };
    abandon(&cluster, all_messages).await?;
    Ok(())
}
