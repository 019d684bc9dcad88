//! What the steady load and the bulk work share.

use anyhow::Result;
use cirrus_client::{Client, ClientConfig};
use cirrus_tests::cluster::TestCluster;

use crate::model::Model;
use crate::population::{Population, Size};
use crate::progress::Progress;
use crate::violations::Violations;

/// The application's side of the check, which outlives a cluster.
pub(crate) struct Microblog {
    pub(crate) population: Population,
    pub(crate) model: Model,
    pub(crate) violations: Violations,
    pub(crate) progress: Progress,
}

impl Microblog {
    pub(crate) fn new(size: Size) -> Microblog {
        Microblog {
            population: Population::new(size),
            model: Model::new(size.users),
            violations: Violations::default(),
            progress: Progress::default(),
        }
    }
}

/// Clients with the default timeouts and retries. They find later nodes by themselves.
pub(crate) struct Clients {
    pub(crate) for_load: Client,
    /// This has its own connections, so that the steady load does not queue behind its batches.
    pub(crate) for_operator: Client,
}

impl Clients {
    pub(crate) async fn connect(cluster: &TestCluster) -> Result<Clients> {
        Ok(Clients {
            for_load: Client::connect(ClientConfig::new(cluster.endpoints())).await?,
            for_operator: Client::connect(ClientConfig::new(cluster.endpoints())).await?,
        })
    }
}
