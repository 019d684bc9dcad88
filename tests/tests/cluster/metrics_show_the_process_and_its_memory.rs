//! `/metrics` has the standard metrics of a process, and says what uses its memory.

use anyhow::ensure;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::sql::{database, statement};
use cirrus_tests::wait::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_call_and_a_statement() -> TestResult {
    let options = ClusterOptions {
        nodes: 1,
        shards: 1,
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await?;
    let node = cluster.node(1)?;
    node.upload("app", "function greet() return 'hello' end")
        .await?;
    node.call("app.greet", "key", &[]).await?;
    let create = vec![statement("CREATE TABLE t (a)", [])];
    node.execute_sql(&database("ada", "app"), create, None)
        .await?;

    for name in [
        "process_cpu_seconds_total",
        "process_resident_memory_bytes",
        "process_virtual_memory_bytes",
        "process_threads",
        "process_open_fds",
        "process_max_fds",
        "process_start_time_seconds",
    ] {
        assert!(cluster.metric(1, name).await? > 0.0, "{name}");
    }
    eventually("each part that was used has memory", async || {
        let resident = cluster.metric(1, "process_resident_memory_bytes").await?;
        for purpose in ["lua", "sqlite", "write_buffers", "log_cache"] {
            let series = format!("cirrus_memory_bytes{{use=\"{purpose}\"}}");
            let bytes = cluster.metric(1, &series).await?;
            ensure!(bytes > 0.0 && bytes < resident, "{series} is {bytes}");
        }
        Ok(())
    })
    .await?;
    Ok(())
}
