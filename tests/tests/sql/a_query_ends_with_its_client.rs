//! A query stops once its client has left, even if it yields no rows and runs on another node.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_proto::v1::{ReadConsistency, SqlQueryStreamRequest};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::sql::{database, single_integer, statement};
use cirrus_tests::wait::{PATIENCE, eventually};
use tokio::time::timeout;

const ENDLESS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
/// If the query has not begun by then, the test tries again.
const LEAVES_AFTER: Duration = Duration::from_millis(200);

/// Succeeds if some node has killed a request of this kind.
async fn check_killed(cluster: &TestCluster, kind: &str) -> Result<()> {
    let mut metrics = String::new();
    for node_id in cluster.node_ids() {
        let (_, text) = cluster.http_get(node_id, "/metrics").await?;
        metrics.push_str(&text);
    }
    let label = format!("request={kind:?}");
    let was_killed = metrics.lines().any(|line| line.contains(&label) && line.contains("SQL_KILLED"));
    ensure!(was_killed, "no {kind} was killed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_the_next_one_is_served() -> TestResult {
    let config = "[sql]\ncpu_ms = 600000\n".to_owned();
    let cluster = TestCluster::start(ClusterOptions { shards: 1, config, ..ClusterOptions::default() }).await?;
    cluster.client(true).await?.database("ada", "book").execute("CREATE TABLE t (a)", ()).await?;
    let follower = cluster.leader_of("ada").await? % 3 + 1;
    let node = NodeClient::new(&cluster.endpoint(follower)?, PATIENCE)?;
    let book = database("ada", "book");

    eventually("an abandoned query is killed", async || {
        let outcome = timeout(LEAVES_AFTER, node.query_sql(&book, ENDLESS, ReadConsistency::Lease)).await;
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
        let first = async { node.sql.clone().query_stream(request.clone()).await?.into_inner().message().await };
        let outcome = timeout(LEAVES_AFTER, first).await;
        ensure!(outcome.is_err(), "{outcome:?}");
        check_killed(&cluster, "stream").await
    })
    .await?;

    let next = node.query_sql(&book, "SELECT count(*) FROM t", ReadConsistency::Lease).await?;
    assert_eq!(single_integer(&next)?, 0);
    Ok(())
}
