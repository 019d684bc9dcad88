//! A node's settings for security, and whether they fit its data.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cirrus_auth::AuditLevel;
use cirrus_control_plane::CertifiedCluster;
use cirrus_proto::internal::v1::NodeIdentity;
use cirrus_proto::{Failure, Reason};
use cirrus_tls::{Holder, Tls, WebCertificate};

use crate::cluster_keys::ClusterKeys;

/// A node's settings for TLS, rights and encryption.
#[derive(Clone, Default)]
pub struct SecurityConfig {
    /// The node's certificate; `None` without TLS.
    pub tls: Option<Arc<Tls>>,
    /// The certificate for browsers, whose expiry the node reports.
    pub web_certificate: Option<Arc<WebCertificate>>,
    /// The cluster that the certificate names.
    pub cluster_id: Option<String>,
    /// Whether the node refuses connections without TLS.
    pub needs_tls: bool,
    /// The host names and IP addresses that its certificate should have.
    pub hosts: Vec<String>,
    /// The life of the certificates that it issues to itself; 0: it leaves its files alone.
    pub certificate_lifetime_ms: u64,
    /// Where the cluster keys and the key ring are; `None` if the node does not encrypt.
    pub encryption: Option<(ClusterKeys, PathBuf)>,
    /// Which decisions are kept.
    pub audit: AuditLevel,
}

impl SecurityConfig {
    /// Checks that the certificate and the settings for encryption fit the node and its data.
    ///
    /// # Errors
    /// NODE_CONFLICT.
    pub fn check_fits(
        &self,
        node_id: u64,
        data_dir: &Path,
        identity: Option<&NodeIdentity>,
    ) -> Result<(), Failure> {
        // A directory that belongs to no cluster yet fits any cluster's settings.
        let identity = identity.filter(|identity| !identity.cluster_id.is_empty());
        if let Some(tls) = &self.tls {
            check_certificate_fits(tls, node_id, data_dir, identity)?;
        }

        let Some(identity) = identity else {
            return Ok(());
        };
        let directory = data_dir.display();
        if identity.encrypts && self.encryption.is_none() {
            return conflict(format!(
                "{directory} is encrypted: set encryption.key_dir or encryption.key_command"
            ));
        }
        if !identity.encrypts && self.encryption.is_some() {
            return conflict(format!(
                "{directory} belongs to a cluster that does not encrypt. To encrypt its data, \
                 restore a backup into a new cluster that does"
            ));
        }
        Ok(())
    }
}

fn conflict(text: String) -> Result<(), Failure> {
    Err(Failure::new(Reason::NodeConflict, text))
}

/// Checks that the certificate names this node, and the cluster to which its data belongs.
fn check_certificate_fits(
    tls: &Tls,
    node_id: u64,
    data_dir: &Path,
    identity: Option<&NodeIdentity>,
) -> Result<(), Failure> {
    let names = tls.certificate().and_then(|certificate| certificate.names);
    let path = tls.files().path().display();
    let Some((cluster_id, holder)) = names else {
        return conflict(format!(
            "the certificate in {path} lacks the URI cirrus://CLUSTER/node/{node_id}; issue a \
             certificate with that URI as a subject alternative name (docs/security/tls.md)"
        ));
    };
    if holder != Holder::Node(node_id) {
        return conflict(format!(
            "{path} has the certificate of {holder}, but this is node {node_id}; use this node's \
             own certificate, or correct --node-id"
        ));
    }

    if let Some(identity) = identity
        && identity.cluster_id != cluster_id
    {
        let directory = data_dir.display();
        let stored_id = &identity.cluster_id;
        return conflict(format!(
            "{path} has a certificate for cluster {cluster_id}, but {directory} belongs to \
             {stored_id}; create matching certificates with `cirrus cert init --cluster \
             {stored_id}`"
        ));
    }
    Ok(())
}

impl CertifiedCluster for SecurityConfig {
    fn cluster_id(&self) -> Result<Option<String>, Failure> {
        let Some(tls) = &self.tls else {
            return Ok(None);
        };
        let Some(own) = tls.certificate() else {
            return Ok(None);
        };
        // A node that has lost its disk would otherwise create a second cluster with the same id.
        if own.authority > 0
            && tls
                .files()
                .authority()
                .map_err(Failure::internal)?
                .is_none()
        {
            let text = "this node's certificate belongs to a cluster that was created before. To \
                        rejoin that cluster, list its nodes in --join, and wait until one of them \
                        is running. For a new cluster, create new certificates with `cirrus cert \
                        init`";
            return Err(Failure::new(Reason::NodeConflict, text));
        }
        Ok(own.cluster_id().map(str::to_owned))
    }
}
