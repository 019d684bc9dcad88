//! Confines a call to what its library may do.

use bytes::Bytes;
use cirrus_auth::{Action, Decision, Policy, Resource};
use cirrus_kv::transactions::{Footprint, Reach};
use cirrus_lua::{CallScope, KeyScope};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{CallRequest, ProcedureDeclaration, SqlDatabase};

use crate::rights::Rights;

/// The scope of a call in a cluster that checks rights.
pub(super) struct LibraryScope<'a> {
    /// Records denials in the audit log. A library's test has none.
    pub(super) rights: Option<&'a Rights>,
    pub(super) policy: &'a Policy,
    pub(super) library: &'a str,
    pub(super) declaration: Option<&'a ProcedureDeclaration>,
    /// The users of the call's keys.
    pub(super) users: Vec<&'a [u8]>,
}

impl LibraryScope<'_> {
    fn decide(&self, action: Action, resource: &Resource<'_>) -> Decision<'_> {
        // The call's own users are always within reach. This is about those that the function's
        // declaration adds.
        let is_reached = matches!(self.reach(), Reach::Cluster);
        self.policy
            .decide_for_library((self.library, is_reached), &self.users, action, resource)
    }

    fn require(&self, action: Action, resource: &Resource<'_>) -> Result<(), Failure> {
        self.enforce(self.decide(action, resource), action, resource)
    }

    /// Fails if the decision is a denial. The error and the audit log name the library as the
    /// caller, on behalf of the user of the call's first key.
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
        match self.rights {
            Some(rights) => rights.enforce(&caller, decision, action, resource),
            None => Err(decision.refusal(&caller.label(), action, resource)),
        }
    }
}

/// Returns the users of a call's keys.
pub(super) fn users_of(request: &CallRequest) -> Vec<&[u8]> {
    let keys = std::iter::once(&request.key).chain(&request.more_keys);
    keys.map(|key| routing_key(key)).collect()
}

impl CallScope for LibraryScope<'_> {
    fn check_handler(&self, procedure: &str, key: &[u8]) -> Result<(), Failure> {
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
        // `@reach shard` is the spelling of version 0.2. What a call may do must not depend on
        // where splits have put the users, so it reaches them all.
        let reaches_others = self
            .declaration
            .is_some_and(|declaration| declaration.reaches_cluster || declaration.reaches_shard);
        if reaches_others {
            Reach::Cluster
        } else {
            Reach::Users(&self.users)
        }
    }

    fn check_write(&self, key: &[u8]) -> Result<(), Failure> {
        self.require(Action::Write, &Resource::Key(key))
    }

    /// Most scans are allowed, since [`Self::shows`] hides the keys that the call may not read.
    /// Only a few need the right to read all keys with the prefix `start`.
    fn check_scan(&self, start: &[u8], end: Option<&[u8]>) -> Result<(), Failure> {
        let footprint = Footprint::of_scan(start, end);
        // This is `None` if the range may have the keys of several users.
        let only_user = footprint.users.first();
        if only_user.is_some_and(|user| self.users.contains(&&user[..])) {
            return Ok(());
        }

        let needs_prefix_right = match self.reach() {
            // The range belongs to one user, who is out of the call's reach.
            Reach::Users(_) => only_user.is_some(),
            // The library has only the default role.
            Reach::Shard | Reach::Cluster => !self.policy.has_granted(self.library),
        };
        if needs_prefix_right {
            self.require(Action::Read, &Resource::Prefix(start))?;
        }
        Ok(())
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

    fn check_whole_user(&self, user: &[u8]) -> Result<(), Failure> {
        let resource = Resource::AllData(Some(user));
        self.require(Action::Read, &resource)?;
        self.require(Action::Write, &resource)
    }

    /// The stash belongs to no user, so it takes the rights to read and write all keys.
    fn check_stash(&self) -> Result<(), Failure> {
        let all_keys = Resource::Prefix(b"");
        self.require(Action::Read, &all_keys)?;
        self.require(Action::Write, &all_keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reach_shard_without_a_grant_cannot_scan_other_users() {
        let policy = Policy::default();
        let declaration = ProcedureDeclaration {
            reaches_shard: true,
            ..Default::default()
        };
        let scope = LibraryScope {
            rights: None,
            policy: &policy,
            library: "reports",
            declaration: Some(&declaration),
            users: vec![b"ada".as_slice()],
        };
        assert!(scope.shows(b"{ada}.notes"));
        assert!(!scope.shows(b"{bob}.notes"));
        assert!(scope.check_whole_user(b"ada").is_ok());
        assert!(scope.check_whole_user(b"bob").is_err());

        assert!(scope.check_scan(b"", None).is_err());
    }
}
