//! The arguments of `cirrus kubernetes`.

use std::path::PathBuf;

use cirrus_client::v1::Retention;
use clap::{Args, Subcommand};

use super::history::{retention, url};
use crate::moments::parse_duration;

#[derive(Debug, Subcommand)]
pub(crate) enum KubernetesCommand {
    /// Renew the admin credentials: print the Secret NAME-admin with a new certificate, and the
    /// ConfigMap NAME-ca.
    ///
    /// Pipe the output to `kubectl replace --force -f -`.
    Credentials {
        /// The StatefulSet's name.
        name: String,
    },
    /// Create the cluster and its credentials if they do not exist, and set up backups.
    ///
    /// A Job of the Helm chart runs this command.
    Setup {
        /// The StatefulSet's name.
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
    /// Give a pod's volume a node id and a certificate, if the volume has none.
    ///
    /// An init container runs this command.
    Enroll {
        /// The pod's name, which ends with its ordinal.
        #[arg(env = "POD_NAME")]
        pod: String,
        /// The node's data directory, which must be a subdirectory of the volume.
        #[arg(long, env = "CIRRUS_DATA_DIR", value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Prepare a pod for termination (the preStop hook).
    ///
    /// If the StatefulSet is scaled down, the command removes this pod's node from the cluster. If
    /// all pods are terminating, the node stops without waiting for the other nodes.
    PreStop {
        /// The pod's name, which ends with its ordinal.
        #[arg(env = "POD_NAME")]
        pod: String,
        /// Append progress messages to this file, since Kubernetes does not show a hook's output.
        #[arg(long, value_name = "FILE", default_value = "/dev/stderr")]
        log: PathBuf,
    },
    /// Check the new version and its settings, and drain the nodes that a scale-down will remove.
    ///
    /// Helm's pre-upgrade hook runs this command.
    PreUpgrade {
        /// The StatefulSet's name.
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
    /// Make this URL the cluster's archive, replacing any previous archive.
    #[arg(long, value_name = "URL", value_parser = url)]
    pub(crate) backup_url: Option<String>,
    /// The time between two backups.
    #[arg(long, value_name = "DURATION", default_value = "6h", value_parser = parse_duration)]
    pub(crate) backup_every: u64,
    /// The retention: a number of backups, a duration, or `all`.
    #[arg(long, value_name = "N|DURATION", default_value = "30d", value_parser = retention)]
    pub(crate) backup_keep: Retention,
}
