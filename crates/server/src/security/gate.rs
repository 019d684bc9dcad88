//! Finds out who sends a request, and refuses those who may not use its method.
//!
//! A token or a password counts before a certificate, so that a service can act for its users over its own connections. A node without
//! `--insecure` that has a certificate trusts nothing else. Any other node believes whoever says that it is a node: there, roles prevent
//! mistakes, but not attacks.

use std::sync::Arc;
use std::time::Duration;

use cirrus_access::{ADMINISTRATOR, Action, Resource, sha256, token, unauthenticated};
use cirrus_evaluator::Rights;
use cirrus_node::ClusterNode;
use cirrus_proto::internal::v1::{Caller, CallerKind};
use cirrus_proto::{CALLER_METADATA, Failure, NODE_METADATA, Reason, TOKEN_METADATA, TOKEN_PREFIX};
use cirrus_tls::Holder;
use hashbrown::HashMap;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::RwLock;
use prost::Message as _;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use super::methods::{Need, need_of, only_looks};
use super::passwords::Passwords;
use super::provider::IdentityProvider;
use crate::config::JwtSection;
use crate::places::{Origin, Place};

/// Maximum number of tokens and passwords that need not be verified again.
const VERIFIED_MAX: usize = 10_000;
/// How long a request waits for the catalog's leader.
const LEARN_BOUND: Duration = Duration::from_secs(5);
const FINALIZE_UPGRADE: &str = "/cirrus.v1.Cluster/FinalizeUpgrade";

/// The gate of a node.
pub(crate) struct Gate {
    node: Arc<ClusterNode>,
    /// By the hash of the header. Each decision still checks whether they have expired or were revoked.
    verified: RwLock<HashMap<[u8; 32], Caller>>,
    passwords: Passwords,
    provider: Option<IdentityProvider>,
}

/// The outcome of a check that does not wait.
pub(crate) enum Passage {
    /// The request may go on, for this caller.
    Open(Caller),
    /// [`Gate::pass`] must decide.
    Slow,
}

/// Returns the caller that the gate has attached to a request.
pub(crate) fn caller_of(extensions: &http::Extensions) -> Caller {
    extensions.get::<Caller>().cloned().unwrap_or_default()
}

/// Returns the id in the certificate of a request's sender, if it has shown that of a node.
pub(crate) fn certified_node(extensions: &http::Extensions) -> Option<u64> {
    extensions.get::<Origin>()?.place.certificate()?.node_id()
}

fn authorization(headers: &HeaderMap) -> Option<&HeaderValue> {
    const TOKEN: HeaderName = HeaderName::from_static(TOKEN_METADATA);
    headers.get(AUTHORIZATION).or_else(|| headers.get(TOKEN))
}

impl Gate {
    pub(crate) fn new(node: Arc<ClusterNode>, jwt: &JwtSection) -> Gate {
        Gate { node, verified: RwLock::default(), passwords: Passwords::new(), provider: IdentityProvider::new(jwt) }
    }

    pub(crate) fn rights(&self) -> &Rights {
        self.node.evaluators().rights()
    }

    /// Keeps the identity provider's keys current, until the node stops.
    pub(crate) async fn follow_provider(self: Arc<Self>) {
        if let Some(provider) = &self.provider {
            provider.follow(|| self.verified.write().retain(|_, caller| caller.kind() != CallerKind::Jwt)).await;
        }
    }

    /// Checks a gRPC request without waiting. Nearly all requests need no more.
    pub(crate) fn try_pass(&self, place: Option<&Place>, headers: &HeaderMap, path: &str) -> Result<Passage, Failure> {
        let need = need_of(path);
        let identified = match need {
            Need::Nothing => return Ok(Passage::Open(Caller::default())),
            Need::Tls => {
                return self.noted(path, self.check_transport(place)).map(|()| Passage::Open(Caller::default()));
            }
            Need::Node | Need::Member => {
                self.noted(path, self.check_node(place, headers, need))?;
                place.inspect(|place| place.belongs_to(None));
                return Ok(Passage::Open(Caller::default()));
            }
            Need::Caller => self.noted(path, self.identify(place, headers))?,
            Need::Right(_) | Need::LocalRight(_) => None,
        };
        identified.map_or(Ok(Passage::Slow), |caller| self.accept(place, caller, path).map(Passage::Open))
    }

    /// Checks a gRPC request for which [`Gate::try_pass`] was not enough.
    pub(crate) async fn pass(&self, place: Option<&Place>, headers: &HeaderMap, path: &str) -> Result<Caller, Failure> {
        // The cluster gets its roles only after this request, so the certificate of its first administrator must do.
        if path == FINALIZE_UPGRADE
            && self.node.security().state().awaits_finalization()
            && matches!(self.holder(place), Ok(Some(Holder::Account { name, .. })) if name == ADMINISTRATOR)
        {
            return Ok(Caller::account(ADMINISTRATOR));
        }
        let (caller, need) = (self.authenticate(place, headers, path).await?, need_of(path));
        let (Need::Right(action) | Need::LocalRight(action)) = need else { return Ok(caller) };
        let (rights, resource) = (self.rights(), Resource::Request(path.trim_start_matches("/cirrus.v1.")));
        // Whoever is denied here must not make the catalog's leader work.
        rights.check_quietly(&rights.policy(), &caller, |check| check(action, resource))?;
        if need == Need::Right(action) {
            self.learn_rights(&caller).await?;
        }
        match only_looks(path) {
            true => rights.check_quietly(&rights.policy(), &caller, |check| check(action, resource)),
            false => rights.check(&caller, |check| check(action, resource)),
        }
        .map(|()| caller)
    }

    /// Checks a request that no shard's leader checks again, with all changes of rights that have been acknowledged.
    pub(crate) async fn check_with_latest(
        &self,
        caller: &Caller,
        action: Action,
        resource: Resource<'_>,
    ) -> Result<(), Failure> {
        self.rights().check_quietly(&self.rights().policy(), caller, |check| check(action, resource))?;
        self.learn_rights(caller).await?;
        self.rights().check(caller, |check| check(action, resource))
    }

    pub(crate) async fn learn_rights(&self, caller: &Caller) -> Result<(), Failure> {
        if self.rights().policy().is_enforced() && caller.kind() != CallerKind::Node {
            self.node.security().records().learn_rights(Instant::now() + LEARN_BOUND).await?;
        }
        Ok(())
    }

    /// Returns a request's caller, if its credentials count.
    pub(crate) async fn authenticate(
        &self,
        place: Option<&Place>,
        headers: &HeaderMap,
        path: &str,
    ) -> Result<Caller, Failure> {
        let caller = match self.noted(path, self.identify(place, headers))? {
            Some(caller) => caller,
            None => {
                let header = authorization(headers).map_or(&[][..], |header| header.as_bytes());
                self.remember(header, self.noted(path, self.passwords.verify(header, &self.rights().policy()).await)?)
            }
        };
        self.accept(place, caller, path)
    }

    fn accept(&self, place: Option<&Place>, caller: Caller, path: &str) -> Result<Caller, Failure> {
        match self.rights().check_caller(&self.rights().policy(), &caller, path) {
            // The holder of a certificate may see why a new cluster is not ready.
            Err(failure)
                if failure.reason == Reason::NotReady && !caller.is_anonymous() && path.ends_with("Cluster/Status") => {
            }
            checked => checked?,
        }
        place.inspect(|place| place.belongs_to(caller.share_id().filter(|_| caller.kind() != CallerKind::Node)));
        Ok(caller)
    }

    fn noted<T>(&self, path: &str, outcome: Result<T, Failure>) -> Result<T, Failure> {
        outcome.inspect_err(|failure| self.rights().note_refused(&Caller::default(), path, failure))
    }

    fn check_transport(&self, place: Option<&Place>) -> Result<(), Failure> {
        if self.node.security().config().needs_tls && place.is_none_or(|place| place.tls.get().is_none()) {
            return Err(unauthenticated(
                "this node needs TLS. For `cirrus`, set CIRRUS_CREDENTIALS to a directory with the cluster's ca.crt",
            ));
        }
        Ok(())
    }

    /// Returns the holder of the connection's certificate, if it belongs to this cluster.
    fn holder<'p>(&self, place: Option<&'p Place>) -> Result<Option<&'p Holder>, Failure> {
        let Some((cluster_id, holder)) = place.and_then(Place::certificate).and_then(|own| own.names.as_ref()) else {
            return Ok(None);
        };
        if Some(cluster_id) != self.node.security().config().cluster_id.as_ref() {
            return Err(unauthenticated(format!("the certificate is for cluster {cluster_id}")));
        }
        Ok(Some(holder))
    }

    /// Checks that the sender is a node, and the one that it claims to be.
    fn check_node(&self, place: Option<&Place>, headers: &HeaderMap, need: Need) -> Result<(), Failure> {
        self.check_transport(place)?;
        let node_id = match self.holder(place)? {
            Some(Holder::Node(node_id)) => *node_id,
            _ if !self.node.security().config().needs_tls => return Ok(()),
            _ => return Err(Failure::new(Reason::PermissionDenied, "this method is only for the cluster's nodes")),
        };
        if headers
            .get(NODE_METADATA)
            .is_some_and(|stated| stated.to_str().ok().and_then(|id| id.parse().ok()) != Some(node_id))
        {
            return Err(Failure::new(
                Reason::PermissionDenied,
                format!("the certificate is that of node {node_id}, not of the sender"),
            ));
        }
        if need == Need::Member && !self.node.cluster().is_member(node_id) {
            return Err(Failure::new(Reason::WrongCluster, format!("node {node_id} is no member of this cluster")));
        }
        Ok(())
    }

    /// Checks that a call which should be passed on to another node comes from a member.
    pub(crate) fn check_member(&self, place: Option<&Place>, headers: &HeaderMap, path: &str) -> Result<(), Failure> {
        self.noted(path, self.check_node(place, headers, Need::Member))?;
        place.inspect(|place| place.belongs_to(None));
        Ok(())
    }

    /// Whether a connection may be a link. A removed node passes here, so that the link can refuse it with the reason.
    pub(crate) fn admits_link(&self, place: &Place) -> bool {
        let was_removed =
            place.certificate().and_then(|own| own.node_id()).is_some_and(|id| self.node.cluster().was_removed(id));
        let need = if was_removed { Need::Node } else { Need::Member };
        self.noted("a link", self.check_node(Some(place), &HeaderMap::new(), need)).is_ok()
    }

    /// Returns `None` if a password must be verified.
    fn identify(&self, place: Option<&Place>, headers: &HeaderMap) -> Result<Option<Caller>, Failure> {
        self.check_transport(place)?;
        if let Some(header) = authorization(headers) {
            return self.identify_by_header(header.as_bytes());
        }
        let node_id = match self.holder(place)? {
            Some(Holder::Account { name, epoch }) => {
                let expires_at_ms = place.and_then(Place::certificate).map_or(0, |own| own.expires_at_ms);
                return Ok(Some(Caller { epoch: *epoch, expires_at_ms, ..Caller::account(name) }));
            }
            Some(Holder::Node(node_id)) => self.check_node(place, headers, Need::Member).map(|()| Some(*node_id))?,
            _ if self.node.security().config().needs_tls => None,
            _ => headers.get(NODE_METADATA).and_then(|stated| stated.to_str().ok()?.parse().ok()),
        };
        let Some(node_id) = node_id else { return Ok(Some(Caller::default())) };
        if !headers.contains_key(CALLER_METADATA) {
            return Ok(Some(Caller::node(node_id)));
        }
        let forwarded = MetadataMap::from_headers(headers.clone());
        let caller = forwarded.get_bin(CALLER_METADATA).and_then(|caller| Caller::decode(caller.to_bytes().ok()?).ok());
        caller.map(Some).ok_or_else(|| Failure::invalid_field(CALLER_METADATA, "is unreadable"))
    }

    fn identify_by_header(&self, header: &[u8]) -> Result<Option<Caller>, Failure> {
        let after = |scheme: &[u8]| {
            header.split_at_checked(scheme.len()).filter(|(start, _)| start.eq_ignore_ascii_case(scheme))
        };
        let known = self.verified.read().get(&sha256(header)).cloned();
        if after(b"basic ").is_some() {
            // The account may have been given the same password again.
            return Ok(known.filter(|caller| self.rights().policy().check_caller(caller, || 0).is_ok()));
        }
        let (_, token) = after(b"bearer ")
            .ok_or_else(|| unauthenticated("the header authorization must begin with Bearer or Basic"))?;
        known
            .map_or_else(|| Ok(self.remember(header, self.verify_token(String::from_utf8_lossy(token).trim())?)), Ok)
            .map(Some)
    }

    /// Returns the caller of one of the cluster's tokens, or of a JWT.
    pub(super) fn verify_token(&self, text: &str) -> Result<Caller, Failure> {
        match &self.provider {
            Some(provider) if !text.starts_with(TOKEN_PREFIX) => provider.verify(text, self.node.cluster().now_ms()),
            _ => {
                let secrets = self.node.security().records().secrets()?;
                // After a crash, the node's catalog may be empty until it has a leader. A client would not retry a refusal.
                if secrets.token_key.is_empty() && self.node.status().not_ready().is_some() {
                    let failure = Failure::new(Reason::NotReady, "this node does not have the key for tokens yet");
                    return Err(failure.retry_after(Duration::from_millis(100)));
                }
                token::verify(&secrets, text)
            }
        }
    }

    fn remember(&self, header: &[u8], caller: Caller) -> Caller {
        let mut verified = self.verified.write();
        if verified.len() >= VERIFIED_MAX {
            // Tokens are quickly verified again, but passwords are not.
            verified.retain(|_, caller| caller.expires_at_ms == 0);
        }
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(sha256(header), caller.clone());
        caller
    }
}
