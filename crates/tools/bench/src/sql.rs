//! `cirrus bench sql`: measures a cluster in which each of many users has a database. With
//! `--compare`, also measures plain SQLite, with one file for each user.
//!
//! ```text
//! create the databases ─► (with --dev: restart the cluster) ─► sizes on disk ─► first read of each database
//!   ─► reads of a few open databases ─► writes, for each number of active databases
//! ```
//!
//! Every system gets the same databases, rows, reads and writes, in the same loop (`databases.rs`).
//! These differences remain:
//!
//! | | Cirrus | plain SQLite |
//! | --- | --- | --- |
//! | where | over gRPC, on three nodes | in the bench's process, on one disk |
//! | a write is durable | on a quorum of the nodes | with `synchronous=FULL`: first with a rollback journal, then with a write-ahead log |
//! | creating the databases | durable, like any other write | not synced one by one, but once at the end |
//! | first read | linearizable; with `--dev`, of a database that no node has open | opens the file, reads, closes it; the kernel's cache is kept |
//! | open databases | as many as fit into `sql.open_bytes` | 20,000, unless the system allows fewer open files |

mod address_book;
mod cirrus;
mod databases;
mod disk;
mod own_cluster;
mod plain;
mod report;

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use tempfile::TempDir;

use self::cirrus::CirrusDatabases;
use self::databases::{Databases, Filled, fill, read_each_once, read_open, write};
use self::disk::ClusterDisk;
use self::own_cluster::OwnCluster;
use self::plain::{Journal, PlainFiles};
pub use self::report::{IdleSize, Reads, SqlReport, SystemReport, Writing};
use crate::arguments::{Peer, SqlArgs};
use crate::driver::cirrus::CirrusDriver;
use crate::target::Target;

/// How long to wait for RocksDB's background work before the sizes are measured anyway.
const SETTLE_BOUND: Duration = Duration::from_secs(60);

/// Runs the measurements that the arguments ask for. Ends early with an error if the program is
/// interrupted. Dropping the returned folder removes it, which may take a minute or more, so show
/// the report first.
pub(crate) async fn measure(
    args: &SqlArgs,
    endpoints: &[String],
) -> anyhow::Result<(SqlReport, Option<TempDir>)> {
    check(args)?;
    let scratch = match &args.scratch_dir {
        Some(parent) => Some(create_scratch(parent)?),
        None => None,
    };
    let path = scratch.as_ref().map(TempDir::path);
    tokio::select! {
        measured = measure_all(args, endpoints, path) => measured.map(|report| (report, scratch)),
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            anyhow::bail!("interrupted")
        }
    }
}

/// Creates a new folder in `parent` for the run's data.
fn create_scratch(parent: &Path) -> anyhow::Result<TempDir> {
    std::fs::create_dir_all(parent).with_context(|| format!("creating {}", parent.display()))?;
    tempfile::Builder::new()
        .prefix("cirrus-bench-sql-")
        .tempdir_in(parent)
        .with_context(|| format!("creating a folder in {}", parent.display()))
}

fn check(args: &SqlArgs) -> anyhow::Result<()> {
    anyhow::ensure!(args.seconds > 0.0, "--seconds must be above 0");
    for active in &args.active {
        let databases = args.databases;
        anyhow::ensure!(
            *active <= databases,
            "--active {active} is above --databases {databases}"
        );
    }
    Ok(())
}

/// Measures Cirrus, and then plain SQLite if the arguments ask for it.
async fn measure_all(
    args: &SqlArgs,
    endpoints: &[String],
    scratch: Option<&Path>,
) -> anyhow::Result<SqlReport> {
    let mut report = measure_cirrus(args, endpoints, scratch).await?;
    if let (Some(Peer::Sqlite), Some(scratch)) = (args.compare, scratch) {
        let root = scratch.join("sqlite");
        let journal = measure_plain_with_journal(args, &root).await?;
        let wal = measure_plain_with_wal(args, &root).await?;
        report.systems.extend([journal, wal]);
    }
    Ok(report)
}

/// Measures the cluster at `endpoints` or, with `--dev`, a new one in `scratch`.
async fn measure_cirrus(
    args: &SqlArgs,
    endpoints: &[String],
    scratch: Option<&Path>,
) -> anyhow::Result<SqlReport> {
    let dev_directory = match scratch {
        Some(scratch) if args.dev => Some(scratch.join("cluster")),
        _ => None,
    };
    let mut dev_cluster = match &dev_directory {
        Some(directory) => Some(OwnCluster::start(directory).await?),
        None => None,
    };
    let endpoints = match &dev_cluster {
        Some(cluster) => cluster.endpoints(),
        None => Target::cirrus(endpoints)?.endpoints,
    };
    let mut databases = connect(args, &endpoints).await?;
    let status = databases.client().admin().status().await?;
    let nodes = status.nodes.len();

    let mut cirrus = SystemReport::new("cirrus");
    let before = disk::of_cluster(databases.client()).await?;
    let filled = fill(&databases, "cirrus · filling", args).await?;
    cirrus.filled(filled, args.databases);

    // After a restart, all data is on disk, and no database is open.
    if let Some(cluster) = &mut dev_cluster {
        drop(databases);
        cluster.restart().await?;
        databases = connect(args, &endpoints).await?;
    }

    let after = disk::settled(databases.client(), SETTLE_BOUND).await?;
    cirrus.idle = idle_size(args, filled, before, after, replicas(&status));
    if let Some(idle) = &mut cirrus.idle {
        idle.uncompressed_bytes = Some(disk::stored_bytes_each(databases.client()).await?);
        if let Some(directory) = &dev_directory {
            let total = disk::of_nodes(directory)?;
            idle.log_bytes = Some(total.log_bytes / nodes as u64);
            idle.snapshot_bytes = Some(total.snapshot_bytes / nodes as u64);
        }
    }

    measure_first_reads(args, &databases, &mut cirrus).await?;
    measure_open_databases(args, &databases, &mut cirrus).await?;
    drop(databases);
    if let Some(cluster) = &mut dev_cluster {
        cluster.stop().await?;
    }

    Ok(SqlReport {
        nodes,
        // The catalog is no data shard.
        shards: status.shards.len().saturating_sub(1),
        databases: args.databases,
        rows: args.rows,
        clients: args.clients,
        seconds: args.seconds,
        restarted: dev_cluster.is_some(),
        systems: vec![cirrus],
        endpoints,
    })
}

async fn connect(args: &SqlArgs, endpoints: &[String]) -> anyhow::Result<CirrusDatabases> {
    let patience = Duration::from_secs_f64(args.connect_seconds);
    let driver =
        CirrusDriver::connect(endpoints, &args.credentials, args.connections, patience).await?;
    CirrusDatabases::new(driver, args.rows).await
}

/// Returns the number of replicas of each data shard. It is at least 1, since sizes are divided by
/// it.
fn replicas(status: &cirrus_proto::v1::StatusResponse) -> usize {
    // The first shard is the catalog.
    let data_shards = status.shards.iter().skip(1);
    let counts = data_shards.map(|shard| shard.voters.len() + shard.learners.len());
    counts.max().unwrap_or(1).max(1)
}

/// Returns the average disk space that a database takes on each replica.
fn idle_size(
    args: &SqlArgs,
    filled: Filled,
    before: ClusterDisk,
    after: ClusterDisk,
    replicas: usize,
) -> Option<IdleSize> {
    // If some databases already existed, the cluster's growth does not include their size.
    if filled.created < args.databases {
        return None;
    }
    let each = |bytes: u64| bytes as f64 / f64::from(args.databases) / replicas as f64;
    Some(IdleSize {
        disk_bytes: each(after.state_bytes.saturating_sub(before.state_bytes)),
        unflushed_memory_bytes: each(after.memory_bytes.saturating_sub(before.memory_bytes)),
        ..IdleSize::default()
    })
}

async fn measure_first_reads<D: Databases>(
    args: &SqlArgs,
    databases: &D,
    report: &mut SystemReport,
) -> anyhow::Result<()> {
    let title = format!("{} · first read of each database", report.system);
    let cold = read_each_once(databases, &title, args).await?;
    report.read_cold = Some(Reads::new(&cold));
    Ok(())
}

/// Measures reads of open databases, and then writes.
async fn measure_open_databases<D: Databases>(
    args: &SqlArgs,
    databases: &D,
    report: &mut SystemReport,
) -> anyhow::Result<()> {
    let title = format!("{} · reads of open databases", report.system);
    let open = read_open(databases, &title, args).await?;
    report.read_open = Some(Reads::new(&open));

    for &active in &args.active {
        let title = format!("{} · writes in {active} databases", report.system);
        let written = write(databases, &title, active, args).await?;
        report.writes.push(Writing::new(active, &written));
    }
    Ok(())
}

/// About as many small databases as a node with 16 GiB keeps open.
const OPEN_FILES_MAX: usize = 20_000;

/// The `connections_max` with which each request opens its file, and closes it again.
const NO_OPEN_FILES: usize = 0;

/// Creates the files, and measures them with a rollback journal.
async fn measure_plain_with_journal(args: &SqlArgs, root: &Path) -> anyhow::Result<SystemReport> {
    let mut report = SystemReport::new("sqlite");
    let closed_files = plain_files(args, root, NO_OPEN_FILES, Journal::Delete)?;
    let filled = fill(&closed_files, "sqlite · filling", args).await?;
    sync_disk().await?;
    report.filled(filled, args.databases);

    let bytes = disk::of_directory(root, &|_| true)?;
    report.idle = Some(IdleSize {
        disk_bytes: bytes as f64 / f64::from(args.databases),
        ..IdleSize::default()
    });

    measure_first_reads(args, &closed_files, &mut report).await?;

    let open_files = plain_files(args, root, OPEN_FILES_MAX, Journal::Delete)?;
    report.connections_max = Some(open_files.connections_max());
    measure_open_databases(args, &open_files, &mut report).await?;
    Ok(report)
}

/// Switches the existing files to write-ahead logs, and measures them again.
async fn measure_plain_with_wal(args: &SqlArgs, root: &Path) -> anyhow::Result<SystemReport> {
    // Filling a database that exists only changes its kind of journal.
    let closed_files = plain_files(args, root, NO_OPEN_FILES, Journal::Wal)?;
    let title = "sqlite · write-ahead logs";
    fill(&closed_files, title, args).await?;
    drop(closed_files);
    sync_disk().await?;

    let mut report = SystemReport::new("sqlite wal");
    let open_files = plain_files(args, root, OPEN_FILES_MAX, Journal::Wal)?;
    report.connections_max = Some(open_files.connections_max());
    measure_open_databases(args, &open_files, &mut report).await?;

    // Forget the connections. Closing them would copy each write-ahead log into its database, just
    // before both files are removed.
    std::mem::forget(open_files);
    Ok(report)
}

fn plain_files(
    args: &SqlArgs,
    root: &Path,
    connections_max: usize,
    journal: Journal,
) -> anyhow::Result<PlainFiles> {
    PlainFiles::new(root, args.databases, args.rows, connections_max, journal)
}

async fn sync_disk() -> anyhow::Result<()> {
    tokio::task::spawn_blocking(plain::sync)
        .await
        .context("syncing the disk")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::arguments::{BenchArgs, BenchCommand};

    fn parse(line: &str) -> Result<SqlArgs, clap::Error> {
        #[derive(clap::Parser)]
        struct Program {
            #[command(flatten)]
            bench: BenchArgs,
        }
        let program = <Program as clap::Parser>::try_parse_from(
            ["bench", "sql"].into_iter().chain(line.split_whitespace()),
        )?;
        let BenchCommand::Sql(args) = program.bench.command else {
            panic!("another command")
        };
        Ok(args)
    }

    #[test]
    fn arguments_have_the_defaults_that_the_documentation_tells() {
        let args = parse("").unwrap();
        assert_eq!(
            (args.databases, args.clients, &args.active[..]),
            (100_000, 64, &[100, 10_000, 100_000][..])
        );
        assert!(!args.dev && args.compare.is_none());
        check(&args).unwrap();
        let args = parse("--databases 500 --active 10,500 --compare sqlite --dev --scratch-dir /x")
            .unwrap();
        assert_eq!(
            (args.active, args.compare),
            (vec![10, 500], Some(Peer::Sqlite))
        );
    }

    #[test]
    fn what_cannot_be_measured_is_refused() {
        for line in [
            "--dev",
            "--compare sqlite",
            "--databases 0",
            "--active 0",
            "--active 1,x",
            "--rows 0",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
        let problem = check(&parse("--databases 500 --active 100,501").unwrap())
            .unwrap_err()
            .to_string();
        assert_eq!(problem, "--active 501 is above --databases 500");
        assert!(check(&parse("--databases 5 --active 5 --seconds 0").unwrap()).is_err());
    }

    #[test]
    fn a_size_is_told_for_each_replica_and_only_of_databases_that_this_run_made() {
        let args = parse("--databases 1000 --active 1").unwrap();
        let before = ClusterDisk {
            state_bytes: 5_000,
            memory_bytes: 0,
        };
        let after = ClusterDisk {
            state_bytes: 6_005_000,
            memory_bytes: 3_000,
        };
        let took = Duration::from_secs(1);
        let idle = idle_size(
            &args,
            Filled {
                took,
                created: 1000,
            },
            before,
            after,
            3,
        )
        .unwrap();
        assert_eq!(
            (idle.disk_bytes, idle.unflushed_memory_bytes),
            (2000.0, 1.0)
        );
        assert!(idle_size(&args, Filled { took, created: 999 }, before, after, 3).is_none());
    }
}
