//! The rights of a command whose keys are only known as it runs, such as a Redis script,
//! evaluated Lua code, or the deletion of a range.

use std::cell::RefCell;

use cirrus_auth::{Action, Policy, Resource, needs};
use cirrus_kv::{KeyScope, Right};
use cirrus_lua::CallScope;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{SqlDatabase, SqlStatement};

use crate::rights::Rights;

/// Decides about each key that a command comes across, and audits the decision.
pub struct CallerScope<'a> {
    rights: &'a Rights,
    policy: &'a Policy,
    /// Whose rights these are.
    pub caller: &'a Caller,
    /// The last key that was allowed to change. One command asks for it several times.
    writable: RefCell<Option<Vec<u8>>>,
}

impl<'a> CallerScope<'a> {
    /// Creates the scope of a caller under a policy that is enforced.
    pub fn new(rights: &'a Rights, policy: &'a Policy, caller: &'a Caller) -> Self {
        CallerScope {
            rights,
            policy,
            caller,
            writable: RefCell::default(),
        }
    }

    /// Fails with PERMISSION_DENIED unless the caller may do this.
    pub fn require(&self, action: Action, resource: &Resource<'_>) -> Result<(), Failure> {
        self.rights.enforce(
            self.caller,
            self.policy.decide(self.caller, action, resource),
            action,
            resource,
        )
    }

    /// Fails unless the caller could send a request that needs this right.
    fn require_right(&self, right: Right<'_>) -> Result<(), Failure> {
        needs::of_right(right, &mut |action, resource| {
            self.require(action, &resource)
        })
    }
}

impl CallScope for CallerScope<'_> {
    fn check_handler(&self, procedure: &str, key: &[u8]) -> Result<(), Failure> {
        let call = Resource::Call {
            procedure,
            key,
            read_only: false,
        };
        self.require(Action::Call, &call)
    }
}

impl KeyScope for CallerScope<'_> {
    fn check(&self, key: &[u8]) -> Result<(), Failure> {
        self.require(Action::Read, &Resource::Key(key))
    }

    fn check_write(&self, key: &[u8]) -> Result<(), Failure> {
        if self.writable.borrow().as_deref() != Some(key) {
            self.require(Action::Write, &Resource::Key(key))?;
            self.writable.replace(Some(key.to_vec()));
        }
        Ok(())
    }

    /// A range needs the right to its start as a prefix. [`Self::shows`] decides about each key.
    fn check_scan(&self, prefix: &[u8], _: Option<&[u8]>) -> Result<(), Failure> {
        self.require(Action::Read, &Resource::Prefix(prefix))
    }

    fn shows(&self, key: &[u8]) -> bool {
        self.policy
            .decide(self.caller, Action::Read, &Resource::Key(key))
            .allowed
    }

    /// The stash belongs to no user, so it takes the rights to read and write all keys.
    fn check_stash(&self) -> Result<(), Failure> {
        let all_keys = Resource::Prefix(b"");
        self.require(Action::Read, &all_keys)?;
        self.require(Action::Write, &all_keys)
    }

    fn check_whole_user(&self, user: &[u8]) -> Result<(), Failure> {
        self.require_right(Right::DeleteUser(user))
    }

    fn check_database(&self, database: &SqlDatabase, writes: bool) -> Result<(), Failure> {
        self.require_right(Right::ReadDatabase(Some(database)))?;
        if writes {
            self.require_right(Right::WriteDatabase(Some(database)))?;
        }
        Ok(())
    }

    fn check_statements(
        &self,
        database: &SqlDatabase,
        statements: &[SqlStatement],
    ) -> Result<(), Failure> {
        self.require_right(Right::SendSql {
            database: Some(database),
            statements,
            are_scripts: false,
        })
    }
}
