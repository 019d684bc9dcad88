//! `[tls]`, `[jwt]`, `[audit]` and `[encryption]` (docs/security/).

use std::path::{Path, PathBuf};

use cirrus_security_admin::ClusterKeys;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::list_or_commas;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// `[tls]`: the node's certificate.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// The directory with ca.crt, tls.crt and tls.key. Changed files are reloaded without a
    /// restart. Empty: `tls` in the data directory, if that has a certificate.
    pub dir: PathBuf,
    /// A directory with tls.crt and tls.key from any certificate authority, for browsers. The node
    /// uses this certificate at `http_public_listen`, or else at `http_listen`. Empty: the node
    /// uses its own certificate.
    pub web_dir: PathBuf,
    /// How long the certificates from the cluster's own authority are valid, in milliseconds. The
    /// node renews its certificate when a third of this time is left. 0: the node never changes the
    /// certificate's files.
    pub certificate_lifetime_ms: u64,
}

impl Default for TlsSection {
    fn default() -> Self {
        TlsSection {
            dir: PathBuf::new(),
            web_dir: PathBuf::new(),
            certificate_lifetime_ms: 90 * DAY_MS,
        }
    }
}

/// `[jwt]`: an identity provider whose tokens the node accepts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct JwtSection {
    /// The provider's public keys as a JSON Web Key Set: a file, or a URL that begins with
    /// https://. Empty: the issuer names the URL (OpenID Connect Discovery).
    pub keys: String,
    /// The value that the claim `iss` must have. Empty: no JWT is accepted.
    pub issuer: String,
    /// The value that the token's audience claim (see `audience_claim`) must have. Required with
    /// `issuer`.
    pub audience: String,
    /// The claim that names a token's audience. Empty: `aud`, or `client_id` if the token has no
    /// `aud`.
    pub audience_claim: String,
    /// The claim that contains the caller's name. In a role's rules, `$self` stands for this name.
    pub name_claim: String,
    /// The claim with the caller's roles, or a path such as `realm_access.roles`. Empty: the
    /// provider cannot give roles.
    pub roles_claim: String,
    /// The roles that all of the provider's callers have. Give each rule that allows something the
    /// condition `user=$self` (docs/security/end-users.md).
    #[serde(deserialize_with = "list_or_commas")]
    pub roles: Vec<String>,
}

impl Default for JwtSection {
    fn default() -> Self {
        JwtSection {
            keys: Default::default(),
            issuer: Default::default(),
            audience: Default::default(),
            audience_claim: Default::default(),
            name_claim: "sub".to_owned(),
            roles_claim: Default::default(),
            roles: Vec::new(),
        }
    }
}

/// `[audit]`: the decisions that the node keeps in `audit` in its data directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AuditSection {
    /// Which requests the audit log records. `cirrus audit follow` shows all new events at any
    /// level.
    pub level: AuditLevel,
    /// How long the audit log keeps an event, in milliseconds.
    pub keep_ms: u64,
    /// Maximum size of administrators' events, in MiB. All other events together may take the same
    /// size. Above this size, the oldest events are deleted early.
    pub keep_mib: u64,
}

/// Which decisions are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AuditLevel {
    /// Administrators' requests, and everything that was denied.
    Denials,
    /// Also writes and calls.
    Writes,
    /// Also reads.
    Reads,
}

impl From<AuditLevel> for cirrus_auth::AuditLevel {
    fn from(level: AuditLevel) -> Self {
        match level {
            AuditLevel::Denials => Self::Denials,
            AuditLevel::Writes => Self::Writes,
            AuditLevel::Reads => Self::Reads,
        }
    }
}

impl Default for AuditSection {
    fn default() -> Self {
        AuditSection {
            level: AuditLevel::Denials,
            keep_ms: 90 * DAY_MS,
            keep_mib: 256,
        }
    }
}

/// `[encryption]`: encrypts users' data at rest. All nodes of a cluster need it from their first
/// start on, or none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct EncryptionSection {
    /// A directory for the cluster key, which encrypts the key ring. The directory must be outside
    /// the data directory, and belongs on another disk.
    pub key_dir: PathBuf,
    /// A program that keeps cluster keys in a key management service (KMS), as an alternative to
    /// `key_dir`. The node runs the program with `create`, `get ID` or `destroy ID`.
    pub key_command: PathBuf,
    /// The file with the node's copy of the key ring. No backup can be read without a copy of the
    /// key ring. Empty: KEYRING in the data directory.
    pub key_ring: PathBuf,
}

impl EncryptionSection {
    /// Returns the source of cluster keys and the key ring's path, if the node encrypts.
    pub(crate) fn sources(&self, data_dir: &Path) -> Option<(ClusterKeys, PathBuf)> {
        let is_set = |path: &Path| !path.as_os_str().is_empty();
        let keys = if is_set(&self.key_dir) {
            ClusterKeys::Directory(self.key_dir.clone())
        } else if is_set(&self.key_command) {
            ClusterKeys::command(self.key_command.clone())
        } else {
            return None;
        };

        let key_ring = if is_set(&self.key_ring) {
            self.key_ring.clone()
        } else {
            data_dir.join("KEYRING")
        };
        Some((keys, key_ring))
    }
}
