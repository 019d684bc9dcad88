//! The arguments of `cirrus serve` and `cirrus dev`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

// A doc comment would replace the subcommand's help.
#[expect(missing_docs)]
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// This node's id: 1 or higher, and never reused in a cluster. With --join, the default is the
    /// id in the node's certificate. Without --node-id and --join, a node that has no data becomes
    /// node 1 of a new cluster, which other nodes can join later.
    #[arg(long)]
    pub node_id: Option<u64>,
    /// The address on which the node listens for gRPC requests. [default: 127.0.0.1:7100]
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// The address on which the node listens for HTTP requests, including metrics and probes.
    /// [default: 127.0.0.1:7180]
    #[arg(long, value_name = "HOST:PORT")]
    pub http_listen: Option<String>,
    /// The gRPC address at which clients and other nodes reach this node. [default: the listen
    /// address]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// The node's data directory. [default: ./cirrus-data]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// gRPC addresses of the cluster's nodes, which may include this node's own. If this node has
    /// no data, it joins their cluster, or waits for `cirrus cluster init`.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,…")]
    pub join: Option<Vec<String>>,
    /// Create a cluster automatically, without `cirrus cluster init`, whenever this many empty
    /// nodes have found each other through --join. Use this option only for disposable clusters.
    #[arg(long, value_name = "N")]
    pub expect: Option<u32>,
    /// The directory with the node's TLS certificate, from `cirrus cert init` or from your own
    /// certificate authority. [default: tls in the data directory]
    #[arg(long, value_name = "DIR")]
    pub tls_dir: Option<PathBuf>,
    /// An invitation from `cirrus node invite`, with which this node gets its certificate from the
    /// nodes in --join. You can also set CIRRUS_INVITATION.
    #[arg(long, value_name = "TEXT")]
    pub invitation: Option<String>,
    /// Set up TLS automatically for a single-node cluster. At its first start, the node creates its
    /// own certificate, writes the administrator's credentials to `admin` in the data directory,
    /// and prints how to connect. Has no effect with --insecure.
    #[arg(long, conflicts_with_all = ["join", "tls_dir", "invitation"])]
    pub auto_tls: bool,
    /// Allow connections without TLS, even from other machines. Anyone who can reach the node can
    /// then read and change everything.
    #[arg(long)]
    pub insecure: bool,
    /// Enable encryption at rest, and keep the cluster key (the master key) in this directory.
    /// Every node of the cluster needs this option from its first start.
    #[arg(long, value_name = "DIR")]
    pub key_dir: Option<PathBuf>,
    /// Number of data shards, if this node creates a cluster. [default: 1]
    #[arg(long)]
    pub shards: Option<u32>,
    /// The node's failure zone, such as its rack. The replicas of a shard are spread over as many
    /// zones as possible.
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// For tests: create a cluster at the previous feature level, as if it had just been upgraded.
    #[arg(long, hide = true)]
    pub found_unfinalized: bool,
    /// The node's memory limit, from which the default cache sizes are derived. [default: the limit
    /// of the node's container or service, or else the machine's memory]
    #[arg(long, value_name = "MIB")]
    pub memory_mib: Option<u64>,
    /// Number of threads that serve requests and replicate data. 0 means one thread per CPU, but a
    /// single thread on a machine with two CPUs. [default: 0]
    #[arg(long, value_name = "N")]
    pub worker_threads: Option<usize>,
    /// A TOML configuration file. CIRRUS_* environment variables override the file, and flags
    /// override both.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Validate the configuration, and exit. The check changes nothing, and also works while the
    /// node is running.
    #[arg(long)]
    pub check: bool,
    /// Stop when standard input ends, which happens when the parent process dies.
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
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
    /// The base for the nodes' ports. With 7100, node 1 uses 7101 for gRPC and 7181 for HTTP, and
    /// node 2 uses 7102 and 7182.
    #[arg(long, default_value_t = 7100, value_parser = clap::value_parser!(u16).range(1..=65_300))]
    pub(crate) base_port: u16,
    /// Number of data shards of a new cluster. [default: 1]
    #[arg(long)]
    pub(crate) shards: Option<u32>,
    /// Enable TLS and access control. Your other commands use the credentials of the account
    /// `admin`.
    #[arg(long)]
    pub(crate) secure: bool,
    /// Encrypt the data at rest.
    #[arg(long)]
    pub(crate) encrypt: bool,
    /// How long to wait until the cluster is ready.
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    #[arg(value_parser = crate::moments::parse_duration)]
    pub(crate) wait: u64,
    /// Hide this cluster from automatic discovery by other `cirrus` commands. Recommended for
    /// scripts and tests.
    #[arg(long)]
    pub(crate) unlisted: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DevCommand {
    /// Restart a stopped node of the running `cirrus dev` cluster, and wait until the node
    /// responds.
    StartNode {
        /// The node's id.
        node: u64,
        /// The cluster's data directory. Needed only if several local clusters are running.
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
    /// Stop a node of the running `cirrus dev` cluster, and wait until the node has exited.
    StopNode {
        /// The node's id.
        node: u64,
        /// Send SIGKILL instead of SIGTERM, to simulate a crash.
        #[arg(long)]
        kill: bool,
        /// The cluster's data directory. Needed only if several local clusters are running.
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
    /// Print a test JWT for an end user, as an identity provider would. Only this local cluster
    /// accepts the JWT.
    Token(DevTokenArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DevTokenArgs {
    /// The end user's name, which becomes the claim `sub`.
    pub(crate) user: String,
    /// The end user's roles. Roles only matter with `cirrus dev --secure`.
    #[arg(long, value_delimiter = ',', value_name = "ROLE,…")]
    pub(crate) roles: Vec<String>,
    /// Additional claims, which procedures read from `caller().claims`.
    #[arg(long, value_name = "JSON", default_value = "{}")]
    pub(crate) claims: String,
    /// How long the token is valid.
    #[arg(long, value_name = "DURATION", default_value = "1day")]
    #[arg(value_parser = humantime::parse_duration)]
    pub(crate) ttl: Duration,
    /// The cluster's data directory. Needed only if several local clusters are running.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
}
