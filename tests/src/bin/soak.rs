//! Implements `scripts/ci/soak`, which runs a cluster of real processes for hours while nodes fail,
//! and checks that nothing is lost, that all replicas stay identical, and that memory, open files
//! and disk space stay within bounds.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_tests::checker::{Verdict, check};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::workload::{Access, COUNTER_LIBRARY, Mix, Workload};
use clap::Parser;
use rand::Rng as _;
use tokio::time::Instant;

/// How long the clients work before a round's history is checked.
const ROUND: Duration = Duration::from_secs(60);
/// This node never fails, so that its memory shows whether it grows.
const STEADY: u64 = 3;
/// Small logs and buffers, so that their sizes are steady after a third of an hour.
const CONFIG: &str = "
[replication]
snapshot_log_mib = 4
keep_log_mib = 4

[storage]
block_cache_mib = 16
write_buffer_mib = 16
";
/// How much more memory the steady node may use at the end than after a third of the time.
const GROWTH_MAX: f64 = 1.15;
/// How many more files it may have open.
const FILES_GROWTH_MAX: usize = 32;

/// Runs a cluster for hours while nodes fail.
///
/// Exit status: 0 if everything was as promised, and 1 otherwise.
#[derive(Debug, Parser)]
#[command(name = "soak")]
struct Arguments {
    /// How long to run, in hours, for example 0.5.
    #[arg(value_name = "HOURS")]
    hours: f64,
}

/// What the steady node used at the end of a round.
struct Usage {
    resident_bytes: u64,
    open_files: usize,
    disk_bytes: u64,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 1)]
async fn main() -> ExitCode {
    let Arguments { hours } = Arguments::parse();
    match run(Duration::from_secs_f64(
        hours.clamp(0.01, 10_000.0) * 3600.0,
    ))
    .await
    {
        Ok(()) => {
            say("Nothing was lost, and nothing grew.");
            ExitCode::SUCCESS
        }
        Err(error) => {
            say(&format!("FAILED: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

#[allow(clippy::print_stdout)]
fn say(text: &str) {
    println!("{text}");
}

async fn run(lasts: Duration) -> Result<()> {
    let options = ClusterOptions {
        shards: 4,
        network: true,
        config: CONFIG.to_owned(),
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    cluster.node(1)?.upload("counter", COUNTER_LIBRARY).await?;
    let started = Instant::now();
    let mut usages: Vec<Usage> = Vec::new();
    let mut operations = 0;
    let mut faults = BTreeMap::<&str, u32>::new();
    say("   time  operations  faults  memory MiB  open files  disk MiB");
    while started.elapsed() < lasts {
        operations += round(&mut cluster, &mut faults).await?;
        cluster
            .identical_replicas(vec![])
            .await
            .context("after a round")?;
        let usage = Usage {
            resident_bytes: cluster.resident_bytes(STEADY)?,
            open_files: cluster.open_files(STEADY)?,
            disk_bytes: bytes_in(cluster.data_directory(STEADY)?)?,
        };
        say(&format!(
            "{:>5} s  {operations:>10}  {:>6}  {:>10}  {:>10}  {:>8}",
            started.elapsed().as_secs(),
            faults.values().sum::<u32>(),
            usage.resident_bytes >> 20,
            usage.open_files,
            usage.disk_bytes >> 20,
        ));
        usages.push(usage);
    }
    say(&format!("Faults: {faults:?}"));
    check_growth(&usages)
}

/// Lets clients work while nodes fail, and checks what they saw.
async fn round(
    cluster: &mut TestCluster,
    faults: &mut BTreeMap<&'static str, u32>,
) -> Result<usize> {
    // Each round uses the same keys, so that the data does not grow.
    let keys: Vec<String> = (0..64).map(|number| format!("key-{number}")).collect();
    let client = cluster.client(true).await?;
    for key in &keys {
        client.delete(key.clone()).await?;
    }
    let workload = Workload {
        clients: 16,
        keys: keys.clone(),
        mix: Mix::ALL,
        pause: Duration::from_millis(10),
    };
    let running = workload.start(Access::Client(client));
    let ends = Instant::now() + ROUND;
    while Instant::now() < ends {
        running.wait_for_operations(500).await?;
        let node_id = rand::rng().random_range(1..STEADY);
        let lasting = Duration::from_millis(rand::rng().random_range(300..5000));
        let fault = match rand::rng().random_range(0..4) {
            0 => {
                cluster.kill9(node_id).await?;
                tokio::time::sleep(lasting).await;
                cluster.restart(node_id).await?;
                "killed"
            }
            1 => {
                cluster.stop(node_id).await?;
                cluster.restart(node_id).await?;
                "stopped"
            }
            2 => {
                cluster.pause(node_id)?;
                tokio::time::sleep(lasting).await;
                cluster.resume(node_id)?;
                "paused"
            }
            _ => {
                cluster.network()?.isolate(node_id);
                tokio::time::sleep(lasting).await;
                cluster.network()?.heal();
                "isolated"
            }
        };
        *faults.entry(fault).or_default() += 1;
    }
    cluster.wait_ready().await?;
    let recorder = running.finish(&keys, &cluster.node(STEADY)?).await?;
    match check(&recorder.history()) {
        Verdict::Linearizable => Ok(recorder.counts().0),
        Verdict::Violated(violation) => bail!("the history is not linearizable: {violation:?}"),
        Verdict::Undecided(violation) => bail!("found no legal order in time: {violation:?}"),
    }
}

/// Compares the usage at the end with the usage after a third of the time, when all caches are
/// filled.
fn check_growth(usages: &[Usage]) -> Result<()> {
    let third = usages.len() / 3;
    if third == 0 {
        return Ok(());
    }
    let most = |part: &[Usage], of: fn(&Usage) -> u64| part.iter().map(of).max().unwrap_or(0);
    let before = &usages[third..2 * third];
    let after = &usages[2 * third..];
    for (what, of) in [
        (
            "memory",
            (|usage| usage.resident_bytes) as fn(&Usage) -> u64,
        ),
        ("disk", |usage| usage.disk_bytes),
    ] {
        let before = most(before, of);
        let after = most(after, of);
        ensure!(
            after as f64 <= before as f64 * GROWTH_MAX,
            "the {what} grew from {before} to {after} bytes"
        );
    }
    let files = |part: &[Usage]| most(part, |usage| usage.open_files as u64) as usize;
    ensure!(
        files(after) <= files(before) + FILES_GROWTH_MAX,
        "open files: {} and later {}",
        files(before),
        files(after)
    );
    Ok(())
}

fn bytes_in(directory: &std::path::Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        // RocksDB removes files at any time.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        bytes += if metadata.is_dir() {
            bytes_in(&entry.path()).unwrap_or(0)
        } else {
            metadata.len()
        };
    }
    Ok(bytes)
}
