//! What the command line needs from the server. The program `cirrus` supplies it, so that this
//! crate stays a client.

use std::fmt::Debug;
use std::path::Path;

use cirrus_proto::Failure;

use crate::arguments::{Format, ServeArgs};
use crate::failure::{CommandError, Outcome};

/// The commands and checks that work on a node's own settings or files.
pub trait Server: Debug + Sync {
    /// `cirrus serve`: runs a node until it has stopped.
    fn serve(&self, arguments: &ServeArgs, format: Format) -> Outcome;

    /// `cirrus doctor`: checks the data directory of a stopped node.
    fn doctor(&self, data_dir: &Path, format: Format) -> Outcome;

    /// Returns a configuration file that explains every setting.
    fn explained_config(&self) -> String;

    /// Checks that a node of this version would accept a configuration file in Kubernetes.
    fn check_pod_config(&self, file: Option<&Path>) -> Result<(), CommandError>;

    /// Returns the environment's variables that begin with `CIRRUS_`, and that nothing reads.
    fn unknown_variables(&self) -> Vec<UnknownVariable>;

    /// Returns the ids of the cluster and the node to which a data directory belongs; `None` if it
    /// belongs to no cluster yet.
    fn directory_owner(&self, data_dir: &Path) -> Result<Option<(String, u64)>, Failure>;
}

/// An environment variable that is probably misspelt.
pub struct UnknownVariable {
    /// Names the variable, and the one that may be meant.
    pub problem: String,
    /// Whether one of the clients' variables may be meant.
    pub is_about_clients: bool,
}
