//! Runs SQL logic tests with the tool `sqllogictest`, on a cluster (over gRPC) and on plain SQLite.
//! The answers must be the same. If answers differ, the tool must report it.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cirrus_proto::v1::SqlListRequest;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use tokio::process::Command;

/// Runs the tool, and returns its exit code and standard output.
async fn run(cluster: &TestCluster, paths: &[&Path]) -> Result<(i32, String)> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sqllogictest"));
    command
        .args(paths)
        .args(["--endpoints", &cluster.endpoints().join(",")]);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let ended = command.spawn()?.wait_with_output();
    let output = tokio::time::timeout(Duration::from_secs(120), ended)
        .await
        .context("it takes over 120 s")??;
    let errors = String::from_utf8_lossy(&output.stderr);
    Ok((
        output.status.code().context("it was killed")?,
        String::from_utf8(output.stdout)? + &errors,
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_what_differs_is_shown() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("sql_logic");
    let (code, output) = run(&cluster, &[&folder]).await?;
    assert_eq!(code, 0, "{output}");
    let totals = "5 files, 128 records: 0 different, 0 alike and not as the file says, 0 not \
                  compared; 0 files failed";
    assert!(output.contains(totals), "{output}");

    let write = |name: &str, text: &str| -> Result<PathBuf> {
        let path = cluster.directory()?.join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    };
    // Two random numbers of 128 bits always differ, so the tool must report a difference.
    let random = "statement ok\n\
                  CREATE TABLE t (x)\n\n\
                  query TI nosort\n\
                  SELECT hex(randomblob(16)), 5\n\
                  ----\n\
                  x\n\
                  5\n";
    let otherwise = "query I nosort\n\
                     SELECT 1\n\
                     ----\n\
                     2\n\n\
                     statement ok\n\
                     ATTACH 'x' AS y\n\n\
                     statement ok\n\
                     VACUUM\n\n\
                     statement ok\n\
                     PRAGMA writable_schema = 1\n\n\
                     statement ok\n\
                     CREATE TABLE a (x); CREATE TABLE b (x)\n\n\
                     query I\n\
                     SELECT count(*) FROM a, b\n\
                     ----\n\
                     0\n\n\
                     statement ok\n\
                     CREATE TEMP TABLE c (x)\n\n\
                     statement ok\n\
                     INSERT INTO c SELECT 1\n";
    let random = write("random.test", random)?;
    let otherwise = write("otherwise.test", otherwise)?;
    let (code, output) = run(&cluster, &[&random, &otherwise]).await?;
    assert_eq!(code, 1, "{output}");
    let totals = "2 files, 10 records: 1 different, 1 alike and not as the file says, 2 not \
                  compared; 0 files failed";
    for expected in [
        totals,
        "random.test:4: SELECT hex(randomblob(16)), 5\n  cirrus: 1 rows, 2 columns: [Text(\"",
        "  sqlite: 1 rows, 2 columns: [Text(\"",
        "otherwise.test:1: SELECT 1\n  both: 1 rows, 1 columns: [Integer(1)]",
        "AS y\nSQL_NOT_ALLOWED: ",
        "PRAGMA writable_schema = 1\nSQL_NOT_ALLOWED: ",
    ] {
        assert!(
            output.contains(expected),
            "{expected:?} is missing in\n{output}"
        );
    }

    // An invalid file causes an error instead of being skipped.
    let broken = write("broken.test", "query I nosort\n")?;
    let (code, output) = run(&cluster, &[&broken]).await?;
    assert!(
        code == 2 && output.contains("FAILED: parse error at"),
        "{code}: {output}"
    );
    let (code, output) = run(&cluster, &[&folder.join("nowhere")]).await?;
    assert!(code == 2 && output.contains("nowhere"), "{code}: {output}");

    let left = cluster
        .node(1)?
        .sql
        .clone()
        .list(SqlListRequest::default())
        .await?
        .into_inner();
    assert!(
        left.databases.is_empty(),
        "the databases are left: {left:?}"
    );
    Ok(())
}
