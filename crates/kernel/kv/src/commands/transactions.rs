//! Describes the commands of transactions across shards.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{ForgetCommit, Lock, ReadCall, Resolve, Unlock};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{Cause, RequestId, SlotRange};

use super::description::{
    Cost, Description, Dispatch, Properties, QuotaRule, Require, Right, Space,
};
use super::internal::Internal;
use super::scope::Scope;
use super::sql::required;

/// Returns the properties that the steps of a transaction share. A restore needs locks and commit
/// records, so their cause is not `Maintenance`, which archives leave out.
const fn step_properties(cost: Cost, space: Space) -> Properties {
    Properties::in_data_shards(Cause::Transact, cost, space).not_isolated()
}

impl Internal for Lock {
    fn properties(&self) -> Properties {
        let space = if self.needs_space {
            Space::Needed
        } else {
            Space::NotNeeded
        };
        let value_count = self.users.len().max(self.reads.len());
        step_properties(Cost::Values(value_count), space)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Slots(self.slots)
    }
}

impl Internal for Unlock {
    fn properties(&self) -> Properties {
        step_properties(Cost::Values(self.writes.len()), Space::NotNeeded)
            .during_restore()
            // The transaction's own shard has checked the quotas before it committed.
            .with_quota(QuotaRule::CountedOnly)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Slots(self.slots)
    }
}

impl Internal for Resolve {
    fn properties(&self) -> Properties {
        step_properties(Cost::Small, Space::NotNeeded).during_restore()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Slots(Some(SlotRange {
            first: self.home_slot,
            last: self.home_slot,
        }))
    }
}

impl Internal for ForgetCommit {
    fn properties(&self) -> Properties {
        step_properties(Cost::Values(self.transaction_ids.len()), Space::NotNeeded)
            .during_restore()
            .leaders_own()
    }
}

impl Description for ReadCall {
    fn properties(&self) -> Properties {
        // The call has waited for its share when it ran as a query. If it waited again, the time
        // charged for that run could keep it from ever finishing.
        Properties::in_data_shards(Cause::Call, Cost::Procedure, Space::NotNeeded)
            .dispatched(Dispatch::Continuation)
            .seeded()
    }

    fn scope(&self) -> Scope<'_> {
        self.request
            .as_ref()
            .map_or(Scope::Shard, Description::scope)
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        required(self.request.as_ref())?.validate(limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(Right::Call {
            request: required(self.request.as_ref())?,
            read_only: true,
        })
    }

    fn request_id(&self) -> Option<&RequestId> {
        None
    }

    fn without_request_id(&self) -> Option<Kind> {
        None
    }
}
