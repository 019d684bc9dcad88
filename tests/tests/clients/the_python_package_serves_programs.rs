//! Tests the Python package: keys, scans, procedure calls, databases, exceptions, threads, forks,
//! asyncio and Ctrl-C.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use cirrus_tests::cluster::TestCluster;
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::python::{program, run, with_cirrus};
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_finds_what_it_expects() -> TestResult {
    let python = with_cirrus().await?;
    let cluster = TestCluster::three_nodes().await?;
    let mut command = Command::new(python);
    command
        .arg(program("package.py"))
        .env("CIRRUS_ENDPOINTS", cluster.endpoints().join(","));
    let said = run(&mut command, Duration::from_secs(120)).await?;
    assert!(said.contains("all checks passed"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_waits_can_be_interrupted() -> TestResult {
    let python = with_cirrus().await?;
    let mut cluster = TestCluster::three_nodes().await?;
    cluster.kill9(2).await?;
    cluster.kill9(3).await?;
    let mut command = Command::new(python);
    command
        .arg(program("interrupted.py"))
        .env("CIRRUS_ENDPOINTS", cluster.endpoint(1)?);
    let said = run(&mut command, Duration::from_secs(60)).await?;
    assert!(said.contains("all checks passed"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lightclouds_client_is_a_page() -> TestResult {
    let python = with_cirrus().await?;
    let cluster = TestCluster::of_any_size().await?;
    let endpoints = cluster.endpoints().join(",");
    CommandLine::at(endpoints.clone())
        .succeeds(&["proc", "upload", "--shipped", "lightcloud"])
        .await?;
    let mut command = Command::new(python);
    command
        .arg(program("../../docs/examples/lightcloud.py"))
        .env("CIRRUS_ENDPOINTS", endpoints);
    let said = run(&mut command, Duration::from_secs(60)).await?;
    assert_eq!(said, "hello\n5\n['bread', 'milk']\n['milk']\n");
    Ok(())
}
