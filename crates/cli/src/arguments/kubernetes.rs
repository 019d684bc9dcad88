//! The arguments of `cirrus kubernetes`.

use std::path::PathBuf;

use cirrus_client::v1::Retention;
use clap::{Args, Subcommand};

use super::history::{retention, url};
use crate::moments::parse_duration;

#[derive(Debug, Subcommand)]
pub(crate) enum KubernetesCommand {
    /// Print the Secret NAME-admin with a new certificate, and the ConfigMap NAME-ca, for
    /// `kubectl replace --force -f -`.
    Credentials {
        /// The StatefulSet.
        name: String,
    },
    /// Create the cluster and its credentials, unless that was done before, and set up its backups.
    /// A Job runs this.
    Setup {
        /// The StatefulSet.
        name: String,
        /// The addresses of the pods that create the cluster.
        #[arg(
            long,
            required = true,
            value_delimiter = ',',
            value_name = "HOST:PORT,…"
        )]
        founders: Vec<String>,
        #[command(flatten)]
        backups: BackupOptions,
    },
    /// Give a pod's volume a node id and a certificate, unless it has them. An init container runs
    /// this.
    Enroll {
        /// The pod's name, which ends with its ordinal.
        #[arg(env = "POD_NAME")]
        pod: String,
        /// The node's data directory, which must be a subdirectory of the volume.
        #[arg(long, env = "CIRRUS_DATA_DIR", value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// If the StatefulSet shrinks, remove this pod's node from the cluster. If all pods end, let
    /// the node stop without waiting for the others.
    PreStop {
        /// The pod's name, which ends with its ordinal.
        #[arg(env = "POD_NAME")]
        pod: String,
        /// Append to this file what the command waits for. Kubernetes does not show a hook's
        /// output.
        #[arg(long, value_name = "FILE", default_value = "/dev/stderr")]
        log: PathBuf,
    },
    /// Check the new version and its settings, and drain the nodes of the pods that will end. A
    /// hook of Helm runs this.
    PreUpgrade {
        /// The StatefulSet.
        name: String,
        /// The number of pods after the upgrade.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100))]
        replicas: u64,
        /// The nodes' new configuration file.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct BackupOptions {
    /// Make this the cluster's archive, instead of any other.
    #[arg(long, value_name = "URL", value_parser = url)]
    pub(crate) backup_url: Option<String>,
    /// The time between two backups.
    #[arg(long, value_name = "DURATION", default_value = "6h", value_parser = parse_duration)]
    pub(crate) backup_every: u64,
    /// What to keep: a number of backups, a time, or `all`.
    #[arg(long, value_name = "N|DURATION", default_value = "30d", value_parser = retention)]
    pub(crate) backup_keep: Retention,
}
