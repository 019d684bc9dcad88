//! Callers, and the commands and queries that carry them.
//!
//! On the wire, a command or a query without a caller is the cluster's own, since nodes of version
//! 0.3.0 send none. Only this module knows that. All other code names a [`Principal`] when it makes
//! such a message, and asks the message for its principal. The build script marks both messages
//! `#[non_exhaustive]`, so that other crates cannot write them as literals. Their `Default`, which
//! prost needs for decoding, has no kind, which makes it invalid.

use std::hash::BuildHasher as _;
use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::DefaultHashBuilder;
use prost::Message as _;

use crate::internal::v1::{Caller, CallerKind, Command, Query, command, query};

/// On whose behalf a command or a query runs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Principal<'a> {
    /// The cluster's own work, such as a sweep or a split. It needs no rights, and counts towards
    /// no share or quota.
    Cluster,
    /// A client's request. The caller may be anonymous.
    Client(&'a Caller),
}

impl<'a> Principal<'a> {
    /// Reads the field `caller` of a message.
    #[inline]
    fn from_field(caller: Option<&'a Caller>) -> Self {
        match caller {
            None => Principal::Cluster,
            Some(caller) => Principal::Client(caller),
        }
    }

    /// Returns the field `caller` of a message.
    #[inline]
    fn to_field(self) -> Option<Caller> {
        match self {
            Principal::Cluster => None,
            Principal::Client(caller) => Some(caller.clone()),
        }
    }

    /// Returns the user who pays for a request to the data of `owner`, with shares, quotas and
    /// places in queues. That is the owner, unless the caller is a guest: an end user who calls a
    /// shared function with another user's key. A guest may be a stranger, and so pays herself.
    #[inline]
    pub fn payer(self, owner: &'a [u8]) -> &'a [u8] {
        match self {
            Principal::Client(caller) if caller.is_guest => caller.end_user().unwrap_or(owner),
            Principal::Client(_) | Principal::Cluster => owner,
        }
    }

    /// Clones the caller, for work that outlives its message.
    #[inline]
    pub fn into_owned(self) -> OwnedPrincipal {
        match self {
            Principal::Cluster => OwnedPrincipal::Cluster,
            Principal::Client(caller) => OwnedPrincipal::Client(caller.clone()),
        }
    }
}

/// A [`Principal`] that owns its caller.
#[derive(Clone, Debug)]
// Nearly all are clients, so a box would save no memory.
#[allow(clippy::large_enum_variant)]
pub enum OwnedPrincipal {
    /// The cluster's own work.
    Cluster,
    /// A client's request.
    Client(Caller),
}

impl OwnedPrincipal {
    /// Borrows the principal.
    #[inline]
    pub fn as_principal(&self) -> Principal<'_> {
        match self {
            OwnedPrincipal::Cluster => Principal::Cluster,
            OwnedPrincipal::Client(caller) => Principal::Client(caller),
        }
    }
}

impl Caller {
    /// Maximum size of the claims that a caller carries, in bytes. It must fit into a header.
    pub const CLAIMS_BYTES_MAX: usize = 6 * 1024;

    /// Returns the holder of an account.
    pub fn account(name: &str) -> Caller {
        Caller {
            kind: CallerKind::Account.into(),
            name: Bytes::copy_from_slice(name.as_bytes()),
            ..Caller::default()
        }
    }

    /// Returns a member of the cluster.
    pub fn node(node_id: u64) -> Caller {
        Caller {
            kind: CallerKind::Node.into(),
            name: node_id.to_string().into(),
            ..Caller::default()
        }
    }

    /// Whether the caller has shown no credentials.
    pub fn is_anonymous(&self) -> bool {
        self.kind() == CallerKind::Unspecified
    }

    /// Returns the end user: the subject of a JWT, or the user to whom an account has limited its
    /// token.
    #[inline]
    pub fn end_user(&self) -> Option<&[u8]> {
        match self.kind() {
            // A subject may derive a token for any user, and does not become that user.
            CallerKind::Jwt => Some(&self.name),
            CallerKind::Account if !self.only_user.is_empty() => Some(&self.only_user),
            CallerKind::Account | CallerKind::Unspecified | CallerKind::Node => None,
        }
    }

    /// Returns the name for people. No account's name has a colon, so different kinds of callers
    /// cannot be confused.
    pub fn label(&self) -> String {
        let name = self.name.escape_ascii();
        match self.kind() {
            CallerKind::Unspecified => "(anonymous)".to_owned(),
            CallerKind::Account => name.to_string(),
            CallerKind::Jwt => format!("jwt:{name}"),
            CallerKind::Node => format!("node:{name}"),
        }
    }

    /// Returns the number under which the caller's share of a node is counted; `None` if the caller
    /// is anonymous. All tokens of an account have one share, so that nobody gets more by deriving
    /// tokens. The number is only valid in this process.
    pub fn share_id(&self) -> Option<u64> {
        static HASHER: LazyLock<DefaultHashBuilder> = LazyLock::new(DefaultHashBuilder::default);

        if self.is_anonymous() {
            return None;
        }
        Some(HASHER.hash_one((self.kind, &self.name)))
    }
}

impl Command {
    /// Returns a command that runs on behalf of `principal`.
    pub fn new(principal: Principal<'_>, kind: command::Kind) -> Command {
        Command {
            kind: Some(kind),
            caller: principal.to_field(),
        }
    }

    /// Returns a command that a node sends for itself. No rights are checked.
    #[inline]
    pub fn own(kind: command::Kind) -> Command {
        Command::new(Principal::Cluster, kind)
    }

    /// Returns a client's command.
    #[inline]
    pub fn of(caller: &Caller, kind: command::Kind) -> Command {
        Command::new(Principal::Client(caller), kind)
    }

    /// Returns on whose behalf the command runs.
    #[inline]
    pub fn principal(&self) -> Principal<'_> {
        Principal::from_field(self.caller.as_ref())
    }

    /// Encodes what a command does, without saying for whom. These bytes are for recognising a
    /// repeated request, and must never be run.
    #[inline]
    pub fn encode_kind(kind: Option<command::Kind>) -> Vec<u8> {
        Command { kind, caller: None }.encode_to_vec()
    }
}

impl Query {
    /// Returns a query that runs on behalf of `principal`.
    pub fn new(principal: Principal<'_>, kind: query::Kind, consistency: impl Into<i32>) -> Query {
        Query {
            kind: Some(kind),
            consistency: consistency.into(),
            caller: principal.to_field(),
            reports_reads: false,
        }
    }

    /// Returns a query that a node sends for itself. No rights are checked.
    #[inline]
    pub fn own(kind: query::Kind, consistency: impl Into<i32>) -> Query {
        Query::new(Principal::Cluster, kind, consistency)
    }

    /// Returns a client's query.
    #[inline]
    pub fn of(caller: &Caller, kind: query::Kind, consistency: impl Into<i32>) -> Query {
        Query::new(Principal::Client(caller), kind, consistency)
    }

    /// Returns the same query on behalf of another principal.
    #[must_use]
    pub fn with_principal(mut self, principal: Principal<'_>) -> Query {
        self.caller = principal.to_field();
        self
    }

    /// Returns on whose behalf the query runs.
    #[inline]
    pub fn principal(&self) -> Principal<'_> {
        Principal::from_field(self.caller.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{GetRequest, PutRequest, ReadConsistency};

    fn put() -> command::Kind {
        command::Kind::Put(PutRequest::default())
    }

    #[test]
    fn every_principal_survives_the_wire() {
        let anonymous = Caller::default();
        let shop = Caller::account("shop");
        let principals = [
            Principal::Cluster,
            Principal::Client(&anonymous),
            Principal::Client(&shop),
        ];

        for principal in principals {
            let sent = Command::new(principal, put()).encode_to_vec();
            assert_eq!(Command::decode(&sent[..]).unwrap().principal(), principal);

            let get = query::Kind::Get(GetRequest::default());
            let sent = Query::new(principal, get, ReadConsistency::Stale).encode_to_vec();
            assert_eq!(Query::decode(&sent[..]).unwrap().principal(), principal);

            assert_eq!(principal.into_owned().as_principal(), principal);
        }
    }

    #[test]
    fn the_clusters_own_command_is_sent_without_a_caller() {
        let mut kind_alone = Vec::new();
        put().encode(&mut kind_alone);

        assert_eq!(Command::own(put()).encode_to_vec(), kind_alone);
        assert_eq!(Command::encode_kind(Some(put())), kind_alone);
    }
}
