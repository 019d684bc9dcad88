//! The status, the metrics and the log show what is wrong, and the remedies that they name work.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use cirrus_tests::cluster::{ClusterOptions, TestCluster, cirrus_binary};
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::loose_node::LooseNode;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

pub(crate) async fn wait_for_warning(
    cluster: &TestCluster,
    text: &str,
    is_there: bool,
) -> Result<()> {
    eventually("the warnings change", async || {
        let status: Value = serde_json::from_str(&cluster.http_get(1, "/v1/status").await?.1)?;
        ensure!(
            status["warnings"].to_string().contains(text) == is_there,
            "{status}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_that_differs_is_named_and_one_setting_ends_the_difference() -> TestResult {
    const WARNING: &str = "limits.value_bytes is 2000 on node 3, but 1048576 on nodes 1 and 2";
    let mut cluster = TestCluster::three_nodes().await?;
    let cirrus = cluster.command_line();
    cluster
        .reconfigure(3, "[limits]\nvalue_bytes = 2000")
        .await?;
    wait_for_warning(&cluster, WARNING, true).await?;

    cirrus
        .succeeds(&[
            "cluster",
            "settings",
            "set",
            "limits.value_bytes",
            "1500000",
        ])
        .await?;
    cluster.kill9(3).await?;
    cluster.restart(3).await?;
    wait_for_warning(&cluster, "limits.value_bytes", false).await?;
    for node in cluster.all_nodes()? {
        eventually("a large value is stored", async || {
            Ok(node.put("large", vec![7; 1_500_000]).await?)
        })
        .await?;
        assert!(
            node.put("large", vec![7; 1_500_001])
                .await
                .is_err_and(|error| error.message().contains("1500000"))
        );
    }
    assert!(
        cirrus
            .fails(&["cluster", "settings", "set", "moves_max", "0"])
            .await?
            .contains("must be 1 to 64, not 0")
    );
    assert_eq!(
        cirrus
            .succeeds(&["cluster", "settings", "get", "limits.value_bytes"])
            .await?,
        "1500000\n"
    );
    assert_eq!(
        cirrus
            .json(&["cluster", "settings", "rollback", "0"])
            .await?["version"],
        2
    );
    wait_for_warning(&cluster, WARNING, true).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotated_log_is_reopened_and_a_watch_outlives_a_restart() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let mut watch = Command::new(cirrus_binary()?);
    watch.args([
        "status",
        "--watch",
        "-o",
        "json",
        "--endpoints",
        &cluster.endpoint(1)?,
    ]);
    let mut watch = watch.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(watch.stdout.take().context("a pipe")?).lines();
    lines.next_line().await?.context("a first status")?;

    let log = cluster.directory()?.join("own.log");
    cluster
        .reconfigure(1, &format!("zone = \"moved\"\n[log]\nfile = {log:?}"))
        .await?;
    std::fs::rename(&log, log.with_extension("1"))?;
    cluster.hang_up(1)?;
    eventually("the log is reopened", async || {
        ensure!(std::fs::read_to_string(&log)?.contains("reopened the log"));
        ensure!(
            lines
                .next_line()
                .await?
                .context("the watch has ended")?
                .contains("moved")
        );
        Ok(())
    })
    .await?;
    assert!(
        cluster.metric(1, "cirrus_log_segments").await? >= 1.0,
        "the log's metrics are there after a restart"
    );
    Ok(())
}

#[tokio::test]
async fn a_low_limit_on_open_files_is_logged_at_the_start() -> TestResult {
    let directory = tempfile::tempdir()?;
    let mut command = std::process::Command::new("sh");
    command
        .args(["-c", "ulimit -n 1000 && exec \"$@\"", "sh"])
        .arg(cirrus_binary()?)
        .current_dir(directory.path());
    command.args([
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--http-listen",
        "127.0.0.1:0",
        "--shards",
        "1",
    ]);
    LooseNode::start_command(directory.path(), "node", command)?
        .until_it_logs("raise it (ulimit -n)")
        .await?;
    Ok(())
}

/// Waits until the metric of node 1 shows a condition.
async fn wait_for_condition(cluster: &TestCluster, condition: &str) -> Result<()> {
    let label = format!("condition=\"{condition}\"");
    eventually(&format!("the metric shows {condition}"), async || {
        let (_, metrics) = cluster.http_get(1, "/metrics").await?;
        let holds = |line: &str| line.contains(&label) && line.ends_with(" 1");
        ensure!(metrics.lines().any(holds), "{metrics}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_operators_learn_whose_certificate_expires() -> TestResult {
    let cluster = TestCluster::secure(1, 1, "").await?;
    let cirrus = cluster.command_line();
    cluster.account("webshop", &["allow read,write"]).await?;
    let files = cluster.certificates("webshop")?.display().to_string();
    let issue = ["cert", "issue", "webshop", &files, "--ttl", "1h"];
    cirrus.succeeds(&issue).await?;

    let webshop = CommandLine {
        environment: vec![("CIRRUS_CREDENTIALS".to_owned(), files)],
        ..cluster.command_line()
    };
    let public = webshop.succeeds(&["status", "-o", "json"]).await?;
    assert!(!public.contains("webshop"), "{public}");

    let status = cirrus.succeeds(&["status"]).await?;
    let names_it = |line: &str| {
        line.contains("account webshop") && line.ends_with("[client_certificate_expiring]")
    };
    assert!(status.lines().any(names_it), "{status}");
    Ok(wait_for_condition(&cluster, "client_certificate_expiring").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_expired_certificate_is_live_but_not_ready() -> TestResult {
    const EXPIRY: &str = "cirrus_certificate_expiry_timestamp_seconds";
    let mut cluster = TestCluster::secure(1, 1, "").await?;
    let long_lived_until = cluster.metric(1, EXPIRY).await?;
    let short_lived = "[tls]\ncertificate_lifetime_ms = 6000";
    cluster.reconfigure(1, short_lived).await?;
    eventually("the node has a short-lived certificate", async || {
        ensure!((1.0..long_lived_until).contains(&cluster.metric(1, EXPIRY).await?));
        Ok(())
    })
    .await?;

    let config = cluster.directory()?.join("no-renewal.toml");
    std::fs::write(&config, "[tls]\ncertificate_lifetime_ms = 0")?;
    cluster.stop(1).await?;
    cluster.set_program(
        1,
        &cirrus_binary()?,
        &["--config", &config.to_string_lossy()],
    )?;
    cluster.start_again(1)?;

    wait_for_condition(&cluster, "certificate_expired").await?;
    eventually("the node says why it is not ready", async || {
        let (code, reason) = cluster.http_get(1, "/readyz").await?;
        ensure!(code == 503 && reason.contains("expired"), "{reason}");
        Ok(())
    })
    .await?;
    assert_eq!(cluster.http_get(1, "/livez").await?.0, 200);
    Ok(())
}
