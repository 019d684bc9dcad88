//! Describes the commands that run and change timers and messages. All are safe to repeat. The
//! feature that evaluates them checks their fields.

use cirrus_proto::internal::v1::{
    ChangeUserTimers, ControlTimers, DeliverMessages, ImportUserTimers, RunTimer,
};
use cirrus_proto::v1::Cause;

use super::description::{Cost, Properties, QuotaRule, Shards, Space};
use super::internal::Internal;
use super::scope::Scope;

/// This command has no fields, and therefore no message of its own.
pub(super) struct AdvanceTimers;

impl Internal for RunTimer {
    fn properties(&self) -> Properties {
        let is_message = self.id.as_ref().is_some_and(|id| !id.receiver.is_empty());
        let cause = if is_message {
            Cause::Message
        } else {
            Cause::Timer
        };
        Properties::in_data_shards(cause, Cost::Long, Space::Needed)
            .leaders_own()
            .with_quota(QuotaRule::Enforced)
    }

    fn scope(&self) -> Scope<'_> {
        match &self.id {
            Some(id) => Scope::Keys(&id.user, &[]),
            None => Scope::Shard,
        }
    }
}

impl Internal for DeliverMessages {
    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Message, Cost::Long, Space::Needed)
    }

    /// It names no user, so that it queues behind nobody's commands while it has its sender locked.
    fn scope(&self) -> Scope<'_> {
        Scope::Slots(self.slots)
    }
}

impl Internal for AdvanceTimers {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::Data, Cost::Long).leaders_own()
    }
}

impl Internal for ChangeUserTimers {
    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Timer, Cost::Long, Space::NotNeeded)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.user, &[])
    }
}

impl Internal for ImportUserTimers {
    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Timer, Cost::Long, Space::Needed)
            .with_quota(QuotaRule::Enforced)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.user, &[])
    }
}

impl Internal for ControlTimers {
    fn properties(&self) -> Properties {
        // Archives leave out maintenance, and a restore needs the pauses and the jobs.
        Properties::definition(Cost::Long, Space::NotNeeded)
    }
}
