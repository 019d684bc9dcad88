//! Ends a large reply whose caller has lost the right to one of its keys.

use bytes::Bytes;
use cirrus_auth::{Action, Policy, Resource};
use cirrus_evaluator::Rights;
use cirrus_kv::staged_changes::ReadSet;
use cirrus_proto::{Failure, Principal, Reason};

/// The rights on which a unit's replies rest.
pub(crate) struct ReplyRights {
    policy_version: u64,
    /// `None` if the unit has read too many keys to note.
    keys: Option<Vec<Bytes>>,
}

impl ReplyRights {
    /// `policy` must be from before the unit's run.
    pub(crate) fn new(policy: &Policy, reads: &ReadSet<'_>) -> ReplyRights {
        ReplyRights {
            policy_version: policy.stored().version,
            keys: reads.keys(),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let keys = self.keys.iter().flatten();
        keys.map(|key| size_of::<Bytes>() + key.len()).sum()
    }

    /// If rights have changed since the run, fails unless the caller may read all the keys.
    pub(crate) fn check(&self, rights: &Rights, principal: Principal<'_>) -> Result<(), Failure> {
        let Principal::Client(caller) = principal else {
            return Ok(());
        };
        let policy = rights.policy();
        if !policy.is_enforced() || policy.stored().version == self.policy_version {
            return Ok(());
        }

        let Some(keys) = &self.keys else {
            let message = "the command has already run, but its reply was cut off because \
                           permissions changed meanwhile; repeat the command only if it is \
                           read-only";
            return Err(Failure::new(Reason::ConditionFailed, message));
        };
        rights.check_quietly(&policy, caller, |check| {
            keys.iter()
                .try_for_each(|key| check(Action::Read, Resource::Key(key)))
        })
    }
}
