//! With a real Prometheus and the shipped rules, each state in which clients fail or backups stop
//! raises a critical alert, and a rolling restart raises none.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_tests::cluster::{ClusterOptions, Fault, TestCluster};
use cirrus_tests::command_line::{finish, provided_by};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::{PATIENCE, eventually_with_backoff};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::time::Instant;

/// How long a state must last until its critical alert fires.
const FIRES_AFTER: Duration = Duration::from_secs(60);

fn shipped(name: &str) -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.join("../docs/monitoring").join(name)
}

/// A Prometheus that scrapes all nodes of a cluster. Dropping it ends its process.
struct Prometheus {
    programs: PathBuf,
    address: SocketAddr,
    _process: Child,
    /// Holds the port and the directory.
    _spare: TestCluster,
}

impl Prometheus {
    async fn start(cluster: &TestCluster) -> Result<Prometheus> {
        let programs = provided_by("fetch-prometheus").await?;
        let spare = TestCluster::prepare(ClusterOptions {
            nodes: 1,
            ..ClusterOptions::default()
        })?;
        let address = spare.http_address(1)?;

        let mut targets = Vec::new();
        for node_id in cluster.node_ids() {
            targets.push(cluster.http_address(node_id)?);
        }
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": [shipped("alerts.yml")],
            "scrape_configs": [{ "job_name": "cirrus", "static_configs": [{ "targets": targets }] }],
        });
        let directory = spare.directory()?;
        std::fs::write(directory.join("prometheus.yml"), config.to_string())?;

        let process = Command::new(programs.join("prometheus"))
            .arg(format!("--web.listen-address={address}"))
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .current_dir(directory)
            .kill_on_drop(true)
            .spawn()?;
        let prometheus = Prometheus {
            programs,
            address,
            _process: process,
            _spare: spare,
        };
        let sees_all = format!("sum(up) == {}", targets.len());
        prometheus.wait_for(&sees_all).await?;
        Ok(prometheus)
    }

    async fn promtool(&self, arguments: &[&str], input: &str) -> Result<String> {
        let mut command = Command::new(self.programs.join("promtool"));
        command.args(arguments);
        command.current_dir(env!("CARGO_MANIFEST_DIR"));
        let run = finish(command, input).await?;
        ensure!(run.code == 0, "{run:?}");
        Ok(run.output)
    }

    /// Returns a line for each series of the result.
    async fn query(&self, query: &str) -> Result<String> {
        let url = format!("http://{}", self.address);
        let output = self
            .promtool(&["query", "instant", &url, query], "")
            .await?;
        Ok(output.trim().to_owned())
    }

    async fn wait_for(&self, query: &str) -> Result<()> {
        eventually_with_backoff(&format!("{query} has data"), async || {
            let result = self.query(query).await?;
            ensure!(result.contains("=>"), "{}", self.query("ALERTS").await?);
            Ok(())
        })
        .await
    }

    /// Waits until a critical alert with this label is pending, and then until it fires.
    async fn wait_for_critical(&self, label: &str) -> Result<()> {
        let labels = format!("severity='critical',{label}");
        self.wait_for(&format!("ALERTS{{{labels}}}")).await?;
        self.wait_for(&format!("ALERTS{{{labels},alertstate='firing'}}"))
            .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prometheus_accepts_the_metrics_the_dashboard_and_the_alerts() -> TestResult {
    let mut cluster = TestCluster::three_nodes().await?;
    cluster.client(true).await?.put("key", "value").await?;
    let prometheus = Prometheus::start(&cluster).await?;
    let (_, metrics) = cluster.http_get(1, "/metrics").await?;
    prometheus.promtool(&["check", "metrics"], &metrics).await?;
    let rule_tests = ["test", "rules", "alerts.yml"];
    prometheus.promtool(&rule_tests, "").await?;

    // Every panel has data, and every metric in the alerts exists before anything has gone wrong.
    let dashboard = std::fs::read_to_string(shipped("dashboard.json"))?;
    let dashboard: Value = serde_json::from_str(&dashboard)?;
    for panel in dashboard["panels"].as_array().context("no panels")? {
        let query = panel["targets"][0]["expr"].as_str().context("no query")?;
        prometheus.wait_for(query).await?;
    }
    let alerts = std::fs::read_to_string(shipped("alerts.yml"))?;
    let words = alerts.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    for metric in words.filter(|word| word.starts_with("cirrus_")) {
        prometheus.wait_for(metric).await?;
    }

    for (node_id, condition) in [(2, "replica_missing"), (3, "no_leader")] {
        cluster.kill9(node_id).await?;
        let pending = format!("ALERTS{{condition='{condition}'}}");
        prometheus.wait_for(&pending).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: waits for the rules' real delays"]
async fn a_rolling_restart_raises_none_and_a_lost_store_does() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        encrypted: true,
        ..ClusterOptions::default()
    })
    .await?;
    let cirrus = cluster.command_line();
    let store = cluster.directory()?.join("store");
    let url = store.display().to_string();
    cirrus.succeeds(&["backup", "create", &url]).await?;
    let prometheus = Prometheus::start(&cluster).await?;

    // The restarts go on for so long that an alert could fire.
    let began = Instant::now();
    while began.elapsed() < FIRES_AFTER * 3 / 2 {
        for node_id in cluster.node_ids() {
            cluster.stop(node_id).await?;
            cluster.restart(node_id).await?;
            cirrus.succeeds(&["put", "key", "value"]).await?;
        }
    }
    let seconds = (began.elapsed() + PATIENCE).as_secs();
    let fired = "ALERTS{severity='critical',alertstate='firing'}";
    let ever_fired = format!("count_over_time({fired}[{seconds}s])");
    assert_eq!(prometheus.query(&ever_fired).await?, "");

    std::fs::rename(&store, store.with_extension("gone"))?;
    cirrus.succeeds(&["put", "key", "in no backup"]).await?;
    let label = "condition='backups_stopped'";
    Ok(prometheus.wait_for_critical(label).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: waits for the rules' real delays"]
async fn full_disks_and_failed_disks_raise_one() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        faults: true,
        ..ClusterOptions::default()
    })
    .await?;
    let prometheus = Prometheus::start(&cluster).await?;

    for node_id in cluster.node_ids() {
        cluster.set_fault(node_id, Fault::DiskIsNearlyFull, true)?;
    }
    let label = "condition='disks_full'";
    prometheus.wait_for_critical(label).await?;

    // Only a write shows that a disk has failed.
    for node_id in cluster.node_ids() {
        cluster.set_fault(node_id, Fault::DiskIsNearlyFull, false)?;
    }
    cluster.set_fault(1, Fault::DiskFails, true)?;
    let cirrus = cluster.command_line();
    eventually_with_backoff("node 1 is not live", async || {
        let put = cirrus.run(&["put", "key", "value"]).await?;
        ensure!(put.code == 0, "{put:?}");
        ensure!(cluster.http_get(1, "/livez").await?.0 == 503);
        Ok(())
    })
    .await?;
    let label = "condition='node_failed'";
    Ok(prometheus.wait_for_critical(label).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: waits for the rules' real delays"]
async fn nodes_that_are_down_or_lack_their_keys_raise_one() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        encrypted: true,
        ..ClusterOptions::default()
    })
    .await?;
    cluster.client(true).await?.put("key", "value").await?;
    let prometheus = Prometheus::start(&cluster).await?;

    cluster.kill9(2).await?;
    cluster.kill9(3).await?;
    let label = "condition='no_leader'";
    prometheus.wait_for_critical(label).await?;

    cluster.kill9(1).await?;
    prometheus.wait_for("sum(up) == 0").await?;
    let label = "alertname='CirrusMajorityDown'";
    prometheus.wait_for_critical(label).await?;

    for node_id in cluster.node_ids() {
        std::fs::remove_dir_all(cluster.key_directory(node_id)?)?;
        cluster.start_again(node_id)?;
    }
    let label = "condition='keys_unavailable'";
    Ok(prometheus.wait_for_critical(label).await?)
}
