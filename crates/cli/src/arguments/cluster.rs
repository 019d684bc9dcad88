//! The arguments of `cirrus cluster` and `cirrus upgrade`.

use clap::{ArgGroup, Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster from nodes that were started with --join, and wait until they are ready.
    ///
    /// If one of the nodes belongs to a cluster, this changes nothing. Do not run it for nodes that
    /// have only lost their disks.
    Init {
        /// The nodes that hold the first replicas, besides the one that gets the request.
        /// [default: those in that node's --join]
        #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,…")]
        founders: Vec<String>,
        /// How long to wait for the nodes.
        #[arg(long, value_name = "DURATION", default_value = "1m")]
        #[arg(value_parser = crate::moments::parse_duration)]
        wait: u64,
    },
    /// Print the command line for a new node, and wait until it has joined and received its share
    /// of the data.
    Add(AddArgs),
    /// Move all leaders and replicas off a node, and say when it is safe to stop.
    Drain {
        /// The node's id.
        node: u64,
        /// Make the node active again. This also cancels a removal that is not complete.
        #[arg(long, conflicts_with = "accept_fewer_replicas")]
        cancel: bool,
        /// Go on even if the remaining nodes are too few for the replication factor.
        #[arg(long)]
        accept_fewer_replicas: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Stop all nodes at once. Their data stays, and the cluster continues when you start them.
    ///
    /// The exit status is 1 if a node could not be told. Containers that restart by themselves must
    /// be stopped with Docker or Kubernetes instead.
    Stop {
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Drain a node, which may be dead, and remove it for good.
    Remove {
        /// The node's id.
        node: u64,
        /// Make the node active again, unless its removal is complete.
        #[arg(long, conflicts_with = "accept_fewer_replicas")]
        cancel: bool,
        /// Go on even if the remaining nodes are too few for the replication factor.
        #[arg(long)]
        accept_fewer_replicas: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Give a node's replicas to another node, and remove it for good. The node may be dead.
    Replace {
        /// The id of the node that goes.
        node: u64,
        /// The id of the node that takes its place. It must have joined the cluster. Shards that it
        /// already holds go to other nodes.
        #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
        with: u64,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Split a shard in two, or split shards until there are as many as --to says. Shards cannot be
    /// merged again.
    Split(SplitArgs),
    /// Show the running and the coming moves and splits, with their reasons.
    Plan {
        /// Wait until nothing is left to move or to split.
        #[arg(long)]
        wait: bool,
    },
    /// Show a key's slot and shard, and the nodes that hold it.
    Locate {
        /// The key. A user's databases are where the key `{USER}` is.
        key: std::ffi::OsString,
    },
    /// Show what has happened to nodes, replicas and settings.
    Events {
        /// Show only this many of the latest events. The cluster keeps 1,000.
        #[arg(long, default_value_t = 50)]
        limit: usize,
    },
    /// Start no further moves or splits, not even to replace a dead node.
    Pause,
    /// Let replicas move again.
    Resume,
    /// Let Lua or SQL run again that was quarantined, because it crashed or ignored its time limit.
    Lift {
        /// The incident's id, from `cirrus status` or from the error QUARANTINED.
        incident: String,
    },
    /// Show or change the settings of the whole cluster.
    Settings {
        #[command(subcommand)]
        command: Option<SettingsCommand>,
    },
    /// Compare all replicas of each shard; exit 1 if any differ, 2 if any could not be compared.
    /// This reads all data, but the shards keep serving requests.
    Verify(VerifyArgs),
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("what").required(true)))]
pub(crate) struct SplitArgs {
    /// The id of a data shard. The catalog (0) cannot be split.
    #[arg(group = "what")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(cirrus_proto::SHARDS_MAX)))]
    pub(crate) shard: Option<u32>,
    /// The number of data shards at the end. The shards with the most slots are split first.
    #[arg(long, group = "what", value_name = "SHARDS")]
    pub(crate) to: Option<u32>,
    /// Drop the splits that have not begun.
    #[arg(long, group = "what")]
    pub(crate) cancel: bool,
    #[command(flatten)]
    pub(crate) options: ChangeOptions,
}

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Compare only the replicas of this shard. To compare more shards, repeat this option.
    /// [default: all shards]
    #[arg(long, value_name = "ID")]
    pub(crate) shard: Vec<u32>,
    /// Maximum amount of data that each replica reads per second, in MiB. [default: 64]
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub(crate) rate_mib: Option<u64>,
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ChangeOptions {
    /// Show what would happen, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Return at once. The cluster completes the change by itself, as it does after Ctrl-C.
    #[arg(long)]
    pub(crate) no_wait: bool,
}

impl ChangeOptions {
    pub(crate) fn waits(self) -> bool {
        !self.dry_run && !self.no_wait
    }
}

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// The gRPC address at which the new node will be reached.
    #[arg(value_name = "HOST:PORT")]
    pub(crate) address: String,
    /// The new node's failure zone.
    #[arg(long, value_name = "NAME")]
    pub(crate) zone: Option<String>,
    #[command(flatten)]
    pub(crate) options: ChangeOptions,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SettingsCommand {
    /// Print the value of one setting.
    Get { name: String },
    /// Change a setting on all nodes.
    Set { name: String, value: u64 },
    /// Give a setting its default again.
    Reset { name: String },
    /// List the last 20 versions of the settings.
    History,
    /// Return to the values of an earlier version.
    Rollback {
        #[arg(id = "earlier", value_name = "VERSION")]
        version: u64,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Restart the nodes one at a time, with the program that is installed on their machines.
    ///
    /// Use this to upgrade, to go back, or to apply changed configuration files. Each node first
    /// checks its configuration with the installed program. The command waits until a node has
    /// caught up before it restarts the next one, and halts at the first problem.
    Run(UpgradeRunArgs),
    /// Check that any one node can be restarted with this program now; exit 1 if not.
    Check,
    /// Show each node's version, and the next step.
    Status,
    /// Switch on the new version's features, once all nodes run it. The old version cannot return
    /// afterwards.
    Finalize,
}

#[derive(Debug, Args)]
pub(crate) struct UpgradeRunArgs {
    /// A shell command that restarts a node of version 0.3, which cannot restart on request. It
    /// runs on this machine, with the variables NODE_HOST and NODE_ID.
    #[arg(long, value_name = "COMMAND")]
    pub(crate) restart_command: Option<String>,
    /// How long to wait until a node can be spared, and then until it has caught up.
    #[arg(long, value_name = "DURATION", default_value = "10m")]
    #[arg(value_parser = crate::moments::parse_duration)]
    pub(crate) wait: u64,
}
