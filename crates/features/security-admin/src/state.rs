//! What this node's tasks have found about its certificate and its key ring, for the status, the
//! readiness and other nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cirrus_control_plane::{Condition, Fault, HealthSource};
use cirrus_gateway::JwtKeysProblem;
use cirrus_platform::Disk;
use cirrus_platform::tasks::{Cadence, Next};
use cirrus_proto::internal::v1::{Caller, StoredKeyRing, WrappedKeyRing};
use cirrus_proto::v1::{HealthFinding, NodeDetails, NodeSecurity};
use cirrus_proto::{Failure, Reason, refused};
use cirrus_routing::RequestPath;
use parking_lot::Mutex;

use crate::config::SecurityConfig;
use crate::expiry;
use crate::ring_file::unwrapped;
use crate::rotation::erasures_warning;

/// How often the files are checked. A change of the catalog is noticed at once.
pub(crate) const FILE_CHECKS: Cadence = Cadence::every_ms(500).at_once();

/// What a task keeps current.
#[derive(Clone, Copy)]
pub(crate) enum Credential {
    Certificate,
    KeyRing,
}

fn jwt_keys_finding(problem: &JwtKeysProblem, node_id: u64) -> HealthFinding {
    match problem {
        JwtKeysProblem::Unavailable(cause) => Condition::JwtKeysUnavailable.finding(format!(
            "node {node_id} cannot read the identity provider's keys, and rejects all JWTs: {cause}"
        )),
        JwtKeysProblem::Stale(cause) => Condition::JwtKeysStale.finding(format!(
            "node {node_id} can no longer read the identity provider's keys, and verifies JWTs with \
             the earlier keys: {cause}"
        )),
    }
}

/// The state of this node's certificate and key ring.
pub struct SecurityState {
    config: Arc<SecurityConfig>,
    disk: Arc<dyn Disk>,
    path: RequestPath,
    /// The fields about the key ring on the disk.
    stored_ring: Mutex<NodeSecurity>,
    /// Whether the node has opened its key ring's file, or has found that there is none.
    has_read_key_ring: AtomicBool,
    /// For each [`Credential`], the problem that keeps it from being up to date; empty if none.
    problems: Mutex<[String; 2]>,
    jwt_keys_problem: Mutex<Option<JwtKeysProblem>>,
}

impl SecurityState {
    pub(crate) fn new(
        config: &Arc<SecurityConfig>,
        disk: &Arc<dyn Disk>,
        path: &RequestPath,
    ) -> Arc<Self> {
        Arc::new(SecurityState {
            config: config.clone(),
            disk: disk.clone(),
            path: path.clone(),
            stored_ring: Mutex::default(),
            jwt_keys_problem: Mutex::default(),
            has_read_key_ring: AtomicBool::new(false),
            problems: Mutex::default(),
        })
    }

    /// Records and logs why a credential is not current, or that it is again.
    pub(crate) fn set_problem(&self, credential: Credential, failure: Option<&Failure>) {
        let problem = failure
            .map(|failure| failure.message.clone())
            .unwrap_or_default();
        if failure.is_some() {
            let name = match credential {
                Credential::Certificate => "certificate",
                Credential::KeyRing => "key ring",
            };
            tracing::warn!(problem, "cannot update this node's {name}; retrying");
        }
        self.problems.lock()[credential as usize] = problem;
    }

    /// Returns when a credential is checked next. A cluster that is being created should not wait
    /// for a whole period at each step.
    pub(crate) fn next_check(&self) -> Next {
        if self.not_ready().is_some() {
            Next::After(FILE_CHECKS.period() / 10)
        } else {
            Next::Period
        }
    }

    pub(crate) fn note_key_ring_read(&self) {
        self.has_read_key_ring.store(true, Ordering::Release);
    }

    pub(crate) fn note_key_ring_stored(&self, stored: NodeSecurity) {
        *self.stored_ring.lock() = stored;
    }

    /// Returns this node's key ring for another node that asks for it; `None` if it has none. Fails
    /// with NOT_READY until this node has read its file, since it may turn out to have one.
    pub(crate) fn share_key_ring(&self) -> Result<Option<StoredKeyRing>, Failure> {
        let keys = self.path.evaluators.rights().keys();
        let has_read = self.has_read_key_ring.load(Ordering::Acquire);
        match keys.held() {
            None if keys.encrypts() && !has_read => {
                let text = format!(
                    "waiting for node {} to open its key ring. {}",
                    self.path.cluster.node_id(),
                    self.security_problem()
                );
                Err(Failure::new(Reason::NotReady, text))
            }
            held => Ok(held.map(|ring| ring.to_stored())),
        }
    }

    /// Decrypts a key ring from an archive, if this node can reach its cluster key.
    pub(crate) async fn open_key_ring(
        &self,
        wrapped: &WrappedKeyRing,
    ) -> Result<StoredKeyRing, Failure> {
        let Some((keys, _)) = &self.config.encryption else {
            return Err(refused(
                "encryption at rest is disabled on this node; set `encryption.key_dir` or \
                 `encryption.key_command` to read encrypted backups",
            ));
        };
        let (ring, _key) = unwrapped(keys, &self.disk, wrapped).await?;
        Ok(ring.to_stored())
    }

    pub(crate) fn describe_security(&self) -> NodeSecurity {
        let tls = self.config.tls.as_ref();
        let certificate = tls.and_then(|tls| tls.certificate());
        let stored_ring = self.stored_ring.lock().clone();
        NodeSecurity {
            node_id: self.path.cluster.node_id(),
            problem: self.security_problem(),
            certificate_expires_at_ms: certificate.as_ref().map_or(0, |own| own.expires_at_ms),
            authority: certificate.map_or(0, |own| own.authority),
            trusted_authorities: tls.map_or(0, |tls| tls.authorities().0.len() as u32),
            ..stored_ring
        }
    }

    /// Returns the problems that keep the node's certificate or key ring from being up to date, as
    /// one text; empty if there are none.
    fn security_problem(&self) -> String {
        let expiry = self
            .expired_certificate_problem()
            .or_else(|| self.expiring_certificate_problem());
        self.task_failures_and(expiry.unwrap_or_default())
    }

    /// Returns the failures of the tasks and one other problem, which may be empty, as one text.
    fn task_failures_and(&self, other_problem: String) -> String {
        let mut problems = self.problems.lock().to_vec();
        problems.push(other_problem);
        problems.retain(|problem| !problem.is_empty());
        problems.join("; ")
    }

    fn expired_certificate_problem(&self) -> Option<String> {
        let own = self.config.tls.as_ref()?.certificate()?;
        expiry::own_expired(&own, self.path.cluster.now_ms())
    }

    fn expiring_certificate_problem(&self) -> Option<String> {
        let own = self.config.tls.as_ref()?.certificate()?;
        let lifetime_ms = self.config.certificate_lifetime_ms;
        expiry::own_expiring(&own, lifetime_ms, self.path.cluster.now_ms())
    }

    /// Records why the node cannot read the identity provider's keys; `None` once it can.
    pub fn set_jwt_keys_problem(&self, problem: Option<JwtKeysProblem>) {
        *self.jwt_keys_problem.lock() = problem;
    }
}

impl HealthSource for SecurityState {
    fn describe(&self, details: &mut NodeDetails) {
        let warning = self.stored_ring.lock().warning.clone();
        details.security_problem = self.task_failures_and(warning);
        details.accepts_plain_despite_tls = self.config.tls.is_some() && !self.config.needs_tls;

        let found = &mut details.findings;
        let policy = self.path.evaluators.rights().policy();

        if self.stored_ring.lock().has_unsaved_key && self.path.cluster.leads_catalog() {
            let message = "the cluster keys have changed since they were saved: copy a node's key \
                           directory, and run `cirrus key saved DIR` with the copy";
            found.push(Condition::KeysNotSaved.finding(message.to_owned()));
        }
        if let Some(ring) = self.path.evaluators.rights().keys().held() {
            let warning = erasures_warning(ring.generations().count());
            found.extend(Condition::ErasuresRunningOut.findings(warning));
        }

        // This is no fault, since an outage of the provider must not make all nodes unready.
        let id = self.path.cluster.node_id();
        if let Some(problem) = self.jwt_keys_problem.lock().as_ref() {
            found.push(jwt_keys_finding(problem, id));
        }
        if let Some(problem) = self.expiring_certificate_problem() {
            let message = format!("node {id}: {problem}");
            found.push(Condition::CertificateExpiring.finding(message));
        }

        let now_ms = self.path.cluster.now_ms();
        if let Some(web) = &self.config.web_certificate {
            found.extend(expiry::web_finding(id, &web.certificate(), now_ms));
        }
        if let Some(tls) = &self.config.tls {
            let (authorities, _pem) = tls.authorities();
            found.extend(expiry::authority_finding(&authorities, now_ms));

            // A new certificate would not help a client whose account was revoked or deleted.
            let mut in_use = tls.refresh_client_certificates();
            in_use.retain(|used| {
                let caller = Caller {
                    epoch: used.epoch,
                    ..Caller::account(&used.account)
                };
                policy.check_caller(&caller, || now_ms).is_ok()
            });
            found.extend(expiry::client_findings(&in_use, now_ms));
        }
    }

    fn fault(&self) -> Option<Fault> {
        if let Some(reason) = self.expired_certificate_problem() {
            let condition = Condition::CertificateExpired;
            return Some(Fault { condition, reason });
        }

        // Every node that starts or joins lacks its key ring for a moment, without any failure.
        let lacks_ring = self.path.evaluators.rights().keys().ring().is_err();
        let has_failed = !self.problems.lock()[Credential::KeyRing as usize].is_empty();
        if !lacks_ring || !has_failed || self.path.cluster.info().is_none() {
            return None;
        }
        Some(Fault {
            condition: Condition::KeysUnavailable,
            reason: self.not_ready()?,
        })
    }

    fn not_ready(&self) -> Option<String> {
        let rights = self.path.evaluators.rights();
        if let Err(failure) = rights.keys().ring() {
            let problem = self.problems.lock()[Credential::KeyRing as usize].clone();
            return Some(if problem.is_empty() {
                failure.message
            } else {
                format!("{}: {problem}", failure.message)
            });
        }
        if self.config.needs_tls && !rights.policy().is_enforced() {
            return Some("waiting for the cluster's roles".to_owned());
        }
        None
    }
}
