//! Confines a call to what its library may do.

use bytes::Bytes;
use cirrus_auth::{Action, Decision, Policy, Resource};
use cirrus_kv::transactions::{Footprint, Reach};
use cirrus_lua::KeyScope;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{ProcedureDeclaration, SlotRange, SqlDatabase};

use crate::rights::Rights;

/// The scope of a call in a cluster that checks rights.
pub(super) struct LibraryScope<'a> {
    /// The slots of the call's shard.
    pub(super) slots: SlotRange,
    pub(super) rights: &'a Rights,
    pub(super) policy: &'a Policy,
    pub(super) library: &'a str,
    pub(super) declaration: Option<&'a ProcedureDeclaration>,
    /// The users of the call's keys.
    pub(super) users: Vec<&'a [u8]>,
}

impl LibraryScope<'_> {
    fn decide(&self, action: Action, resource: &Resource<'_>) -> Decision<'_> {
        let is_reached = match (self.reach(), resource) {
            (Reach::Users(_), _) => false,
            (Reach::Shard(_), Resource::Key(key)) => self.slots.has_key(key),
            (Reach::Shard(_), Resource::Database(user, _)) => {
                self.slots.covers(SlotRange::of_user(user))
            }
            (Reach::Shard(_) | Reach::Cluster, _) => true,
        };
        self.policy
            .decide_for_library((self.library, is_reached), &self.users, action, resource)
    }

    fn require(&self, action: Action, resource: &Resource<'_>) -> Result<(), Failure> {
        self.enforce(self.decide(action, resource), action, resource)
    }

    /// A refusal and the audit log name the library, on behalf of the user of the call's first key.
    fn enforce(
        &self,
        decision: Decision<'_>,
        action: Action,
        resource: &Resource<'_>,
    ) -> Result<(), Failure> {
        if decision.allowed {
            return Ok(());
        }
        let only_user = self
            .users
            .first()
            .map(|user| Bytes::copy_from_slice(user))
            .unwrap_or_default();
        let caller = Caller {
            only_user,
            ..Caller::account(&format!("library {}", self.library))
        };
        self.rights.enforce(&caller, decision, action, resource)
    }

    /// Fails unless the call may have this handler called with this key.
    pub(super) fn check_handler(&self, procedure: &str, key: &[u8]) -> Result<(), Failure> {
        let decision = self
            .policy
            .decide_for_handler(self.library, &self.users, procedure, key);
        self.enforce(
            decision,
            Action::Call,
            &Resource::Call {
                procedure,
                key,
                read_only: false,
            },
        )
    }
}

impl KeyScope for LibraryScope<'_> {
    fn check(&self, key: &[u8]) -> Result<(), Failure> {
        self.require(Action::Read, &Resource::Key(key))
    }

    fn reach(&self) -> Reach<'_> {
        match self.declaration {
            Some(declaration) if declaration.reaches_cluster => Reach::Cluster,
            Some(declaration) if declaration.reaches_shard => Reach::Shard(&self.users),
            _ => Reach::Users(&self.users),
        }
    }

    fn check_write(&self, key: &[u8]) -> Result<(), Failure> {
        self.require(Action::Write, &Resource::Key(key))
    }

    fn check_scan(&self, start: &[u8], end: Option<&[u8]>) -> Result<(), Failure> {
        let sees_nothing_else = match (Footprint::of_scan(start, end).users.first(), self.reach()) {
            (Some(user), _) if self.users.contains(&&user[..]) => false,
            (_, Reach::Cluster) => !self.policy.has_granted(self.library),
            (user, Reach::Users(_)) => user.is_some(),
            (_, Reach::Shard(_)) => false,
        };
        if sees_nothing_else {
            self.require(Action::Read, &Resource::Prefix(start))
        } else {
            Ok(())
        }
    }

    fn shows(&self, key: &[u8]) -> bool {
        self.decide(Action::Read, &Resource::Key(key)).allowed
    }

    fn check_database(&self, database: &SqlDatabase, writes: bool) -> Result<(), Failure> {
        let resource = Resource::Database(&database.user, &database.dbname);
        self.require(Action::Read, &resource)?;
        if writes {
            self.require(Action::Write, &resource)
        } else {
            Ok(())
        }
    }

    fn check_stash(&self) -> Result<(), Failure> {
        [Action::Read, Action::Write]
            .into_iter()
            .try_for_each(|action| self.require(action, &Resource::Prefix(b"")))
    }
}
