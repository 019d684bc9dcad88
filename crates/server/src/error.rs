//! The errors of a node as a whole.

use cirrus_proto::Failure;

use crate::config::ConfigError;

/// The reason why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration is unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The log filter is unusable.
    #[error("configuration: log.filter: {0}")]
    LogFilter(#[from] tracing_subscriber::filter::ParseError),
    /// The log's file, its signal or the export of traces cannot be set up.
    #[error("log: {0}")]
    Log(String),
    /// The recorder for metrics cannot be installed.
    #[error("metrics: {0}")]
    Metrics(String),
    /// The process may open too few files.
    #[error(
        "the limit on open files is {files}, and a node needs at least {files_min}; raise it \
         (ulimit -n)"
    )]
    FewFiles {
        /// The limit.
        files: usize,
        /// The lowest limit with which a node starts.
        files_min: usize,
    },
    /// The node cannot listen on an address.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The configured address.
        address: String,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// The node lacks a certificate, or cannot use it.
    #[error("{0}")]
    Security(String),
    /// The node's storage could not be opened or belongs to another node, or SQLite cannot be used.
    #[error(transparent)]
    Start(#[from] Failure),
    /// The thread or the signal handlers that watch users' code cannot be set up.
    #[error("watchdog: {0}")]
    Watchdog(std::io::Error),
    /// The descriptors for reflection are broken.
    #[error("reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}
