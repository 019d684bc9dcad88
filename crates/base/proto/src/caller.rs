//! Callers, and the commands and queries that carry them.

use std::hash::BuildHasher as _;
use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::DefaultHashBuilder;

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

impl Caller {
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
        (!self.is_anonymous()).then(|| HASHER.hash_one((self.kind, &self.name)))
    }
}

impl Command {
    /// Returns a command that a node sends for itself. No rights are checked.
    pub fn own(kind: command::Kind) -> Command {
        Command {
            kind: Some(kind),
            caller: None,
        }
    }

    /// Returns a client's command.
    pub fn of(caller: &Caller, kind: command::Kind) -> Command {
        Command {
            kind: Some(kind),
            caller: Some(caller.clone()),
        }
    }

    /// Returns on whose behalf the command runs. Between nodes, the cluster's own commands are
    /// those without a caller.
    #[inline]
    pub fn principal(&self) -> Principal<'_> {
        self.caller
            .as_ref()
            .map_or(Principal::Cluster, Principal::Client)
    }
}

impl Query {
    /// Returns a query that a node sends for itself. No rights are checked.
    pub fn own(kind: query::Kind, consistency: impl Into<i32>) -> Query {
        Query {
            kind: Some(kind),
            consistency: consistency.into(),
            caller: None,
            reports_reads: false,
        }
    }

    /// Returns a client's query.
    pub fn of(caller: &Caller, kind: query::Kind, consistency: impl Into<i32>) -> Query {
        Query {
            caller: Some(caller.clone()),
            ..Query::own(kind, consistency)
        }
    }

    /// Returns on whose behalf the query runs. Between nodes, the cluster's own queries are those
    /// without a caller.
    #[inline]
    pub fn principal(&self) -> Principal<'_> {
        self.caller
            .as_ref()
            .map_or(Principal::Cluster, Principal::Client)
    }
}
