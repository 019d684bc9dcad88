//! A Python program without any error handling gets the correct count, even if the leader is
//! killed.
#![allow(clippy::unwrap_used)]

use std::process::Stdio;

use anyhow::Context as _;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::python::{program, with_cirrus};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

const COUNTS: usize = 600;
/// The total at which the test kills the leader.
const KILL_AT: usize = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_hundred_increments_end_at_six_hundred() -> TestResult {
    let mut command = Command::new(with_cirrus().await?);
    command.arg(program("count.py"));
    counts_through_a_failover(command).await
}

/// Runs a program that increments a key, and kills the key's leader while the program runs. The
/// leader is also the program's first endpoint. The program gets the key and the number of
/// increments as its last arguments.
pub(crate) async fn counts_through_a_failover(mut command: Command) -> TestResult {
    let mut cluster = TestCluster::three_nodes().await?;
    let mut key = None;
    for candidate in (0..100).map(|number| format!("hits{number}")) {
        if cluster.leader_of(&candidate).await? == 1 {
            key = Some(candidate);
            break;
        }
    }
    let key = key.context("node 1 leads a shard")?;
    command
        .arg(&key)
        .arg(COUNTS.to_string())
        .env("CIRRUS_ENDPOINTS", cluster.endpoints().join(","));
    let mut counter = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut totals = BufReader::new(counter.stdout.take().context("its output")?).lines();
    let mut last = 0;
    while let Some(total) = totals.next_line().await? {
        last = total.parse()?;
        if last == KILL_AT {
            cluster.kill9(1).await?;
            assert!(
                counter.try_wait()?.is_none(),
                "the program ended before the leader did"
            );
        }
    }
    assert!(
        counter.wait().await?.success(),
        "the program failed after {last} increments"
    );
    assert_eq!(last, COUNTS);
    let stored = cluster.client(true).await?.get(key).await?;
    assert_eq!(stored, Some(COUNTS.to_string().into()));
    Ok(())
}
