//! Runs the Python code in docs/clients and docs/keys without changes. With the retries in
//! docs/clients/retries.md, every increment counts exactly once, even if the leader is killed.
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;
use std::time::Duration;

use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::python::{program, run, with_cirrus, with_grpc};
use cirrus_tests::wait::PATIENCE;
use tokio::process::Command;

use super::a_python_program_counts_through_a_failover::counts_through_a_failover;

fn page(name: &str) -> PathBuf {
    program("../../docs/clients").join(name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_for_python_runs() -> TestResult {
    let python = with_cirrus().await?;
    let cluster = TestCluster::three_nodes().await?;
    let mut command = Command::new(python);
    command
        .arg(program("page.py"))
        .arg(page("python.md"))
        .env("CIRRUS_ENDPOINTS", cluster.endpoints().join(","));
    let said = run(&mut command, Duration::from_secs(60)).await?;
    assert!(
        said.contains("b'user:ada' b'Ada'") && said.contains("ran 10 blocks"),
        "{said}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_for_grpc_runs() -> TestResult {
    let python = with_grpc().await?;
    let cluster = TestCluster::three_nodes().await?;

    let mut command = Command::new(python);
    command
        .arg(program("page.py"))
        .arg(page("grpc.md"))
        .current_dir(program("../.."))
        .env("CIRRUS_ENDPOINTS", cluster.endpoints().join(","));
    let said = run(&mut command, PATIENCE).await?;
    assert!(said.contains("ran 7 blocks"), "{said}");
    Ok(())
}

/// These pages are one session for the package, and another for generated gRPC stubs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_about_keys_run() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 4).await?;

    let mut text = String::new();
    for name in [
        "basics",
        "ttl",
        "compare-and-swap",
        "scans",
        "transactions",
        "watches",
        "consistency",
        "users",
    ] {
        text += &std::fs::read_to_string(page(&format!("../keys/{name}.md")))?;
    }
    let text = text.replace("\"127.0.0.1:7101\"", &format!("{:?}", cluster.endpoint(1)?));
    let session = cluster.directory()?.join("keys.md");

    for (python, skipped_blocks) in [
        (with_cirrus().await?, "```python"),
        (with_grpc().await?, "```pycon"),
    ] {
        std::fs::write(&session, text.replace(skipped_blocks, "```text"))?;
        let mut command = Command::new(python);
        command
            .arg(program("page.py"))
            .arg(&session)
            .current_dir(program("../.."))
            .env("CIRRUS_ENDPOINTS", cluster.endpoint(1)?);
        run(&mut command, PATIENCE).await?;
        client.delete_prefix("").all().run().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_without_the_package_counts_through_a_failover() -> TestResult {
    let mut command = Command::new(with_grpc().await?);
    command.arg(program("page.py")).arg(page("retries.md"));
    counts_through_a_failover(command).await
}
