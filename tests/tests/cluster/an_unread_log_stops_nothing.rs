//! A node serves, and stops, even if nobody reads its standard error.

use std::process::Stdio;

use anyhow::{Context as _, ensure};
use cirrus_tests::cluster::cirrus_binary;
use cirrus_tests::http::{http_get, http_post};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::ports::reserve_ports;
use cirrus_tests::wait::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;

#[tokio::test]
async fn lines_are_dropped_and_counted() -> TestResult {
    let directory = tempfile::tempdir()?;
    let ([grpc, http], _reserved) = reserve_ports()?;
    let mut node = Command::new(cirrus_binary()?)
        .args(["serve", "--shards", "1"])
        .args(["--listen", &grpc.to_string()])
        .args(["--http-listen", &http.to_string()])
        // With this filter, the node soon fills the pipe, and then its queue.
        .env("CIRRUS_LOG_FILTER", "trace")
        .current_dir(directory.path())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;

    let write = async || {
        let (code, answer) = http_post(http, "/v1/keys/counter/increment", "").await?;
        ensure!(code == 200, "{code} {answer}");
        Ok(())
    };
    eventually("lines are dropped while writes succeed", async || {
        for _ in 0..20 {
            write().await?;
        }
        let (_, metrics) = http_get(http, "/metrics").await?;
        let dropped = metrics
            .lines()
            .find_map(|line| line.strip_prefix("cirrus_logging_dropped_lines_total "));
        ensure!(dropped.is_some_and(|lines| lines != "0"), "{dropped:?}");
        Ok(())
    })
    .await?;
    eventually("a write succeeds with a full queue", write).await?;

    let process_id = node.id().context("the node has ended")?;
    kill(Pid::from_raw(process_id.try_into()?), Signal::SIGTERM)?;
    let status = eventually("the node ends", async || {
        node.try_wait()?.context("it still runs")
    })
    .await?;
    assert!(status.success(), "{status}");
    Ok(())
}
