//! The arguments of `cirrus serve` and `cirrus dev`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// This node's id: 1 or higher, and never reused in a cluster. With --join, the default is the
    /// id in the node's certificate. Without both, a node that has no data becomes node 1 of a
    /// new cluster, which others can join later.
    #[arg(long)]
    pub(crate) node_id: Option<u64>,
    /// The address on which the node listens for gRPC requests. [default: 127.0.0.1:7100]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) listen: Option<String>,
    /// The address on which the node listens for HTTP requests, including metrics and probes.
    /// [default: 127.0.0.1:7180]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) http_listen: Option<String>,
    /// The gRPC address at which clients and other nodes reach this node.
    /// [default: the address on which it listens]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,
    /// The node's data directory. [default: ./cirrus-data]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// gRPC addresses of the cluster's nodes, which may include this node's own. If this node has
    /// no data, it joins their cluster, or waits for `cirrus cluster init`.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,…")]
    pub(crate) join: Option<Vec<String>>,
    /// For clusters that are thrown away: create one without `cirrus cluster init`, whenever this
    /// many nodes without data have found each other through --join.
    #[arg(long, value_name = "N")]
    pub(crate) expect: Option<u32>,
    /// The directory with the node's certificate, from `cirrus cert init` or from your own
    /// authority. [default: tls in the data directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) tls_dir: Option<PathBuf>,
    /// What `cirrus node invite` has printed, or CIRRUS_INVITATION. With it, the node gets a
    /// certificate from those of --join.
    #[arg(long, value_name = "TEXT")]
    pub(crate) invitation: Option<String>,
    /// For a cluster of one node: at its first start, create its certificate and, in `admin` in the
    /// data directory, that of the administrator. Prints how to connect. Does nothing with
    /// --insecure.
    #[arg(long, conflicts_with_all = ["join", "tls_dir", "invitation"])]
    pub(crate) auto_tls: bool,
    /// Let anybody connect without TLS, even from other machines. Whoever reaches the node can then
    /// read and change everything.
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Encrypt the data at rest, and keep the cluster key in this directory. All nodes of a cluster
    /// need this from their first start on.
    #[arg(long, value_name = "DIR")]
    pub(crate) key_dir: Option<PathBuf>,
    /// Number of data shards, if this node creates a cluster. [default: 1]
    #[arg(long)]
    pub(crate) shards: Option<u32>,
    /// The node's failure zone, such as its rack. The replicas of a shard are spread over as many
    /// zones as possible.
    #[arg(long, value_name = "NAME")]
    pub(crate) zone: Option<String>,
    /// Has no effect. It is accepted so that a node of version 0.3 can keep its command line.
    #[arg(long, hide = true)]
    pub(crate) preserve_downgrade: bool,
    /// For tests: create a cluster at the previous feature level, as if it had just been upgraded.
    #[arg(long, hide = true)]
    pub(crate) found_unfinalized: bool,
    /// The memory that the node may use. The defaults of its caches follow it. [default: the limit
    /// of its container or service, or else the machine's memory]
    #[arg(long, value_name = "MIB")]
    pub(crate) memory_mib: Option<u64>,
    /// Number of threads that serve requests and replicate data. 0: one thread per processor, but
    /// only one if there are two processors. [default: 0]
    #[arg(long, value_name = "N")]
    pub(crate) worker_threads: Option<usize>,
    /// Has no effect. It is accepted so that a node of version 0.3 can keep its command line.
    #[arg(long, value_enum, hide = true, value_name = "POLICY")]
    pub(crate) scheduling: Option<SchedulingPolicy>,
    /// A TOML file with settings. CIRRUS_* environment variables override it, and flags override
    /// both.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Only check the configuration, and exit. This changes nothing, and also works while the node
    /// runs.
    #[arg(long)]
    pub(crate) check: bool,
    /// Stop when standard input ends, which happens when the parent process dies.
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    pub(crate) command: Option<DevCommand>,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) nodes: u16,
    /// The directory for the nodes' data and logs. To resume a cluster, use its directory again.
    #[arg(long, value_name = "DIR", default_value = ".cirrus-dev")]
    pub(crate) data_dir: PathBuf,
    /// The port from which the nodes' ports are counted: node 1 uses this port + 1 for gRPC and +
    /// 81 for HTTP, node 2 uses + 2 and + 82.
    #[arg(long, default_value_t = 7100, value_parser = clap::value_parser!(u16).range(1..=65_300))]
    pub(crate) base_port: u16,
    /// Number of data shards of a new cluster. [default: 1]
    #[arg(long)]
    pub(crate) shards: Option<u32>,
    /// Use TLS and roles. Your other commands use the credentials of the account `admin`.
    #[arg(long)]
    pub(crate) secure: bool,
    /// Encrypt the data at rest.
    #[arg(long)]
    pub(crate) encrypt: bool,
    /// How long to wait until the cluster is ready.
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    #[arg(value_parser = crate::moments::parse_duration)]
    pub(crate) wait: u64,
    /// The old name of --wait, in milliseconds.
    #[arg(long, hide = true, value_name = "MS", conflicts_with = "wait")]
    pub(crate) ready_timeout_ms: Option<u64>,
    /// Do not let other commands find this cluster by themselves. Scripts and tests should use
    /// this.
    #[arg(long)]
    pub(crate) unlisted: bool,
}

impl DevArgs {
    /// Returns how long to wait until the cluster is ready.
    pub(crate) fn wait_ms(&self) -> u64 {
        self.ready_timeout_ms.unwrap_or(self.wait)
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum DevCommand {
    /// Make the running `cirrus dev` start a node again that has ended, and wait until it answers.
    StartNode {
        /// The node's id.
        node: u64,
        /// The cluster's directory, if several run.
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
    /// Make the running `cirrus dev` stop a node, and wait until it has ended.
    StopNode {
        /// The node's id.
        node: u64,
        /// Send SIGKILL instead of SIGTERM, to see what a crash does.
        #[arg(long)]
        kill: bool,
        /// The cluster's directory, if several run.
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
    /// Print a JWT for an end user, as an identity provider would. Only this local cluster accepts
    /// it.
    Token(DevTokenArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DevTokenArgs {
    /// The end user's name, which becomes the claim `sub`.
    pub(crate) user: String,
    /// The end user's roles. They only matter with `cirrus dev --secure`.
    #[arg(long, value_delimiter = ',', value_name = "ROLE,…")]
    pub(crate) roles: Vec<String>,
    /// Further claims, for `caller().claims`.
    #[arg(long, value_name = "JSON", default_value = "{}")]
    pub(crate) claims: String,
    /// How long the token is valid.
    #[arg(long, value_name = "DURATION", default_value = "1day")]
    #[arg(value_parser = humantime::parse_duration)]
    pub(crate) ttl: Duration,
    /// The cluster's directory, if several run.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
}

/// How version 0.3 had the kernel schedule a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SchedulingPolicy {
    /// Like any other process.
    Normal,
    /// A thread that wakes up does not interrupt one that is running.
    Batch,
}

impl From<SchedulingPolicy> for cirrus_server::Scheduling {
    fn from(policy: SchedulingPolicy) -> Self {
        match policy {
            SchedulingPolicy::Normal => cirrus_server::Scheduling::Normal,
            SchedulingPolicy::Batch => cirrus_server::Scheduling::Batch,
        }
    }
}
