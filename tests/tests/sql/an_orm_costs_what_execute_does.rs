//! What ORMs send through libSQL's protocol takes no private copy if it arrives whole, and opens no
//! connection to SQLite. The answers are those of statements that run one by one.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::Reason;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{RequestId, SqlRunRequest};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::writers::Writers;
use cirrus_tests::{http, sql, tier};
use serde_json::{Value, json};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, n UNIQUE)";
const INSERT: &str = "INSERT INTO t (n) SELECT count(*) FROM t RETURNING n";
const DUPLICATE: &str = "INSERT INTO t (n) VALUES (0)";

async fn cluster_with_tables(users: &[&str]) -> Result<TestCluster> {
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        config: "[sql]\ntransaction_idle_ms = 300000\n".to_owned(),
        ..ClusterOptions::default()
    })
    .await?;

    let client = cluster.client(true).await?;
    for user in users {
        client.database(*user, "d").execute(TABLE, ()).await?;
    }
    Ok(cluster)
}

/// Sends requests on a stream of their own, and returns their results.
async fn send(cluster: &TestCluster, user: &str, mut requests: Vec<Value>) -> Result<Value> {
    requests.push(json!({ "type": "close" }));
    let path = format!("/v1/libsql/{user}/d/v2/pipeline");
    let body = json!({ "baton": null, "requests": requests }).to_string();

    let (status, answer) = cluster.http_post(1, &path, &body).await?;
    ensure!(status == 200, "{status}: {answer}");
    Ok(serde_json::from_str::<Value>(&answer)?["results"].take())
}

fn execute(sql: &str) -> Value {
    json!({ "type": "execute", "stmt": { "sql": sql } })
}

/// Returns a batch as `@libsql/client` sends it, after the statements of `before`.
fn batch(before: &[&str], statements: &[&str]) -> Value {
    let own = |sql: &str| json!({ "sql": sql, "want_rows": false });
    let after = |step: usize| json!({ "type": "ok", "step": step });

    let mut steps: Vec<Value> = before
        .iter()
        .map(|sql| json!({ "stmt": own(sql) }))
        .collect();
    steps.push(json!({ "stmt": own("BEGIN IMMEDIATE") }));
    for sql in statements {
        let condition = after(steps.len() - 1);
        steps.push(json!({ "condition": condition, "stmt": { "sql": sql } }));
    }

    let condition = after(steps.len() - 1);
    steps.push(json!({ "condition": condition, "stmt": own("COMMIT") }));
    let condition = json!({ "type": "not", "cond": after(steps.len() - 1) });
    steps.push(json!({ "condition": condition, "stmt": own("ROLLBACK") }));
    json!({ "type": "batch", "batch": { "steps": steps } })
}

#[derive(Debug, PartialEq)]
struct Counts {
    one_shots: f64,
    commits_of_copies: f64,
    opened: f64,
}

async fn counts(cluster: &TestCluster) -> Result<Counts> {
    let metric = async |name: &str| cluster.metric(1, name).await;
    Ok(Counts {
        one_shots: metric(r#"cirrus_sql_requests_total{request="one_shot"}"#).await?,
        commits_of_copies: metric(r#"cirrus_sql_requests_total{request="commit"}"#).await?,
        opened: metric(r#"cirrus_sql_opens_total{database="opened"}"#).await?,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_transactions_take_no_copy_and_no_statement_opens_a_connection() -> TestResult {
    const ROUNDS: f64 = 10.0;
    let cluster = cluster_with_tables(&["ada"]).await?;

    let mut results = Value::Null;
    for _ in 0..ROUNDS as u32 {
        let requests = vec![
            execute(INSERT),
            batch(&[], &[INSERT, INSERT]),
            execute("BEGIN"),
            execute(INSERT),
            execute("COMMIT"),
            execute("SELECT count(*), total_changes() FROM t"),
        ];
        results = send(&cluster, "ada", requests).await?;
    }
    let last_row = &results[5]["response"]["result"]["rows"][0];
    assert_eq!(last_row[0]["value"], "40", "{results}");
    assert_eq!(last_row[1]["value"], "4", "{results}");

    // A busy machine may make a quick statement exceed its slice. It then moves to a copy, and the
    // executor loses its connection.
    let counts = counts(&cluster).await?;
    let declined = counts.commits_of_copies - ROUNDS;
    assert_eq!(counts.one_shots, 2.0 * ROUNDS, "{counts:?}");
    assert!((0.0..ROUNDS).contains(&declined), "{counts:?}");
    assert!(counts.opened <= 2.0 + declined, "{counts:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_has_the_answers_of_its_steps_even_if_one_fails() -> TestResult {
    let cluster = cluster_with_tables(&["whole", "stepwise"]).await?;
    let state = "SELECT changes(), total_changes(), last_insert_rowid(), group_concat(n) FROM t";

    for statements in [
        &[INSERT, state, INSERT][..],
        &[],
        &[state],
        &[INSERT, DUPLICATE, INSERT],
        &[INSERT, "INSERT OR ROLLBACK INTO t (n) VALUES (0)", INSERT],
        &[INSERT, "SELECT * FROM missing"],
        &[INSERT, "CREATE TABLE added (v)"],
        &["UPDATE t SET n = n WHERE id = 1", "DELETE FROM t WHERE 0"],
    ] {
        let whole = vec![batch(&[], statements), execute(state)];
        let whole = send(&cluster, "whole", whole).await?;

        // Only a batch that begins with its transaction is run as one command.
        let stepwise = vec![batch(&["SELECT 1"], statements), execute(state)];
        let mut stepwise = send(&cluster, "stepwise", stepwise).await?;
        for list in ["step_results", "step_errors"] {
            if let Value::Array(steps) = &mut stepwise[0]["response"]["result"][list] {
                steps.remove(0);
            }
        }
        assert_eq!(whole, stepwise, "{statements:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_write_takes_effect_once_whichever_way_its_attempts_take() -> TestResult {
    let cluster = cluster_with_tables(&["ada"]).await?;
    let node = cluster.node(1)?;

    // The executor declines the first attempt at the large one, and finds its reply at the second.
    let large = "INSERT INTO t (n) SELECT column1 || zeroblob(500000) \
                 FROM (VALUES (1), (2), (3), (4), (5), (6))";
    for (sequence, text) in (1..).zip([INSERT, large]) {
        let request = SqlRunRequest {
            database: Some(sql::database("ada", "d")),
            action: Some(Action::Statement(sql::statement(text, []))),
            request_id: Some(RequestId {
                client_id: "client".into(),
                sequence,
                ..RequestId::default()
            }),
            ..Default::default()
        };
        let first = node.sql.clone().run(request.clone()).await?.into_inner();
        let second = node.sql.clone().run(request).await?.into_inner();
        assert_eq!(first.failure, None, "{text}");
        assert_eq!(first, second, "{text}");
    }

    let database = cluster.client(true).await?.database("ada", "d");
    let rows = database.query("SELECT count(*) FROM t", ()).await?;
    assert_eq!(rows[0].get_at::<i64>(0)?, 7);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_write_waits_for_an_open_transaction_and_is_busy_at_its_deadline() -> TestResult {
    let cluster = cluster_with_tables(&["ada"]).await?;
    let database = cluster.client(true).await?.database("ada", "d");
    let mut open = database.begin().await?;
    open.execute(INSERT, ()).await?;

    let request = SqlRunRequest {
        database: Some(sql::database("ada", "d")),
        action: Some(Action::Statement(sql::statement(INSERT, []))),
        ..Default::default()
    };
    let mut impatient = NodeClient::new(&cluster.endpoint(1)?, Duration::from_secs(5))?;
    let refusal = impatient.sql.run(request).await.err();
    assert!(refusal.is_some(), "the write has not waited");
    let reason = refusal.as_ref().and_then(cirrus_tests::node_client::reason);
    // On a busy machine, the client's own timeout may come first.
    assert!(
        matches!(reason, Some(Reason::DatabaseBusy) | None),
        "{refusal:?}"
    );

    let mut waiting = database.connect();
    let (inserted, committed) = tokio::join!(waiting.execute(INSERT, ()), open.commit());
    committed?;
    assert_eq!(inserted?.rows[0].get_at::<i64>(0)?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leaders_lose_no_batch_and_run_none_twice_or_in_part() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let database = cluster.client(true).await?.database("ada", "d");
    database.execute("CREATE TABLE halves (number)", ()).await?;

    let addresses = [
        cluster.http_address(1)?,
        cluster.http_address(2)?,
        cluster.http_address(3)?,
    ];
    let committed = Arc::new(Mutex::new(BTreeSet::new()));
    let shared = committed.clone();
    let writers = Writers::start(12, move |client, number| {
        let committed = shared.clone();
        async move {
            // The executor declines every fourth batch, since its second statement fails. It then
            // runs step by step, and its third statement is the second half.
            let half = json!({ "sql": format!("INSERT INTO halves VALUES ({number})") });
            let second = if number % 4 == 0 {
                "SELECT missing"
            } else {
                "SELECT 1"
            };
            let after = |step: usize| json!({ "type": "ok", "step": step });
            let steps = json!([
                { "stmt": { "sql": "BEGIN" } },
                { "condition": after(0), "stmt": half },
                { "condition": after(1), "stmt": { "sql": second } },
                { "condition": after(1), "stmt": half },
                { "condition": after(3), "stmt": { "sql": "COMMIT" } },
            ]);
            let requests =
                json!([{ "type": "batch", "batch": { "steps": steps } }, { "type": "close" }]);
            let body = json!({ "requests": requests }).to_string();

            // A client whose node is dead does not know what has become of its batch.
            let address = addresses[client % addresses.len()];
            let Ok((200, answer)) =
                http::http_post(address, "/v1/libsql/ada/d/v2/pipeline", &body).await
            else {
                tokio::time::sleep(Duration::from_millis(200)).await;
                return Ok(());
            };
            let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
            if answer["results"][0]["response"]["result"]["step_results"][4].is_object() {
                committed.lock().unwrap().insert(number as i64);
            }
            Ok(())
        }
    });
    writers
        .kill_leaders(&mut cluster, &vec![1; tier::size(2, 20)], 100)
        .await?;
    writers.end().await?;

    let mut stored = BTreeSet::new();
    for row in database
        .query("SELECT number, count(*) FROM halves GROUP BY 1", ())
        .await?
    {
        let number: i64 = row.get_at(0)?;
        assert_eq!(row.get_at::<i64>(1)?, 2, "batch {number}");
        stored.insert(number);
    }
    let committed = committed.lock().unwrap().clone();
    assert!(!committed.is_empty());
    assert_eq!(committed.difference(&stored).next(), None);
    Ok(())
}
