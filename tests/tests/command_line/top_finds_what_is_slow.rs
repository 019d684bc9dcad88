//! `cirrus top` finds hot keys, missing indexes and slow lines, shows no values, and kills
//! statements. The simulator's scenario `top` covers transactions and locks.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Client, ClientConfig};
use cirrus_proto::Reason;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use serde_json::Value;

const LIBRARY: &str = "local M = {}
function M.report(key)
    local text = string.rep('x', 1e6)
    for _ = 1, 10 do crypto.sha256(text) end
    return true
end
return M";
const FILL: &str = "CREATE TABLE notes AS WITH RECURSIVE n(x) AS \
                    (SELECT 1 UNION ALL SELECT x + 1 FROM n LIMIT 2000) SELECT x FROM n";
const ENDLESS: &str = "INSERT INTO notes WITH RECURSIVE n(x) AS \
                       (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT max(x) FROM n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_kills_a_statement() -> TestResult {
    let config = "[limits]\ncall_cpu_ms = 60000\n[sql]\ncpu_ms = 60000\n".to_owned();
    let cluster = TestCluster::start(ClusterOptions {
        config,
        nodes: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let address = cluster.all_nodes()?[0].address.clone();
    let cirrus = CommandLine::at(&address);
    let client = Client::connect(ClientConfig {
        timeout: Duration::from_secs(60),
        attempt_timeout: Duration::from_secs(60),
        ..ClientConfig::new([address])
    })
    .await?;

    client.admin().upload_library("slow", LIBRARY).await?;
    let database = client.database("ada", "notes");
    database.execute(FILL, ()).await?;
    tokio::select! {
        ended = load(&client) => ended?,
        found = eventually("top finds all", async || find_all(&cirrus).await) => found?,
    }

    let (written, killed) = tokio::join!(
        database.execute(ENDLESS, ()),
        eventually("the statement is killed", async || kill(&cirrus).await),
    );
    killed?;
    let error = written.err().context("the statement has ended by itself")?;
    assert_eq!(error.reason(), Some(Reason::SqlKilled));
    Ok(())
}

/// Only ends if a request fails.
async fn load(client: &Client) -> Result<()> {
    let database = client.database("ada", "notes");
    loop {
        for _ in 0..5 {
            client.get("{ada}hot").await?;
        }
        database
            .query("SELECT x FROM notes WHERE x = 'secret'", ())
            .await?;
        client.call("slow.report", "bob", ()).await?;
    }
}

async fn find_all(cirrus: &CommandLine) -> Result<()> {
    let run = cirrus.run(&["top", "--seconds", "1"]).await?;
    assert!(!run.output.contains("secret"), "{run:?}");
    for expected in [
        "{ada}hot",
        "SELECT x FROM notes WHERE x = ?",
        "may lack an index",
        "slow.report",
        "slow:4",
        "FSYNC MS",
    ] {
        ensure!(run.output.contains(expected), "no {expected} in {run:?}");
    }
    Ok(())
}

async fn kill(cirrus: &CommandLine) -> Result<()> {
    let run = cirrus.run(&["top", "--seconds", "0", "-o", "json"]).await?;
    let top: Value = serde_json::from_str(&run.output)?;
    let activity = &top["activities"][0];
    let description = activity["description"].as_str().unwrap_or_default();
    ensure!(description.starts_with("INSERT"), "{top}");

    let id = activity["id"].as_str().context("it has no id")?;
    let run = cirrus.run(&["top", "--kill", id]).await?;
    ensure!(run.code == 0, "{run:?}");
    Ok(())
}
