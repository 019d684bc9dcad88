//! Describes the commands that nodes send to each other and to themselves.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    ChangeBackups, ChangeLayout, CreateCluster, Load, NoteArchive, RegisterNode, RemoveErased,
    ReplaceRecord, RequireCatalog, RestoreUser, RunSchedule, SecurityRecord, SplitShard,
    SqlAdvanceRollout, SqlUpgrade, SweepExpired,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{Cause, RequestId, SlotRange};

use super::description::{
    Cost, Description, INTERNAL, Properties, Require, Shards, Space, has_request_id,
};
use super::scope::Scope;
use super::{definitions, sql};

/// A command of the nodes that is safe to repeat, and so has no request id.
pub(super) trait Internal {
    fn summary(&self) -> (Properties, Scope<'_>);

    /// Checks the fields, if any of them can be wrong regardless of the state.
    fn check(&self) -> Result<(), Failure> {
        Ok(())
    }
}

impl<C: Internal> Description for C {
    fn properties(&self) -> Properties {
        self.summary().0
    }

    fn scope(&self) -> Scope<'_> {
        self.summary().1
    }

    fn validate(&self, _: &Limits) -> Result<(), Failure> {
        self.check()
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(INTERNAL)
    }

    fn request_id(&self) -> Option<&RequestId> {
        None
    }

    fn without_request_id(&self) -> Option<Kind> {
        None
    }
}

// These two commands have no fields, and therefore no message of their own.
pub(super) struct SweepLeftovers;
pub(super) struct SweepPages;
/// Stands for a command whose kind is not set, or unknown to this version.
pub(super) struct Missing;

impl Internal for CreateCluster {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(
                Cause::Maintenance,
                Shards::Catalog,
                Cost::Small,
                Space::Needed,
            )
            .leaders_own(),
            Scope::Shard,
        )
    }
}

impl Internal for RegisterNode {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(
                Cause::Maintenance,
                Shards::Catalog,
                Cost::Small,
                Space::NotNeeded,
            )
            .during_restore(),
            Scope::Shard,
        )
    }
}

impl Internal for ChangeLayout {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(
                Cause::Maintenance,
                Shards::Catalog,
                Cost::Small,
                Space::NotNeeded,
            )
            .during_restore(),
            Scope::Shard,
        )
    }
}

impl Internal for ChangeBackups {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(
                Cause::Maintenance,
                Shards::Catalog,
                Cost::Small,
                Space::NotNeeded,
            )
            .during_restore(),
            Scope::Shard,
        )
    }
}

impl Internal for ReplaceRecord {
    fn summary(&self) -> (Properties, Scope<'_>) {
        // A restore needs the roles and the erasures.
        let cause = if self.record() == SecurityRecord::Secrets {
            Cause::Maintenance
        } else {
            Cause::Definition
        };
        (
            Properties::new(cause, Shards::Catalog, Cost::Long, Space::NotNeeded).during_restore(),
            Scope::Shard,
        )
    }
}

impl Internal for RequireCatalog {
    fn summary(&self) -> (Properties, Scope<'_>) {
        let properties = Properties::new(
            Cause::Maintenance,
            Shards::All,
            Cost::Small,
            Space::NotNeeded,
        );
        (
            properties
                .during_restore()
                .after_catalog(self.catalog_index),
            Scope::Slots(self.slots),
        )
    }
}

impl Internal for RunSchedule {
    fn summary(&self) -> (Properties, Scope<'_>) {
        let properties = Properties::new(Cause::Schedule, Shards::Data, Cost::Long, Space::Needed);
        (
            properties.after_catalog(self.catalog_index),
            Scope::Slots(self.slots),
        )
    }

    fn check(&self) -> Result<(), Failure> {
        definitions::name(&self.name)
    }
}

impl Internal for SqlUpgrade {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(Cause::SqlUpgrade, Shards::Data, Cost::Long, Space::Needed),
            Scope::Database(self.database.as_ref()),
        )
    }

    fn check(&self) -> Result<(), Failure> {
        sql::named_database(self.database.as_ref()).map(drop)
    }
}

impl Internal for SqlAdvanceRollout {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(
                Cause::Definition,
                Shards::Catalog,
                Cost::Small,
                Space::NotNeeded,
            ),
            Scope::Shard,
        )
    }
}

impl Internal for SweepExpired {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(Cause::Expiry, Shards::All, Cost::Small, Space::NotNeeded)
                .leaders_own(),
            Scope::Shard,
        )
    }

    fn check(&self) -> Result<(), Failure> {
        if self.limit == 0 {
            Err(Failure::invalid_field("limit", "must be at least 1"))
        } else {
            Ok(())
        }
    }
}

impl Internal for SweepPages {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(Cause::Expiry, Shards::Data, Cost::Long, Space::NotNeeded)
                .leaders_own(),
            Scope::Shard,
        )
    }
}

impl Internal for SplitShard {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(
                Cause::Maintenance,
                Shards::Data,
                Cost::Small,
                Space::NotNeeded,
            )
            .leaders_own(),
            Scope::Shard,
        )
    }
}

impl Internal for SweepLeftovers {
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

impl Internal for NoteArchive {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(
                Cause::Maintenance,
                Shards::All,
                Cost::Small,
                Space::NotNeeded,
            )
            .leaders_own(),
            Scope::Shard,
        )
    }
}

impl Internal for RestoreUser {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(Cause::Restore, Shards::Data, Cost::Long, Space::Needed),
            Scope::Slots(Some(SlotRange::of_user(&self.user))),
        )
    }
}

impl Internal for RemoveErased {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(Cause::Delete, Shards::Data, Cost::Long, Space::NotNeeded)
                .not_isolated(),
            Scope::Shard,
        )
    }
}

impl Internal for Missing {
    fn summary(&self) -> (Properties, Scope<'_>) {
        (
            Properties::new(Cause::Unspecified, Shards::All, Cost::Small, Space::Needed),
            Scope::Shard,
        )
    }

    fn check(&self) -> Result<(), Failure> {
        Err(Failure::invalid_field("kind", "no command is set"))
    }
}

impl Description for Load {
    has_request_id!(Load);

    fn properties(&self) -> Properties {
        let shards = if self.slots.is_some() {
            Shards::Data
        } else {
            Shards::Catalog
        };
        let space = if self.clear {
            Space::NotNeeded
        } else {
            Space::Needed
        };
        Properties::new(Cause::Restore, shards, Cost::Long, space)
            .during_restore()
            .not_isolated()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Slots(self.slots)
    }

    fn validate(&self, _: &Limits) -> Result<(), Failure> {
        Ok(())
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(INTERNAL)
    }
}
