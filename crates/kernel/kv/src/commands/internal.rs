//! Describes the commands that nodes send to each other and to themselves.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{
    BackfillTagIndex, ChangeBackups, ChangeLayout, ChangeUserRestore, CordonUsers, CreateCluster,
    DropLeftovers, Load, NoteArchive, RegisterNode, RemoveErased, ReplaceRecord, RequireCatalog,
    RestoreUser, RunSchedule, SecurityRecord, SplitShard, SqlAdvanceRollout, SqlUpgrade,
    SweepExpired, SweepPages,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::name::check_name;
use cirrus_proto::v1::{Cause, RequestId, SlotRange};

use super::description::{
    Cost, Description, INTERNAL, Properties, QuotaRule, Require, Shards, Space, has_request_id,
};
use super::scope::Scope;
use super::sql;

/// A command of the nodes that is safe to repeat, and so has no request id.
pub(super) trait Internal {
    /// See [`Description::properties`].
    fn properties(&self) -> Properties;

    /// See [`Description::scope`].
    fn scope(&self) -> Scope<'_> {
        Scope::Shard
    }

    /// Checks the fields, if any of them can be wrong regardless of the state.
    fn check(&self) -> Result<(), Failure> {
        Ok(())
    }
}

impl<C: Internal> Description for C {
    fn properties(&self) -> Properties {
        Internal::properties(self)
    }

    fn scope(&self) -> Scope<'_> {
        Internal::scope(self)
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

/// Stands for a command whose kind is not set, or unknown to this version.
pub(super) struct Missing;

impl Internal for CreateCluster {
    fn properties(&self) -> Properties {
        Properties::new(
            Cause::Maintenance,
            Shards::Catalog,
            Cost::Small,
            Space::Needed,
        )
        .leaders_own()
    }
}

impl Internal for RegisterNode {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::Catalog, Cost::Small).during_restore()
    }
}

impl Internal for ChangeLayout {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::Catalog, Cost::Small).during_restore()
    }
}

impl Internal for ChangeBackups {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::Catalog, Cost::Small).during_restore()
    }
}

impl Internal for ReplaceRecord {
    fn properties(&self) -> Properties {
        // Archives leave out maintenance, and a restore needs the roles and the erasures.
        let cause = if self.record() == SecurityRecord::Secrets {
            Cause::Maintenance
        } else {
            Cause::Definition
        };
        Properties::new(cause, Shards::Catalog, Cost::Long, Space::NotNeeded).during_restore()
    }
}

impl Internal for RequireCatalog {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::All, Cost::Small)
            .during_restore()
            .after_catalog(self.catalog_index)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Slots(self.slots)
    }
}

impl Internal for RunSchedule {
    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Schedule, Cost::Long, Space::Needed)
            .after_catalog(self.catalog_index)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Slots(self.slots)
    }

    fn check(&self) -> Result<(), Failure> {
        check_name("name", &self.name)
    }
}

impl Internal for SqlUpgrade {
    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::SqlUpgrade, Cost::Long, Space::Needed)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(self.database.as_ref())
    }

    fn check(&self) -> Result<(), Failure> {
        sql::named_database(self.database.as_ref())?;
        Ok(())
    }
}

impl Internal for SqlAdvanceRollout {
    fn properties(&self) -> Properties {
        Properties::definition(Cost::Small, Space::NotNeeded)
    }
}

impl Internal for SweepExpired {
    fn properties(&self) -> Properties {
        Properties::new(Cause::Expiry, Shards::All, Cost::Small, Space::NotNeeded).leaders_own()
    }

    fn check(&self) -> Result<(), Failure> {
        if self.limit == 0 {
            Err(Failure::invalid_internal_field(
                "limit",
                "must be at least 1",
            ))
        } else {
            Ok(())
        }
    }
}

impl Internal for SweepPages {
    fn properties(&self) -> Properties {
        let space = if self.merges {
            Space::Needed
        } else {
            Space::NotNeeded
        };
        Properties::in_data_shards(Cause::Expiry, Cost::Long, space).leaders_own()
    }
}

impl Internal for SplitShard {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::Data, Cost::Small).leaders_own()
    }
}

impl Internal for DropLeftovers {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::Data, Cost::Small).leaders_own()
    }
}

impl Internal for BackfillTagIndex {
    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Maintenance, Cost::Long, Space::Needed).leaders_own()
    }
}

impl Internal for NoteArchive {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::All, Cost::Small).leaders_own()
    }
}

impl Internal for RestoreUser {
    fn properties(&self) -> Properties {
        // Staged pages count once they are published.
        let quota_rule = match self.step {
            Some(Step::Publish(_)) => QuotaRule::CountedOnly,
            _ => QuotaRule::EnforcedForClients,
        };
        Properties::in_data_shards(Cause::Restore, Cost::Long, Space::Needed).with_quota(quota_rule)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Slots(Some(SlotRange::of_user(&self.user)))
    }
}

impl Internal for ChangeUserRestore {
    fn properties(&self) -> Properties {
        // A restore must be able to end on full disks.
        Properties::maintenance(Shards::Catalog, Cost::Long)
    }

    fn check(&self) -> Result<(), Failure> {
        if self.restore_id == 0 {
            return Err(Failure::invalid_internal_field("restore_id", "must be set"));
        }
        Ok(())
    }
}

impl Internal for CordonUsers {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::Data, Cost::Values(self.users.len()))
    }

    fn check(&self) -> Result<(), Failure> {
        if self.restore_id == 0 {
            return Err(Failure::invalid_internal_field("restore_id", "must be set"));
        }

        let count = self.users.len();
        let limit = crate::restoring::USERS_MAX;
        if count > limit {
            let problem = format!(
                "has {count} entries, above the limit of {limit}; restore fewer users at a time"
            );
            return Err(Failure::invalid_field("users", problem));
        }
        Ok(())
    }
}

impl Internal for RemoveErased {
    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Delete, Cost::Long, Space::NotNeeded).not_isolated()
    }
}

impl Internal for Missing {
    fn properties(&self) -> Properties {
        Properties::new(Cause::Unspecified, Shards::All, Cost::Small, Space::Needed)
    }

    fn check(&self) -> Result<(), Failure> {
        Err(Failure::invalid_field("kind", "no command is set"))
    }
}

impl Description for Load {
    has_request_id!();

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
