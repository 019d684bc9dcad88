//! The status, the metrics, the alerts and the log show what is wrong, and the remedies that they
//! name work.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use cirrus_tests::cluster::{ClusterOptions, TestCluster, cirrus_binary};
use cirrus_tests::command_line::{finish, provided_by};
use cirrus_tests::http::http_get;
use cirrus_tests::loose_node::LooseNode;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::{eventually, eventually_with_backoff};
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prometheus_accepts_the_metrics_the_dashboard_and_the_alerts() -> TestResult {
    let programs = provided_by("fetch-prometheus").await?;
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let shipped = tests.join("../docs/monitoring");
    let promtool = async |arguments: &[&str], input: &str| {
        let mut command = Command::new(programs.join("promtool"));
        command.args(arguments).current_dir(tests);
        let run = finish(command, input).await?;
        ensure!(run.code == 0, "{run:?}");
        Ok(run.output)
    };
    promtool(&["test", "rules", "alerts.yml"], "").await?;
    let mut cluster = TestCluster::three_nodes().await?;
    cluster.client(true).await?.put("key", "value").await?;
    promtool(
        &["check", "metrics"],
        &cluster.http_get(1, "/metrics").await?.1,
    )
    .await?;

    let spare = TestCluster::prepare(ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    })?;
    let address = spare.http_address(1)?;
    let directory = spare.directory()?;
    let config = serde_json::json!({
        "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
        "rule_files": [shipped.join("alerts.yml")],
        "scrape_configs": [{ "job_name": "cirrus", "static_configs": [{ "targets": [cluster.http_address(1)?, cluster.http_address(2)?] }] }],
    });
    std::fs::write(directory.join("prometheus.yml"), config.to_string())?;
    let mut prometheus = Command::new(programs.join("prometheus"));
    prometheus.args([
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        &format!("--web.listen-address={address}"),
    ]);
    let _running = prometheus
        .current_dir(directory)
        .kill_on_drop(true)
        .spawn()?;

    // Every panel has data, and every metric in the alerts exists before anything has gone wrong.
    let dashboard: Value =
        serde_json::from_str(&std::fs::read_to_string(shipped.join("dashboard.json"))?)?;
    let panels = dashboard["panels"]
        .as_array()
        .context("panels")?
        .iter()
        .map(|panel| panel["targets"][0]["expr"].as_str().unwrap_or("?"));
    let alerts = std::fs::read_to_string(shipped.join("alerts.yml"))?;
    let metrics = alerts
        .split(|letter: char| !letter.is_alphanumeric() && letter != '_')
        .filter(|word| word.starts_with("cirrus_"));
    for query in panels.chain(metrics) {
        eventually_with_backoff(&format!("{query} has data"), async || {
            ensure!(
                promtool(
                    &["query", "instant", &format!("http://{address}"), query],
                    ""
                )
                .await?
                .contains("=>")
            );
            Ok(())
        })
        .await?;
    }
    for (node_id, alert) in [(2, "CirrusReplicaMissing"), (3, "CirrusShardWithoutLeader")] {
        cluster.kill9(node_id).await?;
        eventually_with_backoff(&format!("{alert} is pending"), async || {
            let (_, alerts) = http_get(address, "/api/v1/alerts").await?;
            ensure!(
                alerts.contains(alert) && alerts.contains("CirrusNodeDown"),
                "{alerts}"
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}
