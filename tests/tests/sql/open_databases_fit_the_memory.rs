//! A node stays within `memory_mib`, however many databases are active and shards it leads.

use anyhow::{Result, ensure};
use cirrus_proto::v1::{ReadConsistency, SqlPutSchemaRequest};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::sql::{database, integer, single_integer, statement};
use futures::{StreamExt as _, TryStreamExt as _, stream};

const MEMORY_MIB: u64 = 512;
const USERS: i64 = 20_000;
const TABLES: usize = 20;
const CLIENTS: usize = 16;

fn table(number: usize) -> String {
    format!(
        "CREATE TABLE t{number} (id INTEGER PRIMARY KEY, owner INTEGER, title TEXT, body TEXT);
         CREATE INDEX t{number}_owner ON t{number} (owner);
         CREATE INDEX t{number}_title ON t{number} (title, owner);"
    )
}

/// Adds the user's row of this round, counted from 1, and reads all of the user's rows.
async fn write_and_read(node: &NodeClient, user: i64, round: i64) -> Result<()> {
    let one = database(&format!("user-{user}"), "d");
    let insert = statement("INSERT INTO t0 (owner) VALUES (?)", [integer(user)]);
    node.execute_sql(&one, vec![insert], None).await?;

    let query = "SELECT sum(owner) FROM t0";
    let result = node
        .query_sql(&one, query, ReadConsistency::Unspecified)
        .await?;
    let sum = single_integer(&result)?;
    ensure!(
        sum == user * round,
        "user {user} has {sum} in round {round}"
    );
    Ok(())
}

async fn check_memory(shards: u32) -> TestResult {
    let options = ClusterOptions {
        nodes: 1,
        shards,
        environment: vec![("CIRRUS_MEMORY_MIB".to_owned(), MEMORY_MIB.to_string())],
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await?;
    let schema = SqlPutSchemaRequest {
        dbname: "d".to_owned(),
        ddl: (0..TABLES).map(table).collect(),
        ..Default::default()
    };
    cluster
        .client(true)
        .await?
        .admin()
        .put_schema(schema)
        .await?;

    let node = cluster.node(1)?;
    for round in 1..=2 {
        stream::iter(1..=USERS)
            .map(Ok)
            .try_for_each_concurrent(CLIENTS, |user| write_and_read(&node, user, round))
            .await?;
    }

    let most_mib = cluster.most_resident_bytes(1)? >> 20;
    let open = cluster.metric(1, "cirrus_sql_open_databases").await?;
    eprintln!("{shards} shards: at most {most_mib} MiB, with {open} open databases");
    assert!(most_mib <= MEMORY_MIB, "the node took {most_mib} MiB");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it creates 20,000 databases"]
async fn on_one_shard() -> TestResult {
    check_memory(1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it creates 20,000 databases"]
async fn on_32_shards() -> TestResult {
    check_memory(32).await
}
