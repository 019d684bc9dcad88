//! Measures what a phase costs, and prints the table of all phases.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::disk_usage::bytes_in;
use tokio::time::Instant;

use crate::progress::say;

const MEGABYTE: u64 = 1_000_000;

/// The counters at the beginning of a phase.
pub(crate) struct Baseline {
    began: Instant,
    written_bytes: BTreeMap<u64, u64>,
    device_bytes: u64,
}

/// What one node has used during a phase.
pub(crate) struct NodeUsage {
    node_id: u64,
    peak_resident_bytes: u64,
    written_bytes: u64,
    /// The size of its data directory at the end.
    disk_bytes: u64,
}

impl Baseline {
    pub(crate) fn take(cluster: &TestCluster) -> Result<Baseline> {
        let mut written_bytes = BTreeMap::new();
        for node_id in cluster.awake() {
            cluster.reset_most_resident_bytes(node_id)?;
            written_bytes.insert(node_id, cluster.written_bytes(node_id)?);
        }
        Ok(Baseline {
            began: Instant::now(),
            device_bytes: device_bytes()?,
            written_bytes,
        })
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn device_bytes_since(&self) -> Result<u64> {
        Ok(device_bytes()? - self.device_bytes)
    }

    /// Returns what each of the nodes that run now has used since the baseline.
    pub(crate) fn usages(&self, cluster: &TestCluster) -> Result<Vec<NodeUsage>> {
        let mut usages = Vec::new();
        for node_id in cluster.awake() {
            // A node that has joined since then began at zero.
            let written_before = self.written_bytes.get(&node_id).copied().unwrap_or(0);
            usages.push(NodeUsage {
                node_id,
                peak_resident_bytes: cluster.most_resident_bytes(node_id)?,
                written_bytes: cluster.written_bytes(node_id)? - written_before,
                disk_bytes: bytes_in(cluster.data_directory(node_id)?)?,
            });
        }
        Ok(usages)
    }
}

/// Returns how many bytes all programs on this machine have written to block devices.
fn device_bytes() -> Result<u64> {
    let counters = std::fs::read_to_string("/proc/vmstat")?;
    let kibibytes: u64 = counters
        .lines()
        .find_map(|line| line.strip_prefix("pgpgout "))
        .context("no pgpgout")?
        .parse()?;
    Ok(kibibytes * 1024)
}

/// A phase's row in the table.
pub(crate) struct Row {
    pub(crate) phase: &'static str,
    pub(crate) duration: Duration,
    /// Those of the steady load's calls, in ascending order.
    pub(crate) latencies: Vec<Duration>,
    pub(crate) violations: usize,
    pub(crate) shards: u32,
    pub(crate) device_bytes: u64,
    pub(crate) nodes: Vec<NodeUsage>,
}

impl Row {
    fn line(&self) -> String {
        let p99 = self.latencies.get(self.latencies.len() * 99 / 100);
        let disk_bytes: u64 = self.nodes.iter().map(|node| node.disk_bytes).sum();
        let peak_bytes = self.nodes.iter().map(|node| node.peak_resident_bytes).max();
        let written: Vec<String> = self
            .nodes
            .iter()
            .map(|node| format!("{}:{}", node.node_id, node.written_bytes / MEGABYTE))
            .collect();

        format!(
            "{:<13}  {:>7}  {:>7}  {:>6}  {:>6}  {:>10}  {:>6}  {:>7}  {:>8}  {:>9}  {}",
            self.phase,
            self.duration.as_secs(),
            self.latencies.len(),
            milliseconds(p99),
            milliseconds(self.latencies.last()),
            self.violations,
            self.shards,
            disk_bytes / MEGABYTE,
            peak_bytes.unwrap_or(0) >> 20,
            self.device_bytes / MEGABYTE,
            written.join(" "),
        )
    }
}

fn milliseconds(latency: Option<&Duration>) -> String {
    match latency {
        Some(latency) => latency.as_millis().to_string(),
        None => "-".to_owned(),
    }
}

pub(crate) fn print_table(rows: &[Row]) {
    say(
        "phase          seconds    calls  p99 ms  max ms  violations  shards  disk MB  peak MiB  \
         device MB  node:MB written",
    );
    for row in rows {
        say(&row.line());
    }
}
