//! Reads what a certificate says about its holder. Nothing here checks signatures.

use std::net::IpAddr;
use std::{fmt, io};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::extensions::GeneralName;

use crate::invalid;

/// Whom a certificate names within a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The node with this id.
    Node(u64),
    /// An account.
    Account {
        /// The account's name.
        name: String,
        /// The account's epoch when the certificate was issued; 0 if another authority issued it.
        epoch: u64,
    },
    /// The cluster's authority with this number.
    Authority(u32),
}

/// The parts of a certificate that Cirrus uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The cluster's id and the holder; `None` if the certificate has no URI of Cirrus.
    pub names: Option<(String, Holder)>,
    /// The host names and IP addresses for which it is valid.
    pub hosts: Vec<String>,
    /// When it expires, in Unix milliseconds.
    pub expires_at_ms: u64,
    /// The number of the cluster's authority that signed it; 0 if another authority did.
    pub authority: u32,
}

/// The common name of an authority begins with this, followed by its number.
pub(crate) const AUTHORITY_NAME: &str = "Cirrus authority ";

impl Holder {
    pub(crate) fn uri(&self, cluster_id: &str) -> String {
        match self {
            Holder::Node(node_id) => format!("cirrus://{cluster_id}/node/{node_id}"),
            Holder::Account { name, epoch } => {
                format!("cirrus://{cluster_id}/account/{name}/{epoch}")
            }
            Holder::Authority(number) => format!("cirrus://{cluster_id}/authority/{number}"),
        }
    }

    /// Returns the cluster's id and the holder in a URI; `None` if it is no URI of Cirrus.
    fn parse(uri: &str) -> Option<(String, Holder)> {
        let parts: Vec<&str> = uri.strip_prefix("cirrus://")?.split('/').collect();
        let (cluster_id, path) = parts.split_first()?;
        if !is_cluster_id(cluster_id) {
            return None;
        }

        let holder = match *path {
            ["node", node_id] => Holder::Node(node_id.parse().ok()?),
            ["account", name] => Holder::Account {
                name: name.to_owned(),
                epoch: 0,
            },
            ["account", name, epoch] => Holder::Account {
                name: name.to_owned(),
                epoch: epoch.parse().ok()?,
            },
            ["authority", number] => Holder::Authority(number.parse().ok()?),
            _ => return None,
        };
        Some(((*cluster_id).to_owned(), holder))
    }
}

/// Whether a text can be a cluster's id, which is part of URIs, headers and file names.
pub(crate) fn is_cluster_id(text: &str) -> bool {
    (1..=64).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Holder::Node(node_id) => write!(f, "node {node_id}"),
            Holder::Account { name, .. } => write!(f, "account {}", name.escape_debug()),
            Holder::Authority(number) => write!(f, "authority {number}"),
        }
    }
}

impl Certificate {
    /// Reads a certificate in DER.
    ///
    /// # Errors
    /// If the bytes are no certificate, or name more than one holder.
    pub fn from_der(der: &[u8]) -> io::Result<Certificate> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).map_err(invalid)?;

        let mut names = None;
        let mut hosts = Vec::new();
        let alternatives = parsed.subject_alternative_name().map_err(invalid)?;
        for name in alternatives
            .iter()
            .flat_map(|extension| &extension.value.general_names)
        {
            match name {
                GeneralName::URI(uri) => {
                    let Some(named) = Holder::parse(uri) else {
                        continue;
                    };
                    if names.is_some() {
                        return Err(invalid(
                            "the certificate names more than one node or account; use a separate \
                             certificate for each node or account",
                        ));
                    }
                    names = Some(named);
                }
                GeneralName::DNSName(host) => hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => {
                    if let Some(address) = ip_address(bytes) {
                        hosts.push(address.to_string());
                    }
                }
                _ => {}
            }
        }

        // The number 0 stands for an authority that is not the cluster's own.
        let issuer = parsed.issuer().iter_common_name().next();
        let issuer_name = issuer.and_then(|name| name.as_str().ok());
        let authority = issuer_name.and_then(authority_number).unwrap_or(0);

        // A time before 1970 has passed just as well.
        let expires_at_seconds = parsed.validity().not_after.timestamp();
        let expires_at_ms = u64::try_from(expires_at_seconds)
            .unwrap_or(0)
            .saturating_mul(1000);
        Ok(Certificate {
            names,
            hosts,
            expires_at_ms,
            authority,
        })
    }

    /// Reads the first certificate in a PEM text.
    ///
    /// # Errors
    /// Like [`Certificate::from_der`].
    pub fn from_pem(pem: &str) -> io::Result<Certificate> {
        Certificate::from_der(&CertificateDer::from_pem_slice(pem.as_bytes()).map_err(invalid)?)
    }

    /// Returns the id of the cluster that the certificate names.
    pub fn cluster_id(&self) -> Option<&str> {
        self.names
            .as_ref()
            .map(|(cluster_id, _)| cluster_id.as_str())
    }

    /// Returns the holder.
    pub fn holder(&self) -> Option<&Holder> {
        self.names.as_ref().map(|(_, holder)| holder)
    }

    /// Returns the holder's id if it is a node.
    pub fn node_id(&self) -> Option<u64> {
        if let Some(Holder::Node(node_id)) = self.holder() {
            Some(*node_id)
        } else {
            None
        }
    }
}

/// Reads an address of IPv4 or IPv6.
fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(IpAddr::from(v4));
    }
    let v6 = <[u8; 16]>::try_from(bytes).ok()?;
    Some(IpAddr::from(v6))
}

/// Returns the number in the common name of a cluster's authority.
fn authority_number(common_name: &str) -> Option<u32> {
    common_name.strip_prefix(AUTHORITY_NAME)?.parse().ok()
}

/// Returns all certificates in a PEM text.
pub(crate) fn certificates(pem: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(invalid)
}
