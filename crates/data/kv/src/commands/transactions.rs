//! Describes the commands of transactions across shards.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{ForgetCommit, Lock, ReadCall, Release, Resolve};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{CallRequest, Cause, RequestId, SlotRange};

use super::description::{Cost, Description, Properties, Require, Right, Shards, Space};
use super::internal::Internal;
use super::scope::Scope;

/// A restore needs locks and commit records, so their cause is not `Maintenance`.
const fn properties(cost: Cost, space: Space) -> Properties {
    Properties::new(Cause::Transact, Shards::Data, cost, space).not_isolated()
}

impl Internal for Lock {
    fn summary(&self) -> (Properties, Scope<'_>) {
        let space = if self.needs_space {
            Space::Needed
        } else {
            Space::NotNeeded
        };
        (
            properties(Cost::Values(self.users.len().max(self.reads.len())), space),
            Scope::Slots(self.slots),
        )
    }
}

impl Internal for Release {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            properties(Cost::Values(self.writes.len()), Space::NotNeeded).during_restore(),
            Scope::Slots(self.slots),
        )
    }
}

impl Internal for Resolve {
    fn summary(&self) -> (Properties, Scope<'_>) {
        let slot = SlotRange {
            first: self.home_slot,
            last: self.home_slot,
        };
        (
            properties(Cost::Small, Space::NotNeeded).during_restore(),
            Scope::Slots(Some(slot)),
        )
    }
}

impl Internal for ForgetCommit {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            properties(Cost::Small, Space::NotNeeded)
                .during_restore()
                .leaders_own(),
            Scope::Shard,
        )
    }
}

fn request_of(call: &ReadCall) -> Result<&CallRequest, Failure> {
    call.request
        .as_ref()
        .ok_or_else(|| Failure::invalid_field("request", "must be set"))
}

impl Description for ReadCall {
    fn properties(&self) -> Properties {
        Properties::new(Cause::Call, Shards::Data, Cost::Procedure, Space::NotNeeded)
    }

    fn scope(&self) -> Scope<'_> {
        self.request
            .as_ref()
            .map_or(Scope::Shard, Description::scope)
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        request_of(self)?.validate(limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(Right::Call {
            request: request_of(self)?,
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
