//! Describes the commands that run and change timers and messages. All are safe to repeat.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ChangeUserTimers, RunTimer};
use cirrus_proto::v1::Cause;

use super::description::{Cost, Properties, Shards, Space};
use super::internal::Internal;
use super::scope::Scope;

/// This command has no fields, and therefore no message of its own.
pub(super) struct AdvanceTimers;

impl Internal for RunTimer {
    fn summary(&self) -> (Properties, Scope<'_>) {
        let is_message = self.id.as_ref().is_some_and(|id| !id.receiver.is_empty());
        let cause = if is_message {
            Cause::Message
        } else {
            Cause::Timer
        };
        let scope = self
            .id
            .as_ref()
            .map_or(Scope::Shard, |id| Scope::Keys(&id.user, &[]));
        (
            Properties::new(cause, Shards::Data, Cost::Long, Space::Needed).leaders_own(),
            scope,
        )
    }
}

impl Internal for AdvanceTimers {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(
                Cause::Maintenance,
                Shards::Data,
                Cost::Long,
                Space::NotNeeded,
            )
            .leaders_own(),
            Scope::Shard,
        )
    }
}

impl Internal for ChangeUserTimers {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(Cause::Timer, Shards::Data, Cost::Long, Space::NotNeeded),
            Scope::Keys(&self.user, &[]),
        )
    }

    fn check(&self) -> Result<(), Failure> {
        self.request
            .as_ref()
            .map_or(Ok(()), crate::timers::check_change)
    }
}
