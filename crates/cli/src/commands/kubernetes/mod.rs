//! `cirrus kubernetes`: what a StatefulSet cannot do by itself. The Helm chart only calls these
//! commands, since the image has no shell, and an operator would be a second product. Helm cannot
//! make the certificates: its functions write no URIs, and give other keys each time the chart is
//! rendered.
//!
//! ```text
//! helm install ─► Job: setup ─► Secret NAME-admin, with the authority's key
//!                      │             │
//!                      │             └─► each pod: enroll ─► serve ─► pre-stop
//!                      ├─► creates the cluster                  ▲
//!                      └─► takes the key out of the Secret      │
//! helm upgrade ─► hook: pre-upgrade ─► the pods are replaced ───┘
//! ```
//!
//! Invariants:
//! - Every command may be interrupted and repeated.
//! - A cluster is only created while the Secret has the authority's key, so one set of credentials
//!   never serves two clusters.
//! - No command deletes the data of a node that the cluster still counts on.

mod api;
mod credentials;
mod enroll;
mod pod;
mod pre_stop;
mod pre_upgrade;
mod setup;

use std::process::ExitCode;

use self::pod::Pod;
use crate::arguments::{Global, KubernetesCommand};
use crate::failure::{CommandError, Outcome};
use crate::output;
use crate::retry::retry_while;
use crate::server::Server;

pub(super) async fn run(
    server: &dyn Server,
    global: &Global,
    command: KubernetesCommand,
) -> Outcome {
    match command {
        KubernetesCommand::Credentials { name } => credentials::print(global, &name).await?,
        KubernetesCommand::Setup {
            name,
            founders,
            backups,
        } => setup::run(global, &name, &founders, &backups).await?,
        KubernetesCommand::Enroll { pod, data_dir } => {
            enroll::run(server, global, &Pod::named(&pod)?, &data_dir).await?
        }
        KubernetesCommand::PreStop { pod, log } => {
            pre_stop::run(global, &Pod::named(&pod)?, &log).await?
        }
        KubernetesCommand::PreUpgrade {
            name,
            replicas,
            config,
        } => pre_upgrade::run(server, global, &name, replicas, config.as_deref()).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Repeats a step until it succeeds, and says why it has not. If the command failed instead,
/// Kubernetes would pause for up to five minutes.
async fn retry_forever<T>(
    attempt: impl AsyncFn() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let report = |error: &CommandError| output::explain(format!("Waiting: {}", error.message()));
    retry_while(|_| true, report, attempt).await
}
