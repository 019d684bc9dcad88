//! What every command must say about itself.

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::reply;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{CallRequest, Cause, RequestId, SqlDatabase, SqlStatement};
use cirrus_proto::{CATALOG_SHARD, Failure};

use super::scope::Scope;

/// Everything that a node must know about a command, apart from how to evaluate it. It depends only
/// on the command itself.
pub trait Description {
    /// Returns how the command is routed, scheduled and recorded.
    fn properties(&self) -> Properties;

    /// Returns the keys, databases or slots that the command names. By default, it names none.
    fn scope(&self) -> Scope<'_> {
        Scope::Shard
    }

    /// Checks the fields, except for the request id.
    ///
    /// # Errors
    /// They name the field, the limit and the actual size.
    fn validate(&self, limits: &Limits) -> Result<(), Failure>;

    /// Passes each right that a client needs to `require`. Whatever shows stored data also needs
    /// the right to read it.
    ///
    /// # Errors
    /// The first error of `require`.
    fn rights(&self, require: Require<'_>) -> Result<(), Failure>;

    /// Removes from a reply what it shows of keys that the caller may not read. Most commands need
    /// nothing here, since their [`rights`](Self::rights) include reading whatever they show.
    fn redact(&self, _reply: &mut reply::Kind, _may_read: MayRead<'_>) {}

    /// Returns what operators see while the command waits, if its cause says too little.
    fn label(&self) -> Option<&str> {
        None
    }

    /// Whether a node has joined several requests in this command. A kill only takes it apart.
    fn joins_requests(&self) -> bool {
        false
    }

    /// Returns the id under which the reply is stored.
    fn request_id(&self) -> Option<&RequestId>;

    /// Returns a copy without the request id; `None` if such commands never have one.
    fn without_request_id(&self) -> Option<Kind>;
}

/// Implements the methods of [`Description`] that concern the field `request_id`.
macro_rules! has_request_id {
    () => {
        fn request_id(&self) -> Option<&cirrus_proto::v1::RequestId> {
            self.request_id.as_ref()
        }

        fn without_request_id(&self) -> Option<cirrus_proto::internal::v1::command::Kind> {
            let copy = Self {
                request_id: None,
                ..self.clone()
            };
            Some(copy.into())
        }
    };
}
pub(crate) use has_request_id;

/// How a command is routed, scheduled and recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Properties {
    /// Its kind in the history. Archives leave out `Maintenance`, so nothing that a restore needs
    /// may have that cause.
    pub cause: Cause,
    /// The shards that evaluate it.
    pub shards: Shards,
    /// How long it may take.
    pub cost: Cost,
    /// Whether it needs free disk space.
    pub space: Space,
    /// What the quotas on stored bytes do with its writes.
    pub quota_rule: QuotaRule,
    /// How the leader's router passes it on.
    pub dispatch: Dispatch,
    /// Whether it can draw random numbers, so that all its runs need the same seed.
    pub needs_seed: bool,
    /// Whether it is a step of work that takes a lock in the leader's memory.
    pub uses_local_lock: bool,
    /// Whether only a shard's leader may send it, and only to itself.
    pub is_leaders_own: bool,
    /// Whether it may run while the cluster is being restored.
    pub runs_during_restore: bool,
    /// Whether it waits for locks, and may use other shards. The cluster's maintenance does
    /// neither.
    pub isolated: bool,
    /// Whether a refusal that depends on the data is stored under the request id. All senders of
    /// the command, also in the previous version, must understand a failure as a reply.
    pub stores_refusals: bool,
    /// The index that the node's replica of the catalog must reach before the command goes to its
    /// shard.
    pub catalog_index: Option<u64>,
}

impl Properties {
    /// Returns the usual properties of a command. Those of data shards are isolated, unless they
    /// are the cluster's maintenance.
    pub(crate) const fn new(cause: Cause, shards: Shards, cost: Cost, space: Space) -> Self {
        let is_maintenance = matches!(cause, Cause::Maintenance | Cause::Expiry);
        Properties {
            cause,
            shards,
            cost,
            space,
            quota_rule: QuotaRule::EnforcedForClients,
            dispatch: Dispatch::Executor,
            needs_seed: false,
            uses_local_lock: false,
            is_leaders_own: false,
            runs_during_restore: false,
            isolated: matches!(shards, Shards::Data) && !is_maintenance,
            stores_refusals: false,
            catalog_index: None,
        }
    }

    /// Returns those of a command that only data shards evaluate.
    pub(crate) const fn in_data_shards(cause: Cause, cost: Cost, space: Space) -> Self {
        Properties::new(cause, Shards::Data, cost, space)
    }

    /// Returns those of the cluster's own upkeep, which must go on while the disks are full.
    pub(super) const fn maintenance(shards: Shards, cost: Cost) -> Self {
        Properties::new(Cause::Maintenance, shards, cost, Space::NotNeeded)
    }

    /// Returns those of a change of the catalog that archives keep.
    pub(super) const fn definition(cost: Cost, space: Space) -> Self {
        Properties::new(Cause::Definition, Shards::Catalog, cost, space)
    }

    pub(super) const fn dispatched(self, dispatch: Dispatch) -> Self {
        Properties { dispatch, ..self }
    }

    pub(super) const fn with_quota(self, quota_rule: QuotaRule) -> Self {
        Properties { quota_rule, ..self }
    }

    pub(super) const fn seeded(self) -> Self {
        Properties {
            needs_seed: true,
            ..self
        }
    }

    pub(super) const fn under_local_lock(self) -> Self {
        Properties {
            uses_local_lock: true,
            ..self
        }
    }

    pub(super) const fn leaders_own(self) -> Self {
        Properties {
            is_leaders_own: true,
            ..self
        }
    }

    pub(super) const fn storing_refusals(self) -> Self {
        Properties {
            stores_refusals: true,
            ..self
        }
    }

    pub(super) const fn not_isolated(self) -> Self {
        Properties {
            isolated: false,
            ..self
        }
    }

    pub(super) const fn during_restore(self) -> Self {
        Properties {
            runs_during_restore: true,
            ..self
        }
    }

    pub(super) const fn after_catalog(self, index: u64) -> Self {
        Properties {
            catalog_index: Some(index),
            ..self
        }
    }
}

/// How the router of a shard's leader passes a command on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dispatch {
    /// It waits for its caller's share, and goes to the shard's executor.
    Executor,
    /// The same, but it is first tried as a brief read, which needs no executor.
    ReadFirst,
    /// It continues work that has already waited for the share. The caller is charged afterwards.
    Continuation,
    /// A service beside the executor runs it, and sends commands of its own.
    Service,
}

/// What the quotas on stored bytes do with a command's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaRule {
    /// The writes are checked and counted if a client has sent the command.
    EnforcedForClients,
    /// The writes are checked and counted, even if the cluster has sent the command.
    Enforced,
    /// The writes are counted, but never refused.
    CountedOnly,
}

/// The shards that evaluate a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shards {
    /// Only shard 0.
    Catalog,
    /// All but shard 0.
    Data,
    /// All.
    All,
}

impl Shards {
    /// Whether the shard with this id is one of them.
    #[inline]
    pub fn include(self, shard_id: u32) -> bool {
        match self {
            Shards::Catalog => shard_id == CATALOG_SHARD,
            Shards::Data => shard_id != CATALOG_SHARD,
            Shards::All => true,
        }
    }
}

/// How long a command may take. This decides on which thread it runs, and how its caller is
/// charged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// It handles one value, or a few small records.
    Small,
    /// It handles this many values, whose sizes are only known once it runs.
    Values(usize),
    /// It runs a procedure, which may be known to be quick.
    Procedure,
    /// It runs a user's SQL.
    Sql,
    /// It does a long but bounded piece of the cluster's own work.
    Long,
}

/// What a command does to the size of its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// It can store data, and is refused if the disks are nearly full.
    Needed,
    /// It frees space, or stores little and is needed to free some.
    NotNeeded,
}

/// A right that a request needs. `cirrus-auth` knows which rules grant it.
#[derive(Clone, Copy, Debug)]
pub enum Right<'a> {
    /// To read a key.
    ReadKey(&'a [u8]),
    /// To change a key.
    WriteKey(&'a [u8]),
    /// To read the keys with a prefix.
    ReadPrefix(&'a [u8]),
    /// To change the keys with a prefix. A rule may still deny single keys.
    WritePrefix(&'a [u8]),
    /// To read a database. If the request names none, it is invalid.
    ReadDatabase(Option<&'a SqlDatabase>),
    /// To change a database.
    WriteDatabase(Option<&'a SqlDatabase>),
    /// To list the databases with one dbname, or with any.
    ListDatabases(Option<&'a str>),
    /// To read a database with the caller's own SQL, which cannot write.
    QueryDatabase(Option<&'a SqlDatabase>),
    /// The same for all databases with one dbname.
    QueryDatabases(Option<&'a str>),
    /// To send SQL that may write. The rights to read and to write are stated separately.
    SendSql {
        /// Where it runs.
        database: Option<&'a SqlDatabase>,
        /// What they do decides whether [`Right::ChangeTables`] is needed as well.
        statements: &'a [SqlStatement],
        /// Whether each text may hold several statements.
        are_scripts: bool,
    },
    /// To create, alter or drop a database's tables and other objects.
    ChangeTables(Option<&'a SqlDatabase>),
    /// To list all users.
    ListUsers,
    /// To delete all of a user's data.
    DeleteUser(&'a [u8]),
    /// To make a call.
    Call {
        /// The call.
        request: &'a CallRequest,
        /// Whether it runs as a read, and so cannot write.
        read_only: bool,
    },
    /// To send what otherwise only nodes send, named in words.
    Internal(&'static str),
}

/// Decides about one right.
pub type Require<'r> = &'r mut dyn FnMut(Right<'_>) -> Result<(), Failure>;

/// Says whether the caller may read a key.
pub type MayRead<'r> = &'r dyn Fn(&[u8]) -> bool;

/// What a client would need to send a command of the nodes.
pub(super) const INTERNAL: Right<'static> = Right::Internal("a command of the cluster itself");
