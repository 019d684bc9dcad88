//! Uses the cluster's authority. Its key is in the catalog, so every node can renew its own
//! certificate, even without a quorum.

use std::io;
use std::sync::Arc;

use cirrus_auth::changes::no_account;
use cirrus_auth::{sha256, unauthenticated};
use cirrus_evaluator::Evaluators;
use cirrus_platform::tasks::{Cadence, Next, Task, Tasks};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{StoredInvitation, StoredSecrets};
use cirrus_proto::v1::{
    EnrollRequest, InviteNodeRequest, InviteNodeResponse, IssueCertificateRequest,
    IssuedCertificate, NodeSecurity, RotateAuthorityRequest, RotateAuthorityResponse,
};
use cirrus_proto::{Failure, Reason, time};
use cirrus_routing::ClusterView;
use cirrus_tls::{Authority, Holder, NewKey, Order, Tls, invitation};
use tokio::time::Instant;

use crate::access::AccessControl;
use crate::config::SecurityConfig;
use crate::peers::SecurityPeers;
use crate::records::{OWN_CHANGE_TIMEOUT, Records};
use crate::state::{Credential, FILE_CHECKS, SecurityState};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const INVITATION_TTL_MS: (u64, u64) = (10 * 60 * 1000, 7 * DAY_MS);
const ACCOUNT_TTL_MS: (u64, u64) = (365 * DAY_MS, 3650 * DAY_MS);
const INVITATIONS_MAX: usize = 256;
const PUBLIC_KEY_BYTES_MAX: usize = 2048;
/// The life of an invited node's first certificate, if the inviting node has no setting.
const FIRST_LIFETIME_MS: u64 = 90 * DAY_MS;
/// A certificate that the node does not renew itself is reported this long before it expires.
const WARNED_BEFORE_MS: u64 = 7 * DAY_MS;

fn refused(text: impl Into<String>) -> Failure {
    Failure::new(Reason::ChangeRefused, text)
}

fn authority_in(secrets: &StoredSecrets) -> Result<Authority, Failure> {
    let none = || {
        refused(
            "this cluster has no authority of its own: it runs without TLS, or with other \
             certificates (docs/security.md)",
        )
    };
    Authority::from_stored(secrets.authority.clone().ok_or_else(none)?).map_err(Failure::internal)
}

fn checked_ttl(ttl_ms: u64, (default_ms, max_ms): (u64, u64)) -> Result<u64, Failure> {
    match ttl_ms {
        0 => Ok(default_ms),
        _ if ttl_ms > max_ms => Err(Failure::invalid_field(
            "ttl_ms",
            format!("{ttl_ms} is above the limit of {max_ms}"),
        )),
        _ => Ok(ttl_ms),
    }
}

fn issue(authority: &Authority, order: &Order<'_>) -> Result<IssuedCertificate, Failure> {
    if order.public_key.len() > PUBLIC_KEY_BYTES_MAX {
        return Err(Failure::too_large(
            Reason::InvalidField,
            "public_key",
            order.public_key.len(),
            PUBLIC_KEY_BYTES_MAX,
        ));
    }
    authority
        .issue(order)
        .map_err(|error| Failure::invalid_field("certificate", error))
}

async fn on_files<T: Send + 'static>(
    tls: &Arc<Tls>,
    work: impl FnOnce(&Tls) -> io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let tls = tls.clone();
    threads::spawn_blocking(move || work(&tls))
        .await
        .map_err(Failure::internal)?
        .map_err(Failure::internal)
}

/// Serves the requests for invitations and certificates, and renews this node's certificate.
pub struct Certificates {
    config: Arc<SecurityConfig>,
    cluster: Arc<ClusterView>,
    evaluators: Arc<Evaluators>,
    records: Arc<Records>,
    nodes: Arc<SecurityPeers>,
    access: Arc<AccessControl>,
    state: Arc<SecurityState>,
}

impl Certificates {
    pub(crate) fn new(
        config: &Arc<SecurityConfig>,
        cluster: &Arc<ClusterView>,
        evaluators: &Arc<Evaluators>,
        records: &Arc<Records>,
        nodes: &Arc<SecurityPeers>,
        access: &Arc<AccessControl>,
        state: &Arc<SecurityState>,
    ) -> Arc<Self> {
        Arc::new(Certificates {
            config: config.clone(),
            cluster: cluster.clone(),
            evaluators: evaluators.clone(),
            records: records.clone(),
            nodes: nodes.clone(),
            access: access.clone(),
            state: state.clone(),
        })
    }

    /// Starts the task that keeps this node's certificate current, if it has one.
    pub(crate) fn start(self: &Arc<Self>, tasks: &Tasks) {
        if let Some(tls) = self.config.tls.clone() {
            tasks.start(Renewal {
                certificates: self.clone(),
                tls,
                catalog_next: 0,
            });
        }
    }

    /// Returns an invitation for a node.
    ///
    /// # Errors
    /// INVALID_FIELD; CHANGE_REFUSED without an authority; those of a catalog command.
    pub async fn invite_node(
        &self,
        request: InviteNodeRequest,
        deadline: Instant,
    ) -> Result<InviteNodeResponse, Failure> {
        let node_id = request.node_id;
        let now_ms = self.cluster.now_ms();
        let secret = rand::random::<[u8; 32]>();
        if node_id == 0 || self.cluster.was_removed(node_id) {
            return Err(Failure::invalid_field(
                "node_id",
                format!("{node_id} cannot be used: ids count from 1, and are never reused"),
            ));
        }
        self.cluster.check_accepts_nodes()?;
        self.records.secrets()?;
        let expires_at_ms = now_ms + checked_ttl(request.ttl_ms, INVITATION_TTL_MS)?;

        let invite = |secrets: &mut StoredSecrets| {
            let invitation = invitation::encode(&authority_in(secrets)?, node_id, &secret)
                .map_err(Failure::internal)?;
            // A new invitation for a node cancels the earlier one.
            secrets
                .invitations
                .retain(|other| other.expires_at_ms > now_ms && other.node_id != node_id);
            if secrets.invitations.len() >= INVITATIONS_MAX {
                return Err(refused(format!(
                    "{INVITATIONS_MAX} invitations are open, which is the limit"
                )));
            }
            let secret_sha256 = sha256(&secret).to_vec().into();
            secrets.invitations.push(StoredInvitation {
                secret_sha256,
                node_id,
                expires_at_ms,
                used_by: String::new(),
            });
            Ok(invitation)
        };
        let (invitation, index) = self.records.change_record(deadline, invite).await?;
        self.nodes.describe_nodes(index, deadline).await;
        Ok(InviteNodeResponse {
            invitation,
            expires_at_ms,
        })
    }

    /// Exchanges an invitation for a certificate. Also returns the node's id.
    ///
    /// # Errors
    /// UNAUTHENTICATED, INVALID_FIELD; those of a catalog command.
    pub async fn enroll(
        &self,
        request: EnrollRequest,
        deadline: Instant,
    ) -> Result<(u64, IssuedCertificate), Failure> {
        let invitation = invitation::decode(&request.invitation)
            .map_err(|error| unauthenticated(error.to_string()))?;
        let hash = sha256(&invitation.secret);
        let now_ms = self.cluster.now_ms();
        let redeem = |secrets: &mut StoredSecrets| {
            let found = secrets
                .invitations
                .iter_mut()
                .find(|open| open.secret_sha256 == hash[..]);
            let open = found.ok_or_else(|| {
                unauthenticated("the invitation is unknown, or was replaced by a later one")
            })?;
            if open.expires_at_ms <= now_ms {
                return Err(unauthenticated(format!(
                    "the invitation expired at {}",
                    time(open.expires_at_ms)
                )));
            }
            if !open.used_by.is_empty() && open.used_by != request.public_key {
                return Err(unauthenticated("the invitation has been used"));
            }
            open.used_by.clone_from(&request.public_key);
            let node_id = open.node_id;
            let lifetime_ms = Some(self.config.certificate_lifetime_ms).filter(|ms| *ms > 0);
            let order = Order {
                holder: Holder::Node(node_id),
                public_key: &request.public_key,
                hosts: &request.hosts,
                now_ms,
                lifetime_ms: lifetime_ms.unwrap_or(FIRST_LIFETIME_MS),
            };
            Ok((node_id, issue(&authority_in(secrets)?, &order)?))
        };
        // A stranger must not make the catalog's leader work.
        redeem(&mut self.records.secrets()?)?;
        Ok(self.records.change_record(deadline, redeem).await?.0)
    }

    /// Returns a client certificate for an account.
    ///
    /// # Errors
    /// INVALID_FIELD; CHANGE_REFUSED without an authority.
    pub fn issue_certificate(
        &self,
        request: IssueCertificateRequest,
    ) -> Result<IssuedCertificate, Failure> {
        let authority = authority_in(&self.records.secrets()?)?;
        let policy = self.evaluators.rights().policy();
        let epoch = policy
            .account(request.account.as_bytes())
            .ok_or_else(|| no_account(&request.account))?
            .epoch;
        let order = Order {
            holder: Holder::Account {
                name: request.account,
                epoch,
            },
            public_key: &request.public_key,
            hosts: &[],
            now_ms: self.cluster.now_ms(),
            lifetime_ms: checked_ttl(request.ttl_ms, ACCOUNT_TTL_MS)?,
        };
        issue(&authority, &order)
    }

    /// Begins or finishes the change to a new authority, and waits for the nodes.
    ///
    /// # Errors
    /// CHANGE_REFUSED without an authority, or if finishing would shut a node out; those of a
    /// catalog command.
    pub async fn rotate_authority(
        &self,
        request: RotateAuthorityRequest,
        deadline: Instant,
    ) -> Result<RotateAuthorityResponse, Failure> {
        let authority = authority_in(&self.records.secrets()?)?;
        let present = authority.number();
        let is_rotating = !authority.stored().previous.is_empty();
        // Finishing closes the nodes' old connections. A retry must not take that for a node
        // without a new certificate.
        if request.finish
            && is_rotating
            && let Some(node) = self
                .nodes
                .describe_nodes(0, deadline)
                .await
                .into_iter()
                .find(|node| node.authority != present)
        {
            let NodeSecurity {
                node_id, problem, ..
            } = node;
            return Err(refused(format!(
                "node {node_id} has no certificate from authority {present} yet, and would be \
                 shut out. {problem}"
            )));
        }

        let rotate = |secrets: &mut StoredSecrets| {
            let authority = authority_in(secrets)?;
            let mut next = authority.stored().clone();
            if request.finish && authority.number() == present {
                next.previous.clear();
                secrets.previous_token_key.clear();
            } else if !request.finish && next.previous.is_empty() {
                next = authority
                    .successor(self.cluster.now_ms())
                    .map_err(Failure::internal)?
                    .stored()
                    .clone();
                // Whoever had the authority's key also had this one, and could read the
                // invitations.
                secrets.previous_token_key = std::mem::replace(
                    &mut secrets.token_key,
                    rand::random::<[u8; 32]>().to_vec().into(),
                );
                secrets.token_key_number += 1;
                secrets.invitations.clear();
            }
            let trusted = 1 + u32::from(!next.previous.is_empty());
            secrets.authority = Some(next);
            Ok((
                (authority_in(secrets)?.number(), trusted),
                secrets.token_key_number,
            ))
        };
        let ((wanted @ (_, trusted), key_number), index) =
            self.records.change_record(deadline, rotate).await?;
        if trusted == 1 {
            self.access.void_old_tokens(key_number, deadline).await?;
        }
        self.records.learn_rights(deadline).await?;
        let status = self
            .nodes
            .status_when(index, deadline, |node| {
                (node.authority, node.trusted_authorities) == wanted
            })
            .await?;
        Ok(RotateAuthorityResponse {
            status: Some(status),
        })
    }

    /// Moves a new cluster's authority from the node's files to the catalog, if the files have it.
    async fn hand_over_first_authority(
        &self,
        tls: &Arc<Tls>,
        catalog_has_authority: bool,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let first = match on_files(tls, |tls| tls.files().authority()).await {
            Ok(Some(first)) => first,
            Ok(None) => return Ok(()),
            // The file is no longer needed.
            Err(_) if catalog_has_authority => return Ok(()),
            Err(failure) => return Err(failure),
        };

        let store = |secrets: &mut StoredSecrets| {
            let stored = secrets
                .authority
                .get_or_insert_with(|| first.stored().clone());
            Ok(stored.key.clone())
        };
        let (stored_key, _) = self.records.change_record(deadline, store).await?;
        if stored_key == first.stored().key || catalog_has_authority {
            on_files(tls, |tls| tls.files().remove_authority()).await?;
        }
        Ok(())
    }

    /// Reloads the node's files, gives a new cluster its authority and its administrator, and
    /// renews the node's certificate.
    async fn refresh_certificate(&self, tls: &Arc<Tls>) -> Result<(), Failure> {
        let reloaded = on_files(tls, Tls::reload).await;
        if reloaded == Ok(true) {
            tracing::info!("reloaded the certificate");
        }
        let Some(own) = tls.certificate() else {
            return reloaded.map(drop);
        };
        metrics::gauge!("cirrus_certificate_expiry_timestamp_seconds")
            .set((own.expires_at_ms / 1000) as f64);

        let settings = &self.config;
        let rights = self.evaluators.rights();
        let deadline = Instant::now() + OWN_CHANGE_TIMEOUT;
        if !self.cluster.has_read_catalog()
            || rights.keys().ring().is_err()
            || self.cluster.check_has_history().is_err()
        {
            return reloaded.map(drop);
        }

        let authority = self.records.authority()?;
        self.hand_over_first_authority(tls, authority.is_some(), deadline)
            .await?;

        // The administrator comes last, so that a node that is ready can invite others.
        if settings.needs_tls && !rights.policy().is_enforced() && self.cluster.leads_catalog() {
            self.access.add_first_administrator(deadline).await?;
        }
        let now_ms = self.cluster.now_ms();
        let lifetime_ms = settings.certificate_lifetime_ms;
        let left_ms = own.expires_at_ms.saturating_sub(now_ms);
        // The catalog may be older than the certificate, for example while it is being filled.
        let Some(authority) =
            authority.filter(|authority| lifetime_ms > 0 && authority.number() >= own.authority)
        else {
            if left_ms < WARNED_BEFORE_MS && (lifetime_ms == 0 || own.authority == 0) {
                return Err(Failure::internal(format!(
                    "the certificate expires at {}: replace it",
                    time(own.expires_at_ms)
                )));
            }
            return reloaded.map(drop);
        };

        let needs_renewal = left_ms < lifetime_ms / 3
            || left_ms > lifetime_ms.saturating_mul(2)
            || own.authority != authority.number()
            || settings.hosts.iter().any(|host| !own.hosts.contains(host));
        let (_, trusted_pem) = tls.authorities();
        if needs_renewal || reloaded.is_err() || trusted_pem != authority.trusted() {
            let holder = Holder::Node(self.cluster.node_id());
            let hosts = settings.hosts.clone();
            let renew = move |tls: &Tls| {
                let key = NewKey::generate()?;
                let issued = authority.issue(&Order {
                    holder,
                    public_key: &key.public,
                    hosts: &hosts,
                    now_ms,
                    lifetime_ms,
                })?;
                tls.files().install(&key, &issued)?;
                tls.reload().map(|_| issued.expires_at_ms)
            };
            let until = time(on_files(tls, renew).await?);
            tracing::info!(until, "renewed the certificate");
        }
        Ok(())
    }
}

struct Renewal {
    certificates: Arc<Certificates>,
    tls: Arc<Tls>,
    /// The entry of the catalog that wakes the task.
    catalog_next: u64,
}

impl Task for Renewal {
    const NAME: &str = "renewing the node's certificate";
    const CADENCE: Cadence = FILE_CHECKS;

    async fn run(&mut self) -> Result<Next, Failure> {
        self.catalog_next = self.certificates.cluster.catalog_next();
        self.certificates
            .refresh_certificate(&self.tls)
            .await
            .map(|()| self.certificates.state.next_check())
    }

    async fn wait(&mut self, until: Instant) {
        self.certificates
            .cluster
            .await_catalog(self.catalog_next, until)
            .await;
    }

    fn report(&mut self, failure: Option<&Failure>, has_changed: bool) {
        if has_changed {
            self.certificates
                .state
                .set_problem(Credential::Certificate, failure);
        }
    }
}
