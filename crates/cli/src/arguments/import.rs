//! The arguments of `cirrus import`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Keys and values from lines of text, each with a key, a tab and a value, as `tchmgr list -pv`
    /// prints them.
    Tsv {
        /// `-` reads standard input.
        file: PathBuf,
        /// How the file represents the bytes of keys and values.
        #[arg(long, value_enum, default_value_t = Notation::Plain)]
        notation: Notation,
        /// Convert LightCloud's lists and counters for the library `lightcloud`, which comes with
        /// Cirrus.
        #[arg(long)]
        lightcloud: bool,
        #[command(flatten)]
        keys: KeyOptions,
    },
    /// JSON lines, as `cirrus export`, `cirrus scan -o json` and GET /v1/keys print them.
    Json {
        /// `-` reads standard input.
        file: PathBuf,
        #[command(flatten)]
        keys: KeyOptions,
    },
    /// Keys and values from a file of Tokyo Cabinet or Tokyo Tyrant: a hash database (.tch) or a B+
    /// tree (.tcb).
    TokyoCabinet {
        /// A file that no server has open, or a copy made by `tcrmgr copy`.
        file: PathBuf,
        /// Convert LightCloud's lists and counters for the library `lightcloud`, which comes with
        /// Cirrus.
        #[arg(long)]
        lightcloud: bool,
        #[command(flatten)]
        keys: KeyOptions,
    },
    /// Keys of all types from a running Redis, with their expiries. Each numbered database goes
    /// into the same one here.
    Redis {
        /// `redis://USER:PASSWORD@HOST:PORT/DATABASE`, or `rediss://` for TLS. Only the host is
        /// needed. REDISCLI_AUTH holds a password.
        url: String,
        /// Give the keys to this user instead.
        #[arg(long)]
        user: Option<String>,
        #[command(flatten)]
        keys: KeyOptions,
    },
    /// SQLite databases from the files in a directory. Databases that the cluster already has stay
    /// as they are.
    Databases {
        directory: PathBuf,
        /// A pattern for the files' paths below the directory, with {user}, {dbname}, {dbfile},
        /// and * for any text except slashes. For SPHiveDB's files, which end with .tch, leave out
        /// {user}, since the files contain the users' names.
        #[arg(long, default_value = "{user}/{dbname}.db")]
        pattern: String,
        /// The dbname, if the pattern has none.
        #[arg(long)]
        dbname: Option<String>,
        /// The dbfile, if the pattern has none.
        #[arg(long, value_name = "N", default_value_t = 0)]
        dbfile: u32,
        /// The number of the last migration that the databases have had. Only the later ones run.
        #[arg(long, value_name = "N", default_value_t = 0)]
        last_migration: u64,
        #[command(flatten)]
        options: ImportOptions,
    },
}

/// Flags of all import commands.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ImportOptions {
    /// Skip the first N entries. If an import is interrupted, it prints the N to continue with.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) skip: u64,
    /// Report entries that cannot be stored, and continue. The exit status is then 1.
    #[arg(long)]
    pub(crate) keep_going: bool,
    /// Check everything against the default limits, and write nothing. Needs no cluster.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// Flags of the commands that import keys.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct KeyOptions {
    /// Do not change keys that already have a value, nor libraries, schemas and schedules that
    /// exist.
    #[arg(long)]
    pub(crate) if_absent: bool,
    #[command(flatten)]
    pub(crate) options: ImportOptions,
}

/// How a text file represents the bytes of keys and values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Notation {
    /// As they are. Keys and values cannot contain line breaks, and keys cannot contain tabs.
    Plain,
    /// As they are, except for the escapes \t, \n, \r, \0, \\ and \xFF.
    Escaped,
    /// In hexadecimal, with or without spaces, as `tchmgr list -pv -px` prints them.
    Hex,
}
