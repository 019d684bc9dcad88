//! The command-line arguments.

mod backfill;
mod cluster;
mod debug;
mod history;
mod import;
mod jobs;
mod kubernetes;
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

pub(crate) use backfill::BackfillArgs;
use cirrus_client::{Client, ClientConfig, ClientError, Credentials, Failure};
use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand, ValueEnum};
pub(crate) use cluster::{
    AddArgs, ChangeOptions, ClusterCommand, SettingsCommand, SplitArgs, UpgradeCommand,
    UpgradeRunArgs, VerifyArgs,
};
pub(crate) use debug::{DebugCommand, LogLevelArgs};
pub(crate) use history::{
    BackupCommand, ForkUserArgs, HistoryArgs, RestoreArgs, RestoreUserArgs, WatchArgs,
};
pub(crate) use import::{ImportCommand, ImportOptions, KeyOptions, LightCloudOptions, Notation};
pub(crate) use jobs::{JobsArgs, JobsCommand};
pub(crate) use kubernetes::{BackupOptions, KubernetesCommand};
pub(crate) use procedures::{
    Author, CallArguments, EvalArguments, LibraryName, LogsArgs, Missed, ProcedureCommand,
    ScheduleArguments, TestArguments, TimerArguments, TimerVerb, interval,
};
pub(crate) use projects::{
    Check, DeployArguments, ProjectCommand, PromoteArguments, RollbackArguments,
};
pub(crate) use security::{
    AccountCommand, AuditCommand, AuthCommand, CertCommand, KeyCommand, NodeCommand, QuotaCommand,
    RoleCommand, SecurityCommand, TokenArgs, TokenCommand,
};
pub use serve::ServeArgs;
pub(crate) use serve::{DevArgs, DevCommand, DevTokenArgs};
pub(crate) use sql::{
    ParameterArguments, QueryArguments, RolloutAction, RolloutArguments, SchemaCommand,
    SetSchemaArguments, SqlCommand,
};
pub(crate) use top::TopArguments;

use crate::moments::parse_ttl;
use crate::server::Server;
use crate::target::{DEFAULT_ENDPOINT, Target};
use crate::version;

/// Server and command-line client of Cirrus, a strongly consistent key-value service.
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
    /// reject the request.
    #[arg(long, global = true, env = "CIRRUS_CLUSTER", value_name = "ID")]
    pub(crate) cluster: Option<String>,
    /// Connect with TLS, using this directory with the cluster's ca.crt and, optionally, your
    /// client certificate. CIRRUS_TOKEN, or CIRRUS_ACCOUNT with CIRRUS_PASSWORD, takes precedence
    /// over the certificate.
    #[arg(long, global = true, env = "CIRRUS_CREDENTIALS", value_name = "DIR")]
    credentials: Option<PathBuf>,
    /// Timeout for each request, including retries. Point-in-time reads always get at least 10
    /// minutes, and deploys at least 1 minute.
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
    /// Knows the names of all settings. It is set before a command runs.
    #[arg(skip)]
    pub(crate) server: Option<&'static dyn Server>,
    #[arg(skip)]
    target: OnceLock<Result<Target, String>>,
}

/// The format of answers and errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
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
        let variables = self.server.map(Server::unknown_variables);
        for variable in variables.unwrap_or_default() {
            if variable.is_about_clients {
                crate::output::explain(format!("warning: {}", variable.problem));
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
        self.client_waiting(PATIENT_TIMEOUT_MIN).await
    }

    /// Connects with a client whose requests may take at least this long.
    pub(crate) async fn client_waiting(
        &self,
        timeout_min: Duration,
    ) -> Result<Client, ClientError> {
        let client = self.client().await?;
        Ok(client.with_timeout(client.timeout().max(timeout_min)))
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
            let hint = "start a cluster with `cirrus dev`, or set CIRRUS_ENDPOINTS to your \
                        cluster's address";
            error.message = format!("{} ({hint})", error.message);
        }
        Err(error)
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a server node.
    ///
    /// Without flags, the node forms a single-node cluster that only this machine can reach.
    Serve(ServeArgs),
    /// Run a local development cluster until you press Ctrl-C.
    ///
    /// Each node is a separate process. Your other commands connect to this cluster, unless you
    /// pass --endpoints. If the current directory has a project, the project is deployed at
    /// startup, and whenever you save one of its files. The log lines and failed calls of
    /// procedures go to standard error.
    Dev(DevArgs),
    /// Show the cluster's status: nodes, shards and warnings.
    Status {
        /// Show the status again every second, until you press Ctrl-C.
        #[arg(long)]
        watch: bool,
        /// Exit with status 1 if there is a warning.
        #[arg(long, conflicts_with = "watch")]
        check: bool,
    },
    /// Diagnose performance: show hot keys, slow queries and lock waits.
    ///
    /// Shows the hottest users, keys, procedures, lines of Lua and SQL statements, as well as open
    /// transactions, lock waits and disk latency.
    Top(TopArguments),
    /// Run a health check on the local node.
    ///
    /// If the node is not ready, the command prints the reason, and exits with status 1. No
    /// credentials are needed.
    Health {
        /// The node's HTTP address. [default: every node of a running `cirrus dev`, or
        /// 127.0.0.1:7180]
        #[arg(long, env = "CIRRUS_HTTP_LISTEN", value_name = "HOST:PORT")]
        address: Option<String>,
        /// Check only liveness, which means that the node does not need a restart.
        #[arg(long)]
        live: bool,
    },
    /// Manage the cluster: add and remove nodes, split shards, change settings, verify replicas.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Check, run and finalize a rolling upgrade.
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Run the Helm chart's hooks and setup steps, inside its pods.
    #[command(subcommand)]
    Kubernetes(KubernetesCommand),
    /// Create, list, verify, schedule and prune backups.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Restore backups into a new, empty cluster (point-in-time recovery).
    Restore(RestoreArgs),
    /// List, follow or cancel background jobs.
    ///
    /// Jobs are backups, restores, backfills, schema rollouts, bulk changes of timers, and replica
    /// moves.
    Jobs(JobsArgs),
    /// Show the change history: what changed, when, and by which procedure and request.
    History(HistoryArgs),
    /// Restore individual users (tenants) to a point in time, while the cluster stays online.
    RestoreUser(RestoreUserArgs),
    /// Clone a user (tenant): copy the user's keys and databases to a new name.
    ForkUser(ForkUserArgs),
    /// Change the nodes' log level, or collect a debug bundle for a bug report.
    #[command(subcommand)]
    Debug(DebugCommand),
    /// Check a stopped node's data directory for corruption.
    ///
    /// The command recommends what to do next. The exit status is 1 if the directory is damaged.
    Doctor {
        /// The node's --data-dir.
        directory: PathBuf,
    },
    /// Recover a cluster after permanent quorum loss.
    ///
    /// Without flags, the command changes nothing, and only shows which data may be lost.
    Recover {
        /// The ids of all unreachable nodes. These nodes are removed permanently.
        #[arg(
            long,
            value_delimiter = ',',
            value_name = "ID,…",
            requires = "accept_data_loss"
        )]
        lost: Vec<u64>,
        /// Continue with the surviving replicas, although they may lack acknowledged writes.
        #[arg(long)]
        accept_data_loss: bool,
        /// List the cross-shard transactions that an earlier recovery has partly lost, and change
        /// nothing. TIME is when the data loss began. The exit status is 1 if the list may be
        /// incomplete.
        #[arg(long, value_name = "TIME", value_parser = crate::moments::parse)]
        #[arg(conflicts_with = "accept_data_loss")]
        list_torn_since: Option<u64>,
    },
    /// Get a key's value.
    ///
    /// The exit status is 1 if the key does not exist.
    Get(GetArgs),
    /// Get multiple keys from one consistent snapshot.
    ///
    /// The exit status is 1 if any of the keys does not exist.
    GetMany {
        /// The keys to read.
        #[arg(required = true)]
        keys: Vec<OsString>,
    },
    /// Set a key's value.
    Put(PutArgs),
    /// Delete a key, or all keys with a prefix or in a range.
    ///
    /// Deleting a prefix or a range is not atomic. If the command is interrupted, run it again.
    Delete(DeleteArgs),
    /// Set or extend a key's TTL, without changing its value.
    ///
    /// The exit status is 1 if the key does not exist.
    Expire {
        #[command(flatten)]
        target: ExpiryArgs,
        /// The new TTL, counted from now, such as 30s or 2h.
        #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
        ttl: u64,
    },
    /// Remove a key's TTL, so that the key never expires.
    ///
    /// The exit status is 1 if the key does not exist.
    Persist(ExpiryArgs),
    /// Increment a counter atomically, and print the new value.
    Incr(IncrementArgs),
    /// List keys and values in key order.
    ///
    /// Bytes that are not plain text are printed as $'\xff', which bash and zsh can read.
    Scan(ScanArgs),
    /// Count the keys with a prefix, or in a range.
    Count(RangeArgs),
    /// List the users (tenants).
    ///
    /// A user is listed if the user owns a key with a hash tag, a database, a timer or a message.
    ListUsers,
    /// Delete a user (tenant): all of the user's keys, databases and timers.
    ///
    /// Messages that the user has sent to other users are still delivered. The data remains in
    /// backups and in the history.
    DeleteUser {
        /// The user's name, without braces: ada for the key `{ada}.mail`.
        user: OsString,
        /// Do not ask for confirmation. Required in scripts.
        #[arg(long)]
        yes: bool,
    },
    /// Watch keys, and print each change as it happens, until you press Ctrl-C.
    Watch(WatchArgs),
    /// Export all data as JSON lines, which `cirrus import json` reads.
    ///
    /// The export goes to standard output. It contains all keys, databases, libraries, schemas,
    /// timers, messages and schedules. The exported timers and messages are paused until the
    /// command ends.
    Export {
        /// Export only this user's keys, databases and timers, and the undelivered messages that
        /// the user has sent.
        #[arg(long)]
        user: Option<OsString>,
    },
    /// Import data from Redis, Tokyo Tyrant, LightCloud, SPHiveDB, SQLite files, text, or another
    /// cluster.
    #[command(subcommand)]
    Import(ImportCommand),
    #[command(flatten)]
    Project(ProjectCommand),
    /// Call a Lua procedure, and print its result.
    ///
    /// A string result is printed unchanged, and any other result as JSON.
    Call(CallArguments),
    /// Evaluate Lua code on a user's data, as a dry run unless you pass --commit.
    Eval(EvalArguments),
    /// Run a backfill: call a Lua procedure exactly once for each user.
    ///
    /// The procedure gets the user's name as its key. A key without a hash tag is its own user. The
    /// backfill is a background job, which continues after this command has exited: see `cirrus
    /// jobs`. The exit status is 1 if the call fails for any user.
    Backfill(BackfillArgs),
    /// Run the unit tests of Lua libraries, without a server.
    ///
    /// The exit status is 1 if a test fails.
    Test(TestArguments),
    /// Print or follow the logs of procedures, from all nodes.
    Logs(LogsArgs),
    /// Manage Lua libraries, and their versions, running calls, schedules and timers.
    #[command(subcommand)]
    Proc(ProcedureCommand),
    /// Query and manage SQLite databases and their schemas.
    #[command(subcommand)]
    Sql(SqlCommand),
    #[command(flatten)]
    Security(SecurityCommand),
    /// Run a benchmark that measures throughput and latency.
    Bench(cirrus_bench::BenchArgs),
    /// Print a configuration file for `cirrus serve --config`, with every setting explained and
    /// commented out.
    Config,
    /// Print a completion script for a shell.
    ///
    /// For bash: source <(cirrus completions bash)
    Completions {
        /// The shell for which to print the script.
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
    /// The key to read.
    pub(crate) key: OsString,
    /// The read consistency level.
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    pub(crate) consistency: Consistency,
    /// Print the value that the key had at this time, such as '10 minutes ago'. Requires a backup
    /// archive: see `cirrus backup create`.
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
    /// Reads from the leader without a quorum round trip. Relies on the nodes' clocks running at
    /// the same rate.
    Lease,
    /// Reads from any replica, and may miss recent writes.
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
    /// The key to write.
    pub(crate) key: OsString,
    /// The value. `-` reads the value from standard input, and `@FILE` reads it from a file.
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: OsString,
    /// The key's TTL: the key expires after this time, such as 30s or 2h. [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    pub(crate) ttl: Option<u64>,
    /// Keep the key's current TTL. --ttl then applies only if the key does not exist yet.
    #[arg(long)]
    pub(crate) keep_ttl: bool,
    /// Print the previous value, if there was one, instead of the new version.
    #[arg(long)]
    pub(crate) return_previous: bool,
    /// Write only if the key does not exist.
    #[arg(long, conflicts_with = "if_version")]
    pub(crate) if_absent: bool,
    /// Compare and swap: write only if the key has this version.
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
    /// The key to delete. Omit the key to delete a prefix or a range.
    #[arg(required_unless_present_any = RANGE_FLAGS, conflicts_with_all = RANGE_FLAGS)]
    pub(crate) key: Option<OsString>,
    /// Delete only if the key has this version.
    #[arg(long, value_name = "VERSION", conflicts_with_all = RANGE_FLAGS)]
    pub(crate) if_version: Option<u64>,
    /// Print the deleted value, if there was one, instead of its version.
    #[arg(long, conflicts_with_all = RANGE_FLAGS)]
    pub(crate) return_previous: bool,
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Allow a range without --start or --end. Without any prefix or bound, --all deletes every
    /// key.
    #[arg(long)]
    pub(crate) all: bool,
    /// Count the keys with the prefix or in the range, and delete nothing.
    #[arg(long, conflicts_with = "key")]
    pub(crate) dry_run: bool,
    /// Delete the prefix or range without asking for confirmation.
    #[arg(long, conflicts_with = "key")]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ExpiryArgs {
    /// The key whose TTL to change.
    pub(crate) key: OsString,
    /// Change the TTL only if the key has this version.
    #[arg(long, value_name = "VERSION")]
    pub(crate) if_version: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct IncrementArgs {
    /// The counter's key.
    pub(crate) key: OsString,
    /// The number to add; may be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub(crate) delta: i64,
    /// The TTL, such as 30s or 2h. Applies only if the key does not exist yet. [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    pub(crate) ttl: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct RangeArgs {
    /// Select only the keys with this prefix.
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub(crate) prefix: Option<OsString>,
    /// The start of the range (inclusive).
    #[arg(long)]
    pub(crate) start: Option<OsString>,
    /// The end of the range (exclusive).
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
    /// Get the next page: pass the cursor that an earlier scan has printed. Use the same range and
    /// direction.
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) cursor: Option<OsString>,
    /// Print at most this many keys. If more keys follow, a pagination cursor is printed to
    /// standard error.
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
    use clap::CommandFactory as _;

    use super::*;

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
