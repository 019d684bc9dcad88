//! The command line of `cirrus bench`.

use std::path::PathBuf;

use clap::builder::RangedU64ValueParser;
use serde::{Deserialize, Serialize};

use crate::target::Target;
use crate::workload::Operation;

/// Measures throughput and latency.
#[derive(Clone, Debug, clap::Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    pub(crate) command: BenchCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub(crate) enum BenchCommand {
    /// Measure puts, gets, scans, calls, queues, watchers or YCSB with many concurrent clients, on
    /// Cirrus or another system.
    Kv(KvArgs),
    /// Fill a cluster with SQLite databases, and measure their size and the speed of reads and
    /// writes.
    Sql(SqlArgs),
}

/// The arguments of `cirrus bench kv`.
#[derive(Clone, Debug, clap::Args)]
pub struct KvArgs {
    /// The credentials for Cirrus.
    #[arg(skip)]
    pub credentials: cirrus_client::Credentials,
    /// The operation that every client repeats.
    #[arg(long = "op", value_enum, default_value_t = Operation::Put)]
    pub operation: Operation,
    /// Number of clients. Each has one request in flight, or a window of them in pipeline mode.
    #[arg(long, default_value_t = 64,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=100_000))]
    pub clients: usize,
    /// Instead of clients that wait for their answers, let this many requests arrive each second,
    /// however the cluster copes (Cirrus only).
    #[arg(long, value_name = "N",
        conflicts_with_all = ["clients", "mode", "idle_watchers", "idle_live_queries"],
        value_parser = RangedU64ValueParser::<u64>::new().range(1..=10_000_000))]
    pub rate: Option<u64>,
    /// With --rate: the time after its arrival within which a request's answer is useful.
    #[arg(long, value_name = "MS", default_value_t = 1000, requires = "rate",
        value_parser = RangedU64ValueParser::<u64>::new().range(10..=60_000))]
    pub deadline_ms: u64,
    /// How long to measure, in seconds.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub seconds: f64,
    /// How long to run before measuring starts, in seconds.
    #[arg(long, default_value_t = 1.0, value_parser = seconds)]
    pub warmup_seconds: f64,
    /// Size of each value, in bytes. A cart has a fixed size.
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
    /// Number of different keys. All are used equally often, except by YCSB's workloads.
    #[arg(long, default_value_t = 10_000,
        value_parser = RangedU64ValueParser::<u64>::new().range(1..=1_000_000_000_000))]
    pub keys: u64,
    /// Do not store the keys first, since an earlier run with the same --keys and --value-bytes
    /// has.
    #[arg(long)]
    pub skip_load: bool,
    /// With --op transfer: do not measure calls afterwards, for comparison.
    #[arg(long)]
    pub skip_baseline: bool,
    /// Keep this many watchers open on one node, of prefixes that nobody writes (Cirrus only).
    #[arg(long, default_value_t = 0,
        value_parser = RangedU64ValueParser::<usize>::new().range(0..=1_000_000))]
    pub idle_watchers: usize,
    /// Keep this many live queries open on one node, each on the database of another user whom
    /// nobody writes (Cirrus only).
    #[arg(long, default_value_t = 0,
        value_parser = RangedU64ValueParser::<usize>::new().range(0..=1_000_000))]
    pub idle_live_queries: usize,
    /// The share of gets in `--op mixed`, in percent.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub get_percent: u8,
    /// The system to measure: cirrus://, etcd://, redis:// or memcached://, followed by host:port,…
    /// [default: Cirrus at --endpoints]
    #[arg(long)]
    pub target: Option<Target>,
    /// One request per call, or many over one stream (Cirrus only).
    #[arg(long, value_enum, default_value_t = Mode::Unary)]
    pub mode: Mode,
    /// Number of requests that each client keeps in flight in pipeline mode.
    #[arg(long, default_value_t = 256,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=1_000_000))]
    pub window: usize,
    /// Number of gRPC connections to each node of Cirrus, or to etcd's leader, shared by all
    /// clients.
    #[arg(long, default_value_t = 1,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=10_000))]
    pub connections: usize,
    /// Give each client connections of its own, as if it were a separate process. The clients of
    /// Redis and memcached always have their own.
    #[arg(long, conflicts_with_all = ["connections", "mode", "rate"])]
    pub separate_connections: bool,
    /// Number of threads of the load generator. If it shares a machine with the measured system,
    /// one thread disturbs that system least.
    #[arg(long, default_value_t = 1,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=1024))]
    pub threads: usize,
    /// How long to wait for the target to become ready, in seconds.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub connect_seconds: f64,
}

/// How a client sends its requests.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// One call per request, one request at a time.
    Unary,
    /// `KeyValue.Pipeline`: a window of requests in flight over streams.
    Pipeline,
}

/// The arguments of `cirrus bench sql`.
#[derive(Clone, Debug, clap::Args)]
pub struct SqlArgs {
    /// The credentials for Cirrus.
    #[arg(skip)]
    pub credentials: cirrus_client::Credentials,
    /// Number of databases to create. Each is one user's address book.
    #[arg(long, default_value_t = 100_000,
        value_parser = RangedU64ValueParser::<u32>::new().range(1..=100_000_000))]
    pub databases: u32,
    /// Initial number of contacts in each database.
    #[arg(long, default_value_t = 10,
        value_parser = RangedU64ValueParser::<u32>::new().range(1..=1000))]
    pub rows: u32,
    /// Number of clients that create the databases and write to them, each with one request in
    /// flight. Reads are sent one at a time.
    #[arg(long, default_value_t = 64,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=10_000))]
    pub clients: usize,
    /// Number of databases to write to, in random order. If you give several numbers, each is
    /// measured in turn.
    #[arg(long, value_delimiter = ',', value_name = "N,…", default_value = "100,10000,100000",
        value_parser = RangedU64ValueParser::<u32>::new().range(1..))]
    pub active: Vec<u32>,
    /// How long to measure each kind of read and each number of active databases, in seconds.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub seconds: f64,
    /// How long to write before measuring starts, in seconds.
    #[arg(long, default_value_t = 1.0, value_parser = seconds)]
    pub warmup_seconds: f64,
    /// Measure a new three-node cluster instead of the one at --endpoints. After the databases are
    /// created, it is restarted, so that all data is on disk and no database is open.
    #[arg(long, requires = "scratch_dir")]
    pub dev: bool,
    /// Also measure another kind of database in the same run, for comparison.
    #[arg(long, value_enum, requires = "scratch_dir")]
    pub compare: Option<Peer>,
    /// Directory for the data of --dev and --compare; must be on a disk. The data goes into a new
    /// folder, which is removed at the end.
    #[arg(long, value_name = "DIR")]
    pub scratch_dir: Option<PathBuf>,
    /// Number of gRPC connections to each node, shared by all clients.
    #[arg(long, default_value_t = 1,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=10_000))]
    pub connections: usize,
    /// Number of threads of the load generator. Plain SQLite uses one more for each client.
    #[arg(long, default_value_t = 1,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=1024))]
    pub threads: usize,
    /// How long to wait for the cluster to become ready, in seconds.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub connect_seconds: f64,
}

/// The kind of database with which Cirrus is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Peer {
    /// Plain SQLite, with one file for each user and synchronous=FULL.
    Sqlite,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.0..=86_400.0).contains(&seconds) => Ok(seconds),
        Ok(_) => Err("must be from 0 to 86400".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
