//! The certificates that a cluster needs before it runs: those of its authority, its first nodes
//! and its administrator.

use std::io;

use cirrus_auth::ADMINISTRATOR;
use cirrus_auth::changes::FIRST_EPOCH;
use cirrus_tls::{Authority, Files, Holder, NewKey, Order};

use crate::moments::now_ms;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// A node replaces its first certificate as soon as it runs.
const NODE_LIFETIME_MS: u64 = 90 * DAY_MS;
/// The life of a certificate that a person keeps, and renews.
pub(crate) const ACCOUNT_LIFETIME_MS: u64 = 365 * DAY_MS;
/// The life of an administrator's certificate that stays beside the nodes, where nobody would
/// notice it expire.
pub const UNATTENDED_LIFETIME_MS: u64 = 3650 * DAY_MS;
/// The directory with the administrator's certificate, among the others, or in the data directory
/// of `serve --auto-tls`.
pub const ADMIN_DIRECTORY: &str = "admin";

/// Creates the authority of a new cluster, whose id is random unless it is given.
pub fn new_authority(cluster_id: Option<String>) -> io::Result<Authority> {
    let cluster_id = cluster_id.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    Authority::create(&cluster_id, now_ms())
}

/// Writes a node's certificate, and the authority's key, without which the node creates no cluster.
pub fn write_node(authority: &Authority, node_id: u64, files: &Files) -> io::Result<()> {
    // The certificate comes last, since it shows that the directory is complete.
    files.store_authority(authority)?;
    write(
        authority,
        Holder::Node(node_id),
        &local_hosts(),
        NODE_LIFETIME_MS,
        files,
    )
}

/// Issues a certificate for the first administrator, and writes it and its key to `files`.
///
/// # Errors
/// If the certificate cannot be made, or a file cannot be written.
pub fn write_administrator(
    authority: &Authority,
    lifetime_ms: u64,
    files: &Files,
) -> io::Result<()> {
    let holder = Holder::Account {
        name: ADMINISTRATOR.to_owned(),
        epoch: FIRST_EPOCH,
    };
    write(authority, holder, &[], lifetime_ms, files)
}

/// Returns the names in a node's first certificate. The node adds its others.
pub(crate) fn local_hosts() -> Vec<String> {
    ["127.0.0.1", "localhost"].map(str::to_owned).to_vec()
}

/// Generates a key, issues a certificate for it, and writes both.
fn write(
    authority: &Authority,
    holder: Holder,
    hosts: &[String],
    lifetime_ms: u64,
    files: &Files,
) -> io::Result<()> {
    let key = NewKey::generate()?;
    let certificate = authority.issue(&Order {
        holder,
        public_key: &key.public,
        hosts,
        now_ms: now_ms(),
        lifetime_ms,
    })?;
    files.install(&key, &certificate)
}
