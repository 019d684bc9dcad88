//! The load generator, which compares the speed of Cirrus with that of other systems.
//!
//! This crate implements `cirrus bench`. `cirrus bench kv` sends requests from many clients to one
//! target. Each client has one request in flight or, with `--mode pipeline`, a fixed number of
//! them, and sends the next request when an answer arrives. A URL names the target, so that the
//! same program can measure different systems on the same machine:
//!
//! | target | protocol | connections |
//! | --- | --- | --- |
//! | `cirrus://` | `cirrus.v1` gRPC, by `cirrus-client` | `--connections` to each node, shared by all clients; each request goes to the leader of its key's shard |
//! | `etcd://` | `etcdserverpb` gRPC, sent as `cirrus-client` does | `--connections` to the leader, shared by all clients |
//! | `redis://` | RESP | one for each client, as is usual for Redis |
//! | `memcached://` | text | one for each client |
//!
//! With `--separate-connections`, the clients of Cirrus and etcd share nothing either.
//!
//! Reads are linearizable, and writes are as durable as the target is configured to make them.
//!
//! Invariants:
//! - Every target gets the same work: keys of equal length, drawn alike from the same set;
//!   incompressible values of the same size; and the same number of clients. A client's sequence of
//!   requests depends only on its number.
//! - Latency is measured from the moment when the driver gets the request until the answer has been
//!   decoded and checked. A read that finds no value is an error.
//! - No error is hidden: every error that a client's user would see is counted by kind, even during
//!   the warm-up, and shown. The bench itself retries nothing.
//! - An operation counts if it ended inside the measured window, which starts after the warm-up.
//!
//! With `--rate`, requests arrive at a fixed rate instead, to show how Cirrus copes with overload:
//! see `open_loop.rs`.
//!
//! `cirrus bench sql` fills a cluster with databases, and compares them with plain SQLite: see
//! `sql.rs`.
//!
//! A request's path: `workload` creates it, `load` times it, a `driver` sends it to the target,
//! `recorder` records how long it took, and `report` prints the results of all clients.

mod arguments;
mod cart;
mod driver;
mod format;
mod load;
mod open_loop;
mod recorder;
mod report;
mod sql;
mod target;
mod workload;

use std::future::Future;
use std::io::Write as _;

use anyhow::Context as _;
use arguments::BenchCommand;
pub use arguments::{BenchArgs, KvArgs, Mode, Peer, SqlArgs};
// Provides the C library behind `rusqlite`.
use cirrus_sqlite as _;
use driver::cirrus::CirrusDriver;
use driver::etcd::EtcdDriver;
use driver::memcached::MemcachedDriver;
use driver::redis::RedisDriver;
pub use recorder::ErrorTally;
pub use report::{Baseline, Latencies, Report};
pub use sql::{IdleSize, Reads, SqlReport, SystemReport, Writing};
pub use target::{System, Target};
pub use workload::Operation;

/// Runs `cirrus bench` and prints its result to standard output: a table, or JSON if `json` is set.
/// `endpoints` is the cluster to measure if the arguments name no other target.
///
/// # Errors
/// Fails if the target cannot be reached or prepared, if it does not support the operation, or if
/// no operation succeeded.
pub async fn run(
    args: BenchArgs,
    endpoints: Vec<String>,
    credentials: cirrus_client::Credentials,
    json: bool,
) -> anyhow::Result<()> {
    match args.command {
        BenchCommand::Kv(kv) => {
            let kv = KvArgs { credentials, ..kv };
            let target = match &kv.target {
                Some(target) => target.clone(),
                None => Target::cirrus(&endpoints)?,
            };
            if let Some(rate) = kv.rate {
                let threads = kv.threads;
                let measuring = async move { open_loop::measure(&kv, target, rate).await };
                let report = on_own_threads(threads, measuring).await?;
                print_result(&report, json)?;
                return report.require_success();
            }

            let report = measure(kv, target).await?;
            print_result(&report, json)?;
            report.require_success()
        }
        BenchCommand::Sql(sql) => {
            let sql = SqlArgs { credentials, ..sql };
            let threads = sql.threads;
            let measuring = async move { sql::measure(&sql, &endpoints).await };
            // The scratch folder is removed only after the report is shown, since that is slow.
            let (report, _scratch) = on_own_threads(threads, measuring).await?;
            print_result(&report, json)?;
            report.require_success()
        }
    }
}

/// Measures one operation. Transfers are followed by calls within one shard, as their baseline.
async fn measure(args: KvArgs, target: Target) -> anyhow::Result<Report> {
    on_own_threads(args.threads, async move {
        if args.operation != Operation::Transfer || args.skip_baseline {
            return measure_target(&args, target).await;
        }
        let transfers = measure_target(&args, target.clone()).await?;
        let call_args = KvArgs {
            operation: Operation::Call,
            ..args
        };
        let calls = measure_target(&call_args, target).await?;
        transfers.compared_with(calls)
    })
    .await
}

/// Measures on separate threads, so that the result does not depend on the caller's runtime.
async fn on_own_threads<R: Send + 'static>(
    threads: usize,
    measuring: impl Future<Output = anyhow::Result<R>> + Send + 'static,
) -> anyhow::Result<R> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("bench".to_owned())
        .spawn(move || {
            let outcome = runtime(threads).and_then(|runtime| {
                let report = runtime.block_on(measuring);
                // Connections that are still waiting for a hung peer must not keep the program from
                // ending.
                runtime.shutdown_background();
                report
            });
            // The receiver is gone only if the whole run was cancelled.
            drop(sender.send(outcome));
        })?;
    receiver
        .await
        .context("the benchmark's thread panicked; report this as a bug")?
}

/// Maximum number of blocking threads: enough for the maximum number of database clients, and a few
/// more. They are only started when needed.
const BLOCKING_THREADS: usize = 10_016;

fn runtime(threads: usize) -> anyhow::Result<tokio::runtime::Runtime> {
    let mut builder = match threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    if threads > 1 {
        builder.worker_threads(threads).thread_name("bench-worker");
    }
    // Each client of plain SQLite blocks a thread.
    builder.max_blocking_threads(BLOCKING_THREADS);
    builder
        .enable_all()
        .build()
        .context("starting the load generator's runtime")
}

async fn measure_target(args: &KvArgs, target: Target) -> anyhow::Result<Report> {
    target.system.require_support(args.operation, args.mode)?;
    anyhow::ensure!(
        args.idle_watchers + args.idle_live_queries == 0 || target.system == System::Cirrus,
        "--idle-watchers and --idle-live-queries: only for Cirrus, not {}",
        target.system
    );

    let plan = load::Plan::new(args)?;
    let measurement = match target.system {
        System::Cirrus => {
            let mut driver = CirrusDriver::connect(
                &target.endpoints,
                &args.credentials,
                args.connections,
                plan.patience,
            )
            .await?;
            if args.separate_connections {
                driver.separate_sessions();
            }
            load::run_on_cirrus(&driver, &plan, args).await?
        }
        System::Etcd => {
            let connections = if args.separate_connections {
                args.clients
            } else {
                args.connections
            };
            let driver = EtcdDriver::connect(&target.endpoints, connections, plan.patience).await?;
            load::run(&driver, &plan).await?
        }
        System::Redis => {
            let driver = RedisDriver::connect(&target.endpoints, plan.patience).await?;
            load::run(&driver, &plan).await?
        }
        System::Memcached => {
            let driver = MemcachedDriver::connect(&target.endpoints, plan.patience).await?;
            load::run(&driver, &plan).await?
        }
    };
    Ok(Report::new(args, target, &measurement))
}

/// Writes a result to standard output: as JSON if `json` is set, and otherwise for people.
fn print_result(result: &(impl serde::Serialize + ToString), json: bool) -> anyhow::Result<()> {
    let text = if json {
        serde_json::to_string_pretty(result)?
    } else {
        result.to_string()
    };
    writeln!(std::io::stdout().lock(), "{}", text.trim_end()).context("writing to standard output")
}
