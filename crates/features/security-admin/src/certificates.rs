//! Uses the cluster's authority. Its key is in the catalog, so every node can renew its own
//! certificate, even without a quorum.

use std::io;
use std::sync::Arc;

use cirrus_auth::changes::no_account;
use cirrus_auth::{sha256, unauthenticated};
use cirrus_gateway::{OWN_CHANGE_TIMEOUT, Records};
use cirrus_platform::tasks::{Cadence, Next, Task, Tasks};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{StoredInvitation, StoredSecrets};
use cirrus_proto::v1::{
    EnrollRequest, InviteNodeRequest, InviteNodeResponse, IssueCertificateRequest,
    IssuedCertificate, NodeSecurity, RotateAuthorityRequest, RotateAuthorityResponse,
};
use cirrus_proto::{Failure, Reason, refused, time};
use cirrus_routing::RequestPath;
use cirrus_tls::{Authority, Certificate, Holder, NewKey, Order, Tls, invitation};
use tokio::time::Instant;

use crate::access::AccessControl;
use crate::config::SecurityConfig;
use crate::peers::SecurityPeers;
use crate::state::{Credential, FILE_CHECKS, SecurityState};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const INVITATION_TTL: TtlLimits = TtlLimits {
    default_ms: 10 * 60 * 1000,
    max_ms: 7 * DAY_MS,
};
const ACCOUNT_TTL: TtlLimits = TtlLimits {
    default_ms: 365 * DAY_MS,
    max_ms: 3650 * DAY_MS,
};
const INVITATIONS_MAX: usize = 256;
const PUBLIC_KEY_BYTES_MAX: usize = 2048;
/// The life of an invited node's first certificate, if the inviting node has no setting.
const FIRST_LIFETIME_MS: u64 = 90 * DAY_MS;

/// The life of something whose request states none, and the longest that it may state.
struct TtlLimits {
    default_ms: u64,
    max_ms: u64,
}

/// The secrets after a step of a rotation.
struct Rotated {
    /// The number of the authority that signs.
    authority: u32,
    /// 2 while the previous authority is still trusted, and 1 afterwards.
    trusted_authorities: u32,
    token_key_number: u32,
}

fn authority_in(secrets: &StoredSecrets) -> Result<Authority, Failure> {
    let none = || {
        refused(
            "this cluster has no built-in certificate authority, because it runs without TLS or \
             with externally issued certificates (docs/security/tls.md)",
        )
    };
    Authority::from_stored(secrets.authority.clone().ok_or_else(none)?).map_err(Failure::internal)
}

/// Returns the lifetime that a request asks for, if it is within the limit. A `ttl_ms` of 0 selects
/// the default.
fn checked_ttl(ttl_ms: u64, limits: TtlLimits) -> Result<u64, Failure> {
    let TtlLimits { default_ms, max_ms } = limits;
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
    Failure::check_size(
        Reason::InvalidField,
        "public_key",
        order.public_key.len(),
        PUBLIC_KEY_BYTES_MAX,
    )?;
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
        .await?
        .map_err(Failure::internal)
}

/// Serves the requests for invitations and certificates, and renews this node's certificate.
pub struct Certificates {
    config: Arc<SecurityConfig>,
    path: RequestPath,
    records: Arc<Records>,
    nodes: Arc<SecurityPeers>,
    access: Arc<AccessControl>,
    state: Arc<SecurityState>,
}

impl Certificates {
    pub(crate) fn new(
        config: &Arc<SecurityConfig>,
        path: &RequestPath,
        records: &Arc<Records>,
        nodes: &Arc<SecurityPeers>,
        access: &Arc<AccessControl>,
        state: &Arc<SecurityState>,
    ) -> Arc<Self> {
        Arc::new(Certificates {
            config: config.clone(),
            path: path.clone(),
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
        let now_ms = self.path.cluster.now_ms();
        let secret = rand::random::<[u8; 32]>();
        if node_id == 0 || self.path.cluster.was_removed(node_id) {
            return Err(Failure::invalid_field(
                "node_id",
                format!(
                    "{node_id} cannot be used: node ids start at 1, and are never reused; choose a \
                     new id"
                ),
            ));
        }
        self.records.secrets()?;
        let expires_at_ms = now_ms + checked_ttl(request.ttl_ms, INVITATION_TTL)?;

        let invite = |secrets: &mut StoredSecrets| {
            let invitation = invitation::encode(&authority_in(secrets)?, node_id, &secret)
                .map_err(Failure::internal)?;
            // A new invitation for a node cancels the earlier one.
            secrets
                .invitations
                .retain(|other| other.expires_at_ms > now_ms && other.node_id != node_id);
            if secrets.invitations.len() >= INVITATIONS_MAX {
                return Err(refused(format!(
                    "{INVITATIONS_MAX} node invitations are open, which is the limit; wait until \
                     an invitation expires"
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
        // Asking makes each node apply the catalog up to the invitation. The answers do not matter.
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
        let now_ms = self.path.cluster.now_ms();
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
            let lifetime_ms = match self.config.certificate_lifetime_ms {
                0 => FIRST_LIFETIME_MS,
                configured_ms => configured_ms,
            };
            let order = Order {
                holder: Holder::Node(node_id),
                public_key: &request.public_key,
                hosts: &request.hosts,
                now_ms,
                lifetime_ms,
            };
            Ok((node_id, issue(&authority_in(secrets)?, &order)?))
        };
        // Try the invitation on this node's copy of the secrets first, so that an invalid one
        // causes no work for the catalog's leader.
        redeem(&mut self.records.secrets()?)?;
        let (enrolled, _index) = self.records.change_record(deadline, redeem).await?;
        Ok(enrolled)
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
        let policy = self.path.evaluators.rights().policy();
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
            now_ms: self.path.cluster.now_ms(),
            lifetime_ms: checked_ttl(request.ttl_ms, ACCOUNT_TTL)?,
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
        // Check the nodes only while a rotation is under way. Finishing closes their old
        // connections, and a retry must not mistake that for a node without a new certificate.
        if request.finish && is_rotating {
            self.check_nodes_have_authority(present, deadline).await?;
        }

        let rotate = |secrets: &mut StoredSecrets| self.rotate_secrets(secrets, &request, present);
        let (rotated, index) = self.records.change_record(deadline, rotate).await?;
        let has_finished = rotated.trusted_authorities == 1;
        if has_finished {
            self.access
                .void_old_tokens(rotated.token_key_number, deadline)
                .await?;
        }

        self.records.learn_rights(deadline).await?;
        let has_followed = |node: &NodeSecurity| {
            node.authority == rotated.authority
                && node.trusted_authorities == rotated.trusted_authorities
        };
        let status = self
            .nodes
            .status_when(index, deadline, has_followed)
            .await?;
        Ok(RotateAuthorityResponse {
            status: Some(status),
        })
    }

    /// Checks that every node has a certificate from the authority with this number.
    async fn check_nodes_have_authority(
        &self,
        number: u32,
        deadline: Instant,
    ) -> Result<(), Failure> {
        for node in self.nodes.describe_nodes(0, deadline).await {
            if node.authority != number {
                return Err(refused(format!(
                    "node {} has no certificate from the new certificate authority (number \
                     {number}) yet, and would be shut out of the cluster; retry when the node has \
                     renewed its certificate. {}",
                    node.node_id, node.problem
                )));
            }
        }
        Ok(())
    }

    /// Begins a rotation unless one is under way, or finishes the one to the authority with the
    /// number `checked_authority`. The nodes have not been checked for any later one.
    fn rotate_secrets(
        &self,
        secrets: &mut StoredSecrets,
        request: &RotateAuthorityRequest,
        checked_authority: u32,
    ) -> Result<Rotated, Failure> {
        let authority = authority_in(secrets)?;
        let mut next = authority.stored().clone();
        if request.finish && authority.number() == checked_authority {
            next.previous.clear();
            secrets.previous_token_key.clear();
        } else if !request.finish && next.previous.is_empty() {
            let successor = authority
                .successor(self.path.cluster.now_ms())
                .map_err(Failure::internal)?;
            next = successor.stored().clone();

            // Whoever had the authority's key also had the key for tokens, and could read the
            // invitations.
            secrets.previous_token_key = std::mem::take(&mut secrets.token_key);
            secrets.token_key = rand::random::<[u8; 32]>().to_vec().into();
            secrets.token_key_number += 1;
            secrets.invitations.clear();
        }

        let trusted_authorities = if next.previous.is_empty() { 1 } else { 2 };
        secrets.authority = Some(next);
        Ok(Rotated {
            authority: authority_in(secrets)?.number(),
            trusted_authorities,
            token_key_number: secrets.token_key_number,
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
        let Some(certificate) = tls.certificate() else {
            return reloaded.map(drop);
        };
        metrics::gauge!("cirrus_certificate_expiry_timestamp_seconds")
            .set((certificate.expires_at_ms / 1000) as f64);

        let settings = &self.config;
        let rights = self.path.evaluators.rights();
        let deadline = Instant::now() + OWN_CHANGE_TIMEOUT;
        let can_use_secrets = self.path.cluster.has_read_catalog()
            && rights.keys().ring().is_ok()
            && self.path.cluster.check_knows_cluster().is_ok();
        if !can_use_secrets {
            return reloaded.map(drop);
        }

        let authority = self.records.authority()?;
        self.hand_over_first_authority(tls, authority.is_some(), deadline)
            .await?;

        // The administrator comes last, so that a node that is ready can invite others.
        if settings.needs_tls && !rights.policy().is_enforced() && self.path.cluster.leads_catalog()
        {
            self.access.add_first_administrator(deadline).await?;
        }

        let now_ms = self.path.cluster.now_ms();
        let renews_itself = settings.certificate_lifetime_ms > 0;
        let authority = match authority {
            // The catalog may be older than the certificate, for example while it is being filled.
            Some(authority) if renews_itself && authority.number() >= certificate.authority => {
                authority
            }
            _ => return reloaded.map(drop),
        };

        let needs_renewal = self.needs_renewal(&certificate, &authority, now_ms);
        let (_, trusted_pem) = tls.authorities();
        if needs_renewal || reloaded.is_err() || trusted_pem != authority.trusted() {
            self.renew(tls, authority, now_ms).await?;
        }
        Ok(())
    }

    /// Whether a certificate expires soon, or no longer fits the settings or the authority.
    fn needs_renewal(&self, certificate: &Certificate, authority: &Authority, now_ms: u64) -> bool {
        let lifetime_ms = self.config.certificate_lifetime_ms;
        let left_ms = certificate.expires_at_ms.saturating_sub(now_ms);
        let expires_soon = left_ms < lifetime_ms / 3;
        let lives_too_long = left_ms > lifetime_ms.saturating_mul(2);
        let has_other_authority = certificate.authority != authority.number();
        let hosts = &self.config.hosts;
        let lacks_host = hosts.iter().any(|host| !certificate.hosts.contains(host));
        expires_soon || lives_too_long || has_other_authority || lacks_host
    }

    /// Issues a certificate for a new key to this node, stores both, and begins to use them.
    async fn renew(
        &self,
        tls: &Arc<Tls>,
        authority: Authority,
        now_ms: u64,
    ) -> Result<(), Failure> {
        let holder = Holder::Node(self.path.cluster.node_id());
        let hosts = self.config.hosts.clone();
        let lifetime_ms = self.config.certificate_lifetime_ms;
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
        self.catalog_next = self.certificates.path.cluster.catalog_next();
        self.certificates
            .refresh_certificate(&self.tls)
            .await
            .map(|()| self.certificates.state.next_check())
    }

    async fn wait(&mut self, until: Instant) {
        self.certificates
            .path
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
