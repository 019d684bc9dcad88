//! A Python client can use keys and procedures without generated code. It learns the services from
//! gRPC's server reflection.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::python::{program, run, with_grpc};
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_python_client_needs_nothing_but_reflection() -> TestResult {
    let python = with_grpc().await?;
    let cluster = TestCluster::three_nodes().await?;
    for endpoint in cluster.endpoints() {
        let mut command = Command::new(&python);
        command.arg(program("reflection_client.py")).arg(&endpoint);
        let said = run(&mut command, Duration::from_secs(60)).await?;
        assert!(
            said.contains("all checks passed"),
            "the client said:\n{said}"
        );
        eprintln!("{endpoint}:\n{said}");
    }
    Ok(())
}
