//! Finds out who sends a request.
//!
//! A token or a password counts before a certificate, so that a service can act for its users over
//! its own connections. A node without `--insecure` that has a certificate trusts nothing else. Any
//! other node believes whoever says that it is a node: there, roles prevent mistakes, but not
//! attacks.

mod passwords;
mod provider;
mod verified;

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::jwt::Provider;
use cirrus_auth::{token, unauthenticated};
use cirrus_evaluator::Rights;
use cirrus_limiter::Tenant;
use cirrus_proto::internal::v1::{Caller, CallerKind};
use cirrus_proto::{Failure, Reason, TOKEN_PREFIX};
use cirrus_tls::{Certificate, Holder, Tls};

use self::passwords::Passwords;
use self::provider::IdentityProvider;
pub use self::provider::JwtKeysProblem;
use self::verified::VerifiedHeaders;
use crate::gateway::Gateway;
use crate::records::Records;
use crate::redaction::Audience;

/// What the sender of a request has shown. Each method is called only if its answer matters.
pub trait Credentials: Sync {
    /// Whether the connection uses TLS.
    fn is_encrypted(&self) -> bool;
    /// Returns the certificate that TLS has verified.
    fn certificate(&self) -> Option<&Certificate>;
    /// Returns a token as `Bearer TOKEN`, or a password as `Basic` and `ACCOUNT:PASSWORD` in
    /// Base64.
    fn authorization(&self) -> Option<&[u8]>;
    /// Returns the id, in digits, of the node that the sender claims to be.
    fn stated_node_id(&self) -> Option<&[u8]>;
    /// Returns the caller for whom a node forwards the request.
    ///
    /// # Errors
    /// INVALID_FIELD if it is unreadable.
    fn forwarded_caller(&self) -> Result<Option<Caller>, Failure>;
}

/// A client whose credentials were verified. Only the gateway makes one. Each operation checks
/// again that they still count.
#[derive(Clone)]
pub struct Authenticated {
    pub(crate) caller: Caller,
    pub(crate) tenant: Tenant,
    pub(crate) audience: Audience,
}

impl Authenticated {
    /// Returns the tenant to whose share of the limits the client's requests count.
    #[inline]
    pub fn tenant(&self) -> Tenant {
        self.tenant
    }

    /// Returns the user to whom the client's token is restricted; empty if it is not.
    pub fn only_user(&self) -> &[u8] {
        &self.caller.only_user
    }

    /// Returns who the client is, and with which rights.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Whether the client is a node that acts for itself.
    #[inline]
    pub fn is_node(&self) -> bool {
        self.caller.kind() == CallerKind::Node
    }
}

/// Which nodes may send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    /// Any node with a certificate, which need not have joined yet.
    Candidate,
    /// A member of the cluster.
    Member,
    /// A member, or a removed node, so that it can be told why it is refused.
    MemberOrRemoved,
}

/// Which credentials a node accepts.
pub struct AuthenticationConfig {
    /// The node's certificate; `None` without TLS.
    pub tls: Option<Arc<Tls>>,
    /// The cluster that the certificate names.
    pub cluster_id: Option<String>,
    /// Whether the node refuses connections without TLS.
    pub needs_tls: bool,
    /// A provider whose tokens count, and the file or URL with its keys.
    pub identity_provider: Option<(Provider, String)>,
    /// Tells whether the node is ready. Until then, its catalog may lack the key for tokens.
    pub is_ready: Box<dyn Fn() -> bool + Send + Sync>,
}

/// What the gateway needs to verify credentials.
pub(crate) struct Authenticator {
    config: AuthenticationConfig,
    records: Arc<Records>,
    /// Each decision still checks whether they have expired or were revoked.
    verified: VerifiedHeaders,
    passwords: Passwords,
    provider: Option<IdentityProvider>,
}

fn node_id_in(digits: &[u8]) -> Option<u64> {
    str::from_utf8(digits).ok()?.parse().ok()
}

/// Returns the rest of a header that begins with `scheme`, in upper or lower case.
fn strip_scheme<'h>(header: &'h [u8], scheme: &[u8]) -> Option<&'h [u8]> {
    let (start, value) = header.split_at_checked(scheme.len())?;
    start.eq_ignore_ascii_case(scheme).then_some(value)
}

impl Authenticator {
    pub(crate) fn new(records: &Arc<Records>, mut config: AuthenticationConfig) -> Authenticator {
        let provider = config.identity_provider.take();
        Authenticator {
            config,
            records: records.clone(),
            verified: VerifiedHeaders::new(),
            passwords: Passwords::new(),
            provider: provider.map(|(provider, source)| IdentityProvider::new(provider, source)),
        }
    }
}

impl Gateway {
    fn rights(&self) -> &Rights {
        self.evaluators().rights()
    }

    /// Returns the roles that this node gives to the subjects of all JWTs.
    pub fn roles_of_all_jwts(&self) -> &[String] {
        self.authenticator
            .provider
            .as_ref()
            .map_or(&[], IdentityProvider::roles)
    }

    /// Keeps the identity provider's keys current, until the future is dropped. Calls `report` with
    /// the reason why they cannot be read, and with `None` once they can.
    pub async fn follow_identity_provider(
        self: Arc<Self>,
        report: impl Fn(Option<JwtKeysProblem>),
    ) {
        let Some(provider) = &self.authenticator.provider else {
            return;
        };

        // A JWT may have been verified with a key that the provider has now withdrawn.
        let changed = || self.authenticator.verified.forget_jwts();
        provider.follow(changed, report).await;
    }

    /// Like [`Gateway::authenticate`], but returns `None` instead of waiting for a password to be
    /// verified, or for an identity provider's new key.
    ///
    /// # Errors
    /// UNAUTHENTICATED, NOT_READY.
    pub fn try_authenticate(
        &self,
        credentials: &impl Credentials,
        request_name: &str,
    ) -> Result<Option<Authenticated>, Failure> {
        match self.audit_refusal(request_name, self.identify(credentials))? {
            Some(caller) => Ok(Some(self.accept(caller, request_name)?)),
            None => Ok(None),
        }
    }

    /// Finds out who sends a request. Call this before reading its body. `request_name` names it
    /// in the audit log if it is refused.
    ///
    /// # Errors
    /// UNAUTHENTICATED, NOT_READY; TOO_MANY_REQUESTS if too many passwords wait to be verified.
    pub async fn authenticate(
        &self,
        credentials: &impl Credentials,
        request_name: &str,
    ) -> Result<Authenticated, Failure> {
        if let Some(client) = self.try_authenticate(credentials, request_name)? {
            return Ok(client);
        }

        // Only a header with a password, or with a JWT whose key is unknown, gets this far.
        let header = credentials.authorization().unwrap_or_default();
        let verified = match strip_scheme(header, b"bearer ") {
            Some(token) => {
                self.verify_token(String::from_utf8_lossy(token).trim())
                    .await
            }
            None => {
                self.authenticator
                    .passwords
                    .verify(header, &self.rights().policy())
                    .await
            }
        };
        let caller = self.audit_refusal(request_name, verified)?;
        self.accept(self.remember(header, caller), request_name)
    }

    /// Like [`Gateway::authenticate`], for the public port. It admits only end users, and their
    /// failures will say nothing about the cluster's internals.
    ///
    /// # Errors
    /// UNAUTHENTICATED, NOT_READY.
    pub async fn authenticate_end_user(
        &self,
        credentials: &impl Credentials,
        request_name: &str,
    ) -> Result<Authenticated, Failure> {
        let outcome = self.admit_end_user(credentials, request_name).await;
        outcome.map_err(|failure| Audience::Public.redact(failure))
    }

    async fn admit_end_user(
        &self,
        credentials: &impl Credentials,
        request_name: &str,
    ) -> Result<Authenticated, Failure> {
        let refusal = |caller: &Caller, problem: &str| {
            let failure = unauthenticated(format!("this port is only for end users: {problem}"));
            self.rights().note_refused(caller, request_name, &failure);
            failure
        };
        let advice = "send a JWT or a token that is limited to one user and has no administrative \
             permissions";

        // A password is not even verified, so that nobody can guess one here.
        let header = credentials.authorization().unwrap_or_default();
        if strip_scheme(header.trim_ascii(), b"bearer ").is_none() {
            return Err(refusal(&Caller::default(), advice));
        }
        let mut client = self.authenticate(credentials, request_name).await?;

        // Unlike `accept`, this must wait for the cluster's roles.
        let policy = self.rights().policy();
        let caller = &client.caller;
        self.rights().check_caller(&policy, caller, request_name)?;
        if !policy.is_enforced() {
            return Err(refusal(
                caller,
                "the port refuses all requests until access control is enabled; create an \
                 administrator account first",
            ));
        }
        if caller.end_user().is_none() || policy.may_administer(caller) {
            return Err(refusal(caller, advice));
        }

        client.audience = Audience::Public;
        Ok(client)
    }

    /// Returns an anonymous client, for a request that is open to all. With `credentials`, the
    /// connection must be as secure as the node demands.
    ///
    /// # Errors
    /// UNAUTHENTICATED.
    pub fn authenticate_anonymous(
        &self,
        credentials: Option<&impl Credentials>,
        request_name: &str,
    ) -> Result<Authenticated, Failure> {
        if let Some(credentials) = credentials {
            self.audit_refusal(request_name, self.check_transport(credentials))?;
        }
        Ok(Authenticated {
            caller: Caller::default(),
            tenant: Tenant::UNAUTHENTICATED,
            audience: Audience::Trusted,
        })
    }

    /// Checks that a request comes from another node.
    ///
    /// # Errors
    /// UNAUTHENTICATED, PERMISSION_DENIED, WRONG_CLUSTER.
    pub fn authenticate_peer(
        &self,
        credentials: &impl Credentials,
        peer: Peer,
        request_name: &str,
    ) -> Result<(), Failure> {
        self.audit_refusal(request_name, self.check_node(credentials, peer))
    }

    /// Tells TLS of a refusal, since a certificate may expire while its connection is open.
    fn note_refusal(&self, caller: &Caller) {
        if let Some(tls) = &self.authenticator.config.tls
            && caller.token_ids.is_empty()
        {
            tls.note_refusal(caller.expires_at_ms);
        }
    }

    /// Checks that an identified caller's credentials have neither expired nor been revoked.
    fn accept(&self, caller: Caller, request_name: &str) -> Result<Authenticated, Failure> {
        match self
            .rights()
            .check_caller(&self.rights().policy(), &caller, request_name)
            .inspect_err(|_| self.note_refusal(&caller))
        {
            // NOT_READY is left to the operation's own check, since two operations work before the
            // node has the cluster's roles.
            Err(failure) if failure.reason == Reason::NotReady && !caller.is_anonymous() => {}
            checked => checked?,
        }
        Ok(Authenticated {
            tenant: Tenant::of_caller(&caller),
            audience: Audience::of(&caller),
            caller,
        })
    }

    /// Returns the outcome, after recording it in the audit log if it is a refusal.
    fn audit_refusal<T>(
        &self,
        request_name: &str,
        outcome: Result<T, Failure>,
    ) -> Result<T, Failure> {
        outcome.inspect_err(|failure| {
            self.rights()
                .note_refused(&Caller::default(), request_name, failure)
        })
    }

    fn check_transport(&self, credentials: &impl Credentials) -> Result<(), Failure> {
        if self.authenticator.config.needs_tls && !credentials.is_encrypted() {
            return Err(unauthenticated(
                "this node needs TLS. For `cirrus`, set CIRRUS_CREDENTIALS to a directory with \
                 the cluster's ca.crt",
            ));
        }
        Ok(())
    }

    /// Returns the holder of the connection's certificate, if it belongs to this cluster.
    fn holder<'c>(&self, credentials: &'c impl Credentials) -> Result<Option<&'c Holder>, Failure> {
        let Some(certificate) = credentials.certificate() else {
            return Ok(None);
        };
        let Some((cluster_id, holder)) = &certificate.names else {
            return Ok(None);
        };
        if Some(cluster_id) != self.authenticator.config.cluster_id.as_ref() {
            return Err(unauthenticated(format!(
                "the client certificate belongs to another cluster, {cluster_id}; use credentials \
                 for this cluster"
            )));
        }
        Ok(Some(holder))
    }

    /// Checks that the sender is a node, and the one that it claims to be.
    fn check_node(&self, credentials: &impl Credentials, peer: Peer) -> Result<(), Failure> {
        self.check_transport(credentials)?;
        let node_id = match self.holder(credentials)? {
            Some(Holder::Node(node_id)) => *node_id,
            _ if !self.authenticator.config.needs_tls => return Ok(()),
            _ => {
                return Err(Failure::new(
                    Reason::PermissionDenied,
                    "this method is only for the cluster's nodes; applications must use the \
                     client API",
                ));
            }
        };

        if let Some(stated) = credentials.stated_node_id()
            && node_id_in(stated) != Some(node_id)
        {
            return Err(Failure::new(
                Reason::PermissionDenied,
                format!(
                    "the certificate belongs to node {node_id}, but the sender claims to be \
                     another node; start each node with its own certificate"
                ),
            ));
        }

        let passes = match peer {
            Peer::Candidate => true,
            Peer::Member => self.cluster().is_member(node_id),
            Peer::MemberOrRemoved => {
                self.cluster().was_removed(node_id) || self.cluster().is_member(node_id)
            }
        };
        if !passes {
            return Err(Failure::new(
                Reason::WrongCluster,
                format!(
                    "node {node_id} is not a member of this cluster; check that node's join \
                     addresses, and see `cirrus status`"
                ),
            ));
        }
        Ok(())
    }

    /// Returns the caller that the authorization header names, or else the certificate or the
    /// stated node id. Returns `None` if that takes waiting, as [`Self::try_authenticate`] does.
    fn identify(&self, credentials: &impl Credentials) -> Result<Option<Caller>, Failure> {
        self.check_transport(credentials)?;

        // Without a token, libSQL's driver for Python still sends the header.
        if let Some(header) = credentials.authorization()
            && header.trim_ascii() != b"Bearer"
        {
            return self.identify_by_header(header);
        }

        let node_id = match self.holder(credentials)? {
            // The token was meant to replace the certificate's rights, which may be far wider.
            Some(Holder::Account { .. }) if credentials.authorization().is_some() => {
                return Err(unauthenticated(
                    "the token is empty; send a token, or omit the Authorization header to use \
                     the client certificate",
                ));
            }
            Some(Holder::Account { name, epoch }) => {
                let expires_at_ms = credentials
                    .certificate()
                    .map_or(0, |certificate| certificate.expires_at_ms);
                return Ok(Some(Caller {
                    epoch: *epoch,
                    expires_at_ms,
                    ..Caller::account(name)
                }));
            }
            Some(Holder::Node(node_id)) => {
                self.check_node(credentials, Peer::Member)?;
                Some(*node_id)
            }
            _ if self.authenticator.config.needs_tls => None,
            // A node that does not demand TLS believes whoever says that it is a node.
            _ => credentials.stated_node_id().and_then(node_id_in),
        };
        let Some(node_id) = node_id else {
            let anonymous = Caller::default();
            return Ok(Some(anonymous));
        };

        // Only a node may speak for another caller.
        match credentials.forwarded_caller()? {
            Some(caller) => Ok(Some(caller)),
            None => Ok(Some(Caller::node(node_id))),
        }
    }

    /// Returns the caller of a token, or of a password that was verified before. Returns `None` if
    /// a password must be verified, or a key must be fetched.
    fn identify_by_header(&self, header: &[u8]) -> Result<Option<Caller>, Failure> {
        let remembered = self.authenticator.verified.get(header);

        if strip_scheme(header, b"basic ").is_some() {
            let Some(caller) = remembered else {
                return Ok(None);
            };
            // If the remembered caller was revoked, the password is verified again: the account may
            // have been given the same one again. Passwords do not expire, so 0 will do as the
            // time.
            let still_counts = self.rights().policy().check_caller(&caller, || 0).is_ok();
            return Ok(still_counts.then_some(caller));
        }

        let token = strip_scheme(header, b"bearer ").ok_or_else(|| {
            unauthenticated("the Authorization header must begin with Bearer or Basic")
        })?;
        if remembered.is_some() {
            return Ok(remembered);
        }

        let text = String::from_utf8_lossy(token);
        if self.provider_lacking_key_of(text.trim()).is_some() {
            return Ok(None);
        }
        let caller = self.verify_with_known_keys(text.trim())?;
        Ok(Some(self.remember(header, caller)))
    }

    fn provider_lacking_key_of(&self, token: &str) -> Option<&IdentityProvider> {
        self.authenticator
            .provider
            .as_ref()
            .filter(|provider| provider.lacks_key_of(token))
    }

    /// Returns the caller for whom a token or a JWT was signed. It may have been revoked since.
    ///
    /// # Errors
    /// UNAUTHENTICATED, NOT_READY.
    pub async fn verify_token(&self, text: &str) -> Result<Caller, Failure> {
        if let Some(provider) = self.provider_lacking_key_of(text) {
            Box::pin(provider.refresh()).await?;
        }
        self.verify_with_known_keys(text)
    }

    fn verify_with_known_keys(&self, text: &str) -> Result<Caller, Failure> {
        match &self.authenticator.provider {
            Some(provider) if !text.starts_with(TOKEN_PREFIX) => {
                provider.verify(text, self.cluster().now_ms())
            }
            _ => {
                let secrets = self.authenticator.records.secrets()?;
                // After a crash, the node's catalog may be empty until it has a leader. A client
                // would not retry a refusal.
                if secrets.token_key.is_empty() && !(self.authenticator.config.is_ready)() {
                    let failure = Failure::new(
                        Reason::NotReady,
                        "this node is not ready to verify tokens yet; retry shortly",
                    );
                    return Err(failure.retry_after(Duration::from_millis(100)));
                }
                token::verify(&secrets, text)
            }
        }
    }

    /// Stores the caller of a verified header, and returns it.
    fn remember(&self, header: &[u8], caller: Caller) -> Caller {
        self.authenticator.verified.insert(header, &caller);
        caller
    }
}
