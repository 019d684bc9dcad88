//! The rights of a command whose keys are only known as it runs, such as a Redis script or the
//! deletion of a range.

use std::cell::RefCell;

use cirrus_auth::{Action, Policy, Resource};
use cirrus_kv::KeyScope;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;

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

    /// Redis's commands scan only prefixes.
    fn check_scan(&self, prefix: &[u8], _: Option<&[u8]>) -> Result<(), Failure> {
        self.require(Action::Read, &Resource::Prefix(prefix))
    }

    fn shows(&self, key: &[u8]) -> bool {
        self.policy
            .decide(self.caller, Action::Read, &Resource::Key(key))
            .allowed
    }
}
