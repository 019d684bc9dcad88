//! Chooses the cluster to which a command goes. Flags and variables come first, then a running
//! `cirrus dev`, then the default address.

use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

use cirrus_tls::Files;

use crate::dev_socket::{DevCluster, DevConnection};
use crate::first_certificates::ADMIN_DIRECTORY;

/// The address on which a node listens by default.
pub(crate) const DEFAULT_ENDPOINT: &str = "127.0.0.1:7100";

/// A cluster, and how to reach it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) endpoints: Vec<String>,
    pub(crate) cluster_id: Option<String>,
    pub(crate) credentials: Option<PathBuf>,
}

impl Target {
    /// Fills in what the user has not named. Fails instead of guessing between several clusters.
    pub(crate) fn complete(self) -> Result<Target, String> {
        if !self.endpoints.is_empty() {
            return Ok(self);
        }

        let connections = DevConnection::all()?;
        let running = connections.into_iter().map(|dev| dev.cluster).collect();
        self.choose(running, default_endpoint_listens)
    }

    /// Chooses between the `running` clusters of `cirrus dev` and the default address.
    fn choose(
        self,
        mut running: Vec<DevCluster>,
        default_listens: impl FnOnce() -> bool,
    ) -> Result<Target, String> {
        if let Some(cluster_id) = &self.cluster_id {
            running.retain(|dev| dev.cluster_id == *cluster_id);
        }
        let Some(dev) = running.first() else {
            let credentials = self.credentials.or_else(local_administrator);
            return Ok(Target {
                endpoints: vec![DEFAULT_ENDPOINT.to_owned()],
                credentials,
                ..self
            });
        };

        // A node at the default address is a further choice, unless the user has named a cluster,
        // or that node belongs to one of these clusters.
        let mut choices: Vec<String> = running.iter().map(describe).collect();
        let dev_has_default = running
            .iter()
            .flat_map(|dev| &dev.endpoints)
            .any(|endpoint| endpoint == DEFAULT_ENDPOINT);
        let default_may_compete = self.cluster_id.is_none() && !dev_has_default;
        if default_may_compete && default_listens() {
            choices.push(DEFAULT_ENDPOINT.to_owned());
        }
        if choices.len() > 1 {
            return Err(format!(
                "several clusters run on this machine: {}; choose one with --endpoints or \
                 CIRRUS_ENDPOINTS",
                choices.join(" and ")
            ));
        }

        Ok(Target {
            endpoints: dev.endpoints.clone(),
            // If a node has ended, another cluster's node may have taken its port.
            cluster_id: Some(dev.cluster_id.clone()),
            credentials: self.credentials.or_else(|| dev.credentials.clone()),
        })
    }
}

fn default_endpoint_listens() -> bool {
    let Ok(address) = DEFAULT_ENDPOINT.parse() else {
        return false;
    };
    TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok()
}

fn describe(dev: &DevCluster) -> String {
    format!(
        "{} (`cirrus dev` in {})",
        dev.endpoints.join(","),
        dev.data_dir.display()
    )
}

/// Returns the credentials that `serve --auto-tls` has created, if this command has that node's
/// environment, as in its container.
fn local_administrator() -> Option<PathBuf> {
    let directory = PathBuf::from(std::env::var_os("CIRRUS_DATA_DIR")?).join(ADMIN_DIRECTORY);
    Files::at(&directory).has_certificate().then_some(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dev(id: &str) -> DevCluster {
        let endpoints = vec![format!("{id}:1")];
        let credentials = Some("admin".into());
        DevCluster {
            cluster_id: id.to_owned(),
            endpoints,
            http_addresses: Vec::new(),
            credentials,
            data_dir: id.into(),
        }
    }

    #[test]
    fn what_the_user_names_counts_and_nothing_is_guessed() -> Result<(), String> {
        let named = Target {
            endpoints: vec!["other:1".to_owned()],
            ..Target::default()
        };
        assert_eq!(named.clone().complete()?, named);
        assert_eq!(
            Target::default().choose(vec![], || true)?.endpoints,
            [DEFAULT_ENDPOINT]
        );
        let found = Target {
            credentials: Some("own".into()),
            ..Target::default()
        }
        .choose(vec![dev("a")], || false)?;
        assert_eq!(
            (found.cluster_id, found.credentials),
            (Some("a".to_owned()), Some("own".into()))
        );

        assert!(Target::default().choose(vec![dev("a")], || true).is_err());
        assert!(
            Target::default()
                .choose(vec![dev("a"), dev("b")], || false)
                .is_err()
        );
        let by_id = |id: &str| Target {
            cluster_id: Some(id.to_owned()),
            ..Target::default()
        };
        assert_eq!(
            by_id("b")
                .choose(vec![dev("a"), dev("b")], || true)?
                .endpoints,
            ["b:1"]
        );
        assert_eq!(
            by_id("c").choose(vec![dev("a")], || true)?.credentials,
            None
        );
        Ok(())
    }
}
