//! Changes the catalog's records about rights, certificates and keys, and keeps this node's own certificate and key ring current.
//!
//! | file | does |
//! | --- | --- |
//! | `records` | changes a record, and asks the nodes whether the change is in force |
//! | `access` | roles, accounts and the key for tokens |
//! | `certificates` | invitations, issued certificates, the authority's rotation, and this node's renewal |
//! | `cluster_keys`, `key_ring`, `ring_file` | this node's copy of the key ring, and the keys that wrap it |
//! | `abandoned_keys` | the cluster keys of removed nodes and lost disks |
//! | `erasure` | destroys users' keys |
//! | `usage` | what users take |

mod abandoned_keys;
mod access;
mod certificates;
mod cluster_keys;
mod erasure;
mod key_ring;
mod records;
mod ring_file;
mod usage;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cirrus_access::AuditLevel;
use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_proto::Failure;
use cirrus_proto::v1::NodeSecurity;
use cirrus_tls::Tls;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::cluster_keys::{ClusterKeys, KeyService};
use crate::node::ClusterNode;

/// How often the files are checked. A change of the catalog is noticed at once.
const TICK: Duration = Duration::from_millis(500);
/// Time limit for one of the node's own changes to the catalog.
const UPKEEP_BOUND: Duration = Duration::from_secs(5);

/// A node's settings for TLS, rights and encryption.
#[derive(Clone, Default)]
pub struct SecurityConfig {
    /// The node's certificate; `None` without TLS.
    pub tls: Option<Arc<Tls>>,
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
    /// Whether callers and users that take more than their share wait for the others.
    pub fair_shares: bool,
}

/// What the node's tasks have found.
#[derive(Default)]
pub(crate) struct SecurityState {
    /// The fields about the key ring on the disk.
    stored_ring: Mutex<NodeSecurity>,
    /// Whether the node has opened its key ring's file, or has found that there is none.
    has_read_key_ring: std::sync::atomic::AtomicBool,
    /// What keeps the certificate and the key ring from being current.
    problems: Mutex<[String; 2]>,
    measured: tokio::sync::Mutex<HashMap<u32, usage::Measured>>,
}

impl ClusterNode {
    /// Starts the tasks that the node's settings need.
    pub(crate) fn start_security(self: &Arc<Self>) {
        self.spawn(usage::run(self.clone()));
        let node = self.clone();
        self.spawn(async move { node.catch_up_on_rights().await });
        if let Some(tls) = self.config.security.tls.clone() {
            let node = self.clone();
            self.spawn(async move {
                loop {
                    let seen = node.catalog_next();
                    node.pause(0, seen, node.tend_certificate(&tls).await).await;
                }
            });
        }
        if let Some((keys, path)) = self.config.security.encryption.clone() {
            let (disk, owner) = (self.config.machine.disk.clone(), self.replication.node().incarnation.to_bytes());
            let (node, mut file) = (self.clone(), ring_file::RingFile::new(keys, disk, path, owner));
            let mut attempts = abandoned_keys::Attempts::default();
            self.spawn(async move {
                loop {
                    let seen = node.catalog_next();
                    node.pause(1, seen, node.tend_key_ring(&mut file, &mut attempts).await).await;
                }
            });
        }
    }

    fn catalog_next(&self) -> u64 {
        self.replication.shard(CATALOG_SHARD).map_or(0, |catalog| catalog.applied_next())
    }

    /// Reports a task's outcome, and waits until it should run again.
    async fn pause(&self, task: usize, catalog_next: u64, outcome: Result<(), Failure>) {
        let problem = outcome.err().map(|failure| failure.message).unwrap_or_default();
        if std::mem::replace(&mut self.security.problems.lock()[task], problem.clone()) != problem
            && !problem.is_empty()
        {
            tracing::warn!(problem, "the node's {} is not current", ["certificate", "key ring"][task]);
        }
        // A cluster that is being created should not wait for a whole tick at each step.
        let until =
            Instant::now() + if self.security_not_ready().is_some() && problem.is_empty() { TICK / 10 } else { TICK };
        let catalog = self.replication.shard(CATALOG_SHARD).filter(|_| problem.is_empty());
        if !matches!(catalog, Some(catalog) if catalog.wait_applied(catalog_next, until).await.is_ok()) {
            tokio::time::sleep_until(until).await;
        }
    }

    /// Returns what keeps the node's certificate or key ring from being current; empty if nothing does.
    pub(crate) fn security_problem(&self) -> String {
        let problems = self.security.problems.lock();
        problems.iter().filter(|problem| !problem.is_empty()).cloned().collect::<Vec<_>>().join("; ")
    }

    /// Whether the node needs roles or a key ring, which the cluster cannot have before its feature level rises.
    pub fn awaits_finalization(&self) -> bool {
        (self.config.security.needs_tls || self.config.security.encryption.is_some())
            && self.has_read_catalog()
            && self.check_feature_level(cirrus_proto::feature_level::LAYOUT).is_err()
    }

    /// Like [`ClusterNode::security_problem`], but also with what only an operator can put right.
    pub(crate) fn security_warning(&self) -> String {
        let both = [self.security_problem(), self.security.stored_ring.lock().warning.clone()];
        both.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join("; ")
    }

    /// Returns what the node lacks before it can serve clients.
    pub(crate) fn security_not_ready(&self) -> Option<String> {
        let rights = self.evaluators.rights();
        if self.awaits_finalization() {
            return Some("TLS and encryption need a higher feature level: run `cirrus upgrade finalize`".to_owned());
        }
        if let Err(failure) = rights.keys().ring() {
            let problem = self.security.problems.lock()[1].clone();
            return Some(if problem.is_empty() { failure.message } else { format!("{}: {problem}", failure.message) });
        }
        (self.config.security.needs_tls && !rights.policy().is_enforced())
            .then(|| "waits for the cluster's roles".to_owned())
    }

    /// Whether the holder of a node's certificate belongs to the cluster. A node whose catalog has no leader may have missed new members,
    /// and must accept them to catch up.
    pub fn is_member(&self, node_id: u64) -> bool {
        let is_led = |catalog: Arc<cirrus_replication::Shard>| catalog.leader().borrow().leader.is_some();
        let may_be_listed = {
            let ids = &self.layout.read().member_ids;
            ids.contains(&node_id) || !ids.contains(&self.config.node_id)
        };
        (may_be_listed || !self.replication.shard(CATALOG_SHARD).is_some_and(is_led)) && !self.was_removed(node_id)
    }

    /// Whether a node was removed from the cluster.
    pub fn was_removed(&self, node_id: u64) -> bool {
        self.layout.read().layout.removed_node_ids.contains(&node_id)
    }

    /// Returns the node's settings for TLS, rights and encryption.
    pub fn security_config(&self) -> &SecurityConfig {
        &self.config.security
    }
}
