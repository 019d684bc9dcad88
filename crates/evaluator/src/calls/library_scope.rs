//! Confines a call to what its library may do.

use cirrus_access::{Action, Decision, Policy, Resource};
use cirrus_procedures::{KeyScope, ShardScope};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::SqlDatabase;

use crate::rights::Rights;

/// The scope of a call in a cluster that checks rights.
pub(super) struct LibraryScope<'a> {
    pub(super) shard: ShardScope<'a>,
    pub(super) rights: &'a Rights,
    pub(super) policy: &'a Policy,
    /// The library, and whether the function declares that it reaches the whole shard.
    pub(super) library: (&'a str, bool),
    /// The users of the call's keys.
    pub(super) users: Vec<&'a [u8]>,
}

impl LibraryScope<'_> {
    fn decide(&self, action: Action, resource: &Resource<'_>) -> Decision<'_> {
        self.policy.decide_for_library(self.library, &self.users, action, resource)
    }

    fn require(&self, action: Action, resource: &Resource<'_>) -> Result<(), Failure> {
        match self.decide(action, resource) {
            decision if decision.allowed => Ok(()),
            denial => {
                self.rights.enforce(&Caller::account(&format!("library {}", self.library.0)), denial, action, resource)
            }
        }
    }
}

impl KeyScope for LibraryScope<'_> {
    fn check(&self, key: &[u8]) -> Result<(), Failure> {
        self.require(Action::Read, &Resource::Key(key))?;
        self.shard.check(key)
    }

    fn check_write(&self, key: &[u8]) -> Result<(), Failure> {
        self.require(Action::Write, &Resource::Key(key))
    }

    fn shows(&self, key: &[u8]) -> bool {
        self.decide(Action::Read, &Resource::Key(key)).allowed
    }

    fn check_database(&self, database: &SqlDatabase, writes: bool) -> Result<(), Failure> {
        let resource = Resource::Database(&database.user, &database.dbname);
        self.require(Action::Read, &resource)?;
        if writes {
            self.require(Action::Write, &resource)?;
        }
        self.shard.check_database(database, writes)
    }

    fn check_stash(&self) -> Result<(), Failure> {
        [Action::Read, Action::Write].into_iter().try_for_each(|action| self.require(action, &Resource::Prefix(b"")))
    }
}
