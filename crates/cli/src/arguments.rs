//! The command-line arguments.

mod backfill;
mod cluster;
mod debug;
mod history;
mod import;
mod jobs;
mod kubernetes;
#[cfg(test)]
mod old_names;
mod procedures;
mod projects;
mod security;
mod serve;
mod sql;
mod top;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use cirrus_client::{Client, ClientConfig, ClientError, Credentials, Failure};
use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::moments::parse_ttl;
use crate::target::{DEFAULT_ENDPOINT, Target};
use crate::version;
pub(crate) use backfill::BackfillArgs;
pub(crate) use cluster::{
    AddArgs, ChangeOptions, ClusterCommand, SettingsCommand, SplitArgs, UpgradeCommand,
    UpgradeRunArgs, VerifyArgs,
};
pub(crate) use debug::{DebugCommand, LogLevelArgs};
pub(crate) use history::{
    BackupCommand, ForkUserArgs, HistoryArgs, RestoreArgs, RestoreUserArgs, WatchArgs,
};
pub(crate) use import::{ImportCommand, ImportOptions, KeyOptions, Notation};
pub(crate) use jobs::{JobsArgs, JobsCommand};
pub(crate) use kubernetes::{BackupOptions, KubernetesCommand};

pub(crate) use procedures::{
    Author, CallArguments, EvalArguments, LibraryName, LogsArgs, Missed, PinnedLibrary,
    ProcedureCommand, ScheduleArguments, TestArguments, TimerArguments, TimerVerb, interval,
};
pub(crate) use projects::{
    Check, DeployArguments, ProjectCommand, PromoteArguments, RollbackArguments,
};
pub(crate) use security::{
    AccountCommand, AuditCommand, AuthCommand, CertCommand, KeyCommand, NodeCommand, QuotaCommand,
    RoleCommand, SecurityCommand, TokenArgs, TokenCommand,
};
pub(crate) use serve::{DevArgs, DevCommand, DevTokenArgs, ServeArgs};
pub(crate) use sql::{
    ParameterArguments, QueryArguments, RolloutAction, RolloutArguments, SchemaCommand,
    SetSchemaArguments, SqlCommand,
};
pub(crate) use top::TopArguments;

/// A strongly consistent key-value service: its nodes and its client.
#[derive(Debug, Parser)]
#[command(name = "cirrus", version = version::line())]
#[command(propagate_version = true, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Flags that every command accepts.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// gRPC addresses of one or more of the cluster's nodes, separated by commas. [default: a
    /// running `cirrus dev`, or 127.0.0.1:7100]
    #[arg(
        long,
        global = true,
        env = "CIRRUS_ENDPOINTS",
        value_delimiter = ',',
        value_name = "HOST:PORT,…"
    )]
    pub(crate) endpoints: Vec<String>,
    /// The id of the expected cluster, as shown by `cirrus status`. Nodes of any other cluster
    /// refuse the request.
    #[arg(long, global = true, env = "CIRRUS_CLUSTER", value_name = "ID")]
    pub(crate) cluster: Option<String>,
    /// Connect with TLS: a directory with the cluster's ca.crt, and perhaps your certificate.
    /// CIRRUS_TOKEN, or CIRRUS_ACCOUNT with CIRRUS_PASSWORD, count before the certificate.
    #[arg(long, global = true, env = "CIRRUS_CREDENTIALS", value_name = "DIR")]
    credentials: Option<PathBuf>,
    /// Maximum time for each request, including retries. Reads of the past get at least ten
    /// minutes, and deploys one.
    #[arg(
        long,
        global = true,
        env = "CIRRUS_TIMEOUT_MS",
        value_name = "MS",
        default_value_t = 10_000
    )]
    pub(crate) timeout_ms: u64,
    /// The output format: readable text, or JSON for programs.
    #[arg(short = 'o', long, global = true, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[arg(skip)]
    target: OnceLock<Result<Target, String>>,
}

/// The format of answers and errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Readable text, often as a table.
    Table,
    /// JSON for programs.
    Json,
}

/// Reading the past means reading a part of a backup.
const PATIENT_TIMEOUT_MIN: Duration = Duration::from_secs(600);

impl Global {
    /// Returns the cluster to which requests go. It is looked for at the first call, since many
    /// commands need none.
    pub(crate) fn target(&self) -> Result<&Target, ClientError> {
        let target = self.target.get_or_init(|| {
            self.warn_of_misspelt_variables();
            let from_flags = Target {
                endpoints: self.endpoints.clone(),
                cluster_id: self.cluster.clone(),
                credentials: self.credentials.clone(),
            };
            from_flags.complete()
        });

        target.as_ref().map_err(|problem| {
            let message = format!("{problem}; set --endpoints or CIRRUS_ENDPOINTS");
            Failure::invalid_field("endpoints", message).into()
        })
    }

    /// With a misspelt CIRRUS_ENDPOINTS, a command would go to another cluster without a word.
    fn warn_of_misspelt_variables(&self) {
        // Programs expect only JSON on standard error.
        if self.output == Format::Json {
            return;
        }
        for variable in cirrus_server::ServerConfig::unknown_variables() {
            if variable.is_about_clients() {
                crate::output::explain(format!("warning: {variable}"));
            }
        }
    }

    pub(crate) fn credentials(&self) -> Result<Credentials, ClientError> {
        Ok(Credentials {
            directory: self.target()?.credentials.clone(),
            ..Credentials::from_environment()
        })
    }

    /// Returns the same flags, but with the credentials in another directory.
    pub(crate) fn with_credentials(&self, directory: &Path) -> Global {
        Global {
            credentials: Some(directory.to_owned()),
            target: OnceLock::new(),
            ..self.clone()
        }
    }

    /// Connects a client that waits long enough for reads of the past, or of all databases.
    pub(crate) async fn patient_client(&self) -> Result<Client, ClientError> {
        let client = self.client().await?;
        Ok(client.with_timeout(client.timeout().max(PATIENT_TIMEOUT_MIN)))
    }

    /// Connects a client to the cluster that the flags name.
    pub(crate) async fn client(&self) -> Result<Client, ClientError> {
        let target = self.target()?;
        let timeout = Duration::from_millis(self.timeout_ms);
        let defaults =
            ClientConfig::new(&target.endpoints).with_credentials(&self.credentials()?)?;
        let config = ClientConfig {
            timeout,
            cluster_id: target.cluster_id.clone(),
            attempt_timeout: defaults.attempt_timeout.min(timeout),
            connect_timeout: defaults.connect_timeout.min(timeout),
            ..defaults
        };

        let mut error = match Client::connect(config).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };

        // If no node has answered at the default address, the user may not have a cluster yet.
        if target.endpoints == [DEFAULT_ENDPOINT] && error.failure.is_none() {
            let hint = "start a cluster with `cirrus dev`, or name one in CIRRUS_ENDPOINTS";
            error.message = format!("{} ({hint})", error.message);
        }
        Err(error)
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node.
    ///
    /// Without flags, it is a one-node cluster that only this machine can reach.
    Serve(ServeArgs),
    /// Run a local cluster until you press Ctrl-C, with a process for each node.
    ///
    /// While it runs, your other commands go to it, unless you name --endpoints. If this directory
    /// has a project, it is deployed at the start, and whenever you save one of its files. The
    /// log lines and failed calls of procedures go to standard error.
    Dev(DevArgs),
    /// Show the nodes and shards of the cluster, and what is wrong.
    Status {
        /// Show the status again every second, until you press Ctrl-C.
        #[arg(long)]
        watch: bool,
        /// Exit with 1 if there is a warning.
        #[arg(long, conflicts_with = "watch")]
        check: bool,
    },
    /// Find out why it is slow: show the hottest users, keys, procedures, lines of Lua and SQL
    /// statements, open transactions, waits for locks, and the disks' latency.
    Top(TopArguments),
    /// Say whether the node on this machine is ready, and if not, why; exit 1 if it is not. This
    /// needs no credentials.
    Health {
        /// The node's HTTP address. [default: every node of a running `cirrus dev`, or
        /// 127.0.0.1:7180]
        #[arg(long, env = "CIRRUS_HTTP_LISTEN", value_name = "HOST:PORT")]
        address: Option<String>,
        /// Only check that it needs no restart.
        #[arg(long)]
        live: bool,
    },
    /// Create a cluster, add and remove its nodes, change its settings, and compare its replicas.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Prepare, watch and finish an upgrade from node to node.
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Run the steps of the Helm chart, inside its pods.
    #[command(subcommand)]
    Kubernetes(KubernetesCommand),
    /// Make, list, check, schedule and prune backups.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Fill a new, empty cluster from backups, up to any moment.
    Restore(RestoreArgs),
    /// List, follow or cancel long operations: backups, restores, backfills, rollouts, jobs on
    /// timers, moves.
    Jobs(JobsArgs),
    /// Show what changed, when, and by which procedure and request.
    History(HistoryArgs),
    /// Return single users to a past moment, while the cluster serves.
    RestoreUser(RestoreUserArgs),
    /// Copy a user's keys and databases to a new name.
    ForkUser(ForkUserArgs),
    /// Change the level of the nodes' logs, or collect a bundle for a bug report.
    #[command(subcommand)]
    Debug(DebugCommand),
    /// Check the data directory of a stopped node, and say what to do; exit 1 if it is damaged.
    Doctor {
        /// The node's --data-dir.
        directory: PathBuf,
    },
    /// Make a cluster go on after it has lost a majority for good.
    ///
    /// Without flags, only show what may be lost.
    Recover {
        /// The ids of all nodes that do not answer. They are removed for good.
        #[arg(
            long,
            value_delimiter = ',',
            value_name = "ID,…",
            requires = "accept_data_loss"
        )]
        lost: Vec<u64>,
        /// Go on with the surviving replicas, although they may lack acknowledged writes.
        #[arg(long)]
        accept_data_loss: bool,
        /// Change nothing, and list again the transactions of which a recovery has lost a part.
        /// TIME is when the loss began. The exit status is 1 if the list may be incomplete.
        #[arg(long, value_name = "TIME", value_parser = crate::moments::parse)]
        #[arg(conflicts_with = "accept_data_loss")]
        list_torn_since: Option<u64>,
    },
    /// Print a key's value; exit 1 if there is none.
    Get(GetArgs),
    /// Print several keys as they were at one moment; exit 1 if a key has no value.
    GetMany {
        #[arg(required = true)]
        keys: Vec<OsString>,
    },
    /// Store a value.
    Put(PutArgs),
    /// Remove a key, a prefix or a range.
    ///
    /// A prefix or a range is deleted in steps. If the command is interrupted, run it again.
    Delete(DeleteArgs),
    /// Set or extend a key's TTL, and keep its value; exit 1 if there is no value.
    Expire {
        #[command(flatten)]
        target: ExpiryArgs,
        /// Let the value expire this long from now, such as 30s or 2h.
        #[arg(long, required = true, value_name = "DURATION", value_parser = parse_ttl)]
        ttl: Option<u64>,
        /// The old name of --ttl, in milliseconds.
        #[arg(long, hide = true, value_name = "MS", conflicts_with = "ttl")]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        ttl_ms: Option<u64>,
    },
    /// Remove a key's TTL; exit 1 if there is no value.
    Persist(ExpiryArgs),
    /// Add to the number stored under a key, and print the sum.
    Incr(IncrementArgs),
    /// List keys and values in key order.
    ///
    /// Bytes that are not plain text are printed as $'\xff', which bash and zsh can read.
    Scan(ScanArgs),
    /// Count the keys with a prefix, or in a range.
    Count(RangeArgs),
    /// List the users who have a key with a hash tag, a database, a timer or a message.
    ListUsers,
    /// Delete a user's keys, databases, timers and messages. Backups and the history keep them.
    DeleteUser {
        /// The user, without braces.
        user: OsString,
        /// Do not ask. Scripts need this.
        #[arg(long)]
        yes: bool,
    },
    /// Print the changes of keys as they happen, until you press Ctrl-C.
    Watch(WatchArgs),
    /// Print all keys, databases, libraries, schemas, timers, messages and schedules as JSON lines,
    /// which `cirrus import json` reads.
    Export {
        /// Print only this user's keys, databases, timers, and the undelivered messages that the
        /// user has sent.
        #[arg(long)]
        user: Option<OsString>,
    },
    /// Import data from Tokyo Tyrant, LightCloud, SPHiveDB, SQLite files, text, or another cluster.
    #[command(subcommand)]
    Import(ImportCommand),
    #[command(flatten)]
    Project(ProjectCommand),
    /// Call a Lua procedure and print its result: a string as it is, anything else as JSON.
    Call(CallArguments),
    /// Evaluate Lua code on a user's data; a dry run unless --commit is given.
    Eval(EvalArguments),
    /// Call a Lua procedure exactly once for each user; exit 1 if a user fails.
    ///
    /// The function gets the user's name as its key. The cluster runs the backfill by itself, also
    /// after this command has ended: see `cirrus jobs`.
    Backfill(BackfillArgs),
    /// Run libraries' tests without a server; exit 1 if any fail.
    Test(TestArguments),
    /// Print what procedures have logged on all nodes or, with --follow, new lines as they are
    /// written.
    Logs(LogsArgs),
    /// Manage Lua libraries, and their versions, running calls, schedules and timers.
    #[command(subcommand)]
    Proc(ProcedureCommand),
    /// Query and manage SQLite databases and their schemas.
    #[command(subcommand)]
    Sql(SqlCommand),
    #[command(flatten)]
    Security(SecurityCommand),
    /// Measure throughput and latency.
    Bench(cirrus_bench::BenchArgs),
    /// Print a configuration file for `cirrus serve --config`, with every setting explained and
    /// commented out.
    Config,
    /// Print a completion script for a shell.
    ///
    /// For bash: source <(cirrus completions bash)
    Completions {
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write the manual pages of all commands into a directory.
    #[command(hide = true)]
    ManPages { directory: PathBuf },
    /// Print the version of this program, its commit, and the versions of its API and data format.
    Version,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    pub(crate) key: OsString,
    /// How fresh the value must be.
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    pub(crate) consistency: Consistency,
    /// Print the value that the key had at this time, such as '10 minutes ago'. This needs an
    /// archive.
    #[arg(long, value_name = "TIME", conflicts_with = "consistency")]
    #[arg(value_parser = crate::moments::parse)]
    pub(crate) at: Option<u64>,
    /// Print no newline after the value.
    #[arg(short = 'n', long)]
    pub(crate) no_newline: bool,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Consistency {
    /// Sees every write that was acknowledged before the read.
    Linearizable,
    /// The leader's state, as long as its lease is valid.
    Lease,
    /// The state of any replica, however old.
    Stale,
}

impl From<Consistency> for cirrus_client::v1::ReadConsistency {
    fn from(consistency: Consistency) -> Self {
        match consistency {
            Consistency::Linearizable => Self::Linearizable,
            Consistency::Lease => Self::Lease,
            Consistency::Stale => Self::Stale,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    pub(crate) key: OsString,
    /// The value; `-` reads it from standard input, `@FILE` from a file.
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: OsString,
    /// Let the value expire after this time, such as 30s or 2h. [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    pub(crate) ttl: Option<u64>,
    /// The old name of --ttl, in milliseconds; 0: never.
    #[arg(long, hide = true, value_name = "MS", conflicts_with = "ttl")]
    pub(crate) ttl_ms: Option<u64>,
    /// Keep the old value's expiry. --ttl then applies only if the key has no value.
    #[arg(long)]
    pub(crate) keep_ttl: bool,
    /// Print the previous value, if there was one, instead of the new version.
    #[arg(long)]
    pub(crate) return_previous: bool,
    /// Write only if the key has no value.
    #[arg(long, conflicts_with = "if_version")]
    pub(crate) if_absent: bool,
    /// Write only if the value has this version.
    #[arg(long, value_name = "VERSION")]
    pub(crate) if_version: Option<u64>,
    /// A 32-bit number to store with the value.
    #[arg(long, default_value_t = 0)]
    pub(crate) flags: u32,
}

/// The flags with which `cirrus delete` names a range instead of a key.
const RANGE_FLAGS: [&str; 4] = ["prefix", "start", "end", "all"];

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[arg(required_unless_present_any = RANGE_FLAGS, conflicts_with_all = RANGE_FLAGS)]
    pub(crate) key: Option<OsString>,
    /// Delete only if the value has this version.
    #[arg(long, value_name = "VERSION", conflicts_with_all = RANGE_FLAGS)]
    pub(crate) if_version: Option<u64>,
    /// Print the deleted value, if there was one, instead of its version.
    #[arg(long, conflicts_with_all = RANGE_FLAGS)]
    pub(crate) return_previous: bool,
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Allow a range without --start or --end. Alone, this deletes every key.
    #[arg(long)]
    pub(crate) all: bool,
    /// Count the keys of the prefix or range, and delete nothing.
    #[arg(long, conflicts_with = "key")]
    pub(crate) dry_run: bool,
    /// Delete the prefix or range without asking.
    #[arg(long, conflicts_with = "key")]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ExpiryArgs {
    pub(crate) key: OsString,
    /// Change the TTL only if the value has this version.
    #[arg(long, value_name = "VERSION")]
    pub(crate) if_version: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct IncrementArgs {
    pub(crate) key: OsString,
    /// The number to add; may be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub(crate) delta: i64,
    /// If the key has no value yet, let the new value expire after this time, such as 30s or 2h.
    /// [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    pub(crate) ttl: Option<u64>,
    /// The old name of --ttl, in milliseconds; 0: never.
    #[arg(long, hide = true, value_name = "MS", conflicts_with = "ttl")]
    pub(crate) ttl_ms: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct RangeArgs {
    /// Only keys that begin with this.
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub(crate) prefix: Option<OsString>,
    /// The first key of the range.
    #[arg(long)]
    pub(crate) start: Option<OsString>,
    /// The first key after the range.
    #[arg(long)]
    pub(crate) end: Option<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct ScanArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// List the keys in descending order, so that --limit selects the last keys.
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Continue an earlier scan with the same range and direction.
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) cursor: Option<OsString>,
    /// Print at most this many keys. If more keys follow, standard error gets a cursor.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// Do not print the values.
    #[arg(long)]
    pub(crate) keys_only: bool,
}

/// Parses a filter. The API takes an empty one for none, so a script's unset variable would select
/// everybody's data.
fn non_empty() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|value| {
        if value.is_empty() {
            return Err("must not be empty");
        }
        Ok(value)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use clap::CommandFactory as _;

    fn parse(line: &str) -> Cli {
        Cli::try_parse_from(std::iter::once("cirrus").chain(line.split_whitespace())).unwrap()
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn global_flags_stand_anywhere() {
        for line in [
            "-o json --endpoints a:1,b:2 get k",
            "get k --endpoints a:1,b:2 -o json",
            "get -o json k --endpoints=a:1,b:2",
        ] {
            let cli = parse(line);
            assert_eq!(cli.global.output, Format::Json, "{line}");
            assert_eq!(cli.global.endpoints, ["a:1", "b:2"], "{line}");
        }
    }

    #[test]
    fn deltas_and_arguments_may_be_negative() {
        for (line, expected) in [
            ("incr k", 1),
            ("incr k -5", -5),
            ("incr k -5 -o json", -5),
            ("incr -o json k 7", 7),
        ] {
            let Command::Incr(args) = parse(line).command else {
                panic!("{line}")
            };
            assert_eq!(
                (args.key.to_str().unwrap(), args.delta),
                ("k", expected),
                "{line}"
            );
        }
        for line in [
            "call counters.incr --key hits -5 x",
            "call counters.incr -5 x --key hits",
        ] {
            let Command::Call(call) = parse(line).command else {
                panic!("{line}")
            };
            assert_eq!(call.procedure, "counters.incr");
            assert_eq!(call.keys, ["hits"], "{line}");
            assert_eq!(call.args, ["-5", "x"], "{line}");
        }
    }

    #[test]
    fn values_may_look_like_flags_and_flags_may_stand_before_them() {
        for (line, value, ttl_ms) in [
            ("put k -", "-", None),
            ("put k -5", "-5", None),
            ("put k --ttl 9ms v", "v", Some(9)),
            ("put k -x --ttl 9ms", "-x", Some(9)),
        ] {
            let Command::Put(args) = parse(line).command else {
                panic!("{line}")
            };
            assert_eq!(
                (args.value.to_str().unwrap(), args.ttl),
                (value, ttl_ms),
                "{line}"
            );
        }
    }

    #[test]
    fn a_ttl_needs_a_unit_and_never_becomes_forever() {
        for line in [
            "cirrus put k v --ttl 60",
            "cirrus put k v --ttl 0s",
            "cirrus incr k --ttl 500us",
            "cirrus expire k",
            "cirrus expire k --ttl 0s",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    #[test]
    fn conditions_exclude_each_other() {
        assert!(
            Cli::try_parse_from([
                "cirrus",
                "put",
                "k",
                "v",
                "--if-absent",
                "--if-version",
                "3"
            ])
            .is_err()
        );
        assert!(Cli::try_parse_from(["cirrus", "scan", "--prefix", "a", "--start", "b"]).is_err());
    }

    #[test]
    fn a_deletion_never_ignores_a_flag() {
        for line in [
            "cirrus delete",
            "cirrus delete --yes",
            "cirrus delete k --dry-run",
            "cirrus delete k --prefix p",
            "cirrus delete k --all",
            "cirrus delete --prefix p --if-version 3",
            "cirrus delete --prefix p --return-previous",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    #[test]
    fn serve_takes_the_flags_that_scripts_rely_on() {
        let line = "serve --node-id 2 --listen a:1 --http-listen a:2 --data-dir d --join a:3,b:3 \
                    --shards 4 --config f";
        let Command::Serve(args) = parse(line).command else {
            panic!()
        };
        assert_eq!(args.join.unwrap(), ["a:3", "b:3"]);
        assert_eq!((args.node_id, args.shards), (Some(2), Some(4)));
    }
}
