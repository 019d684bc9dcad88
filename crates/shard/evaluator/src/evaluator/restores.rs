//! The commands that restore a whole cluster, or one user, and the one that clears up after an
//! erasure.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::{Transaction, archiving, effect, named_database, restoring};
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{
    Done, Effect, Load, RemoveErased, RestoreUser, SweepOutcome, reply,
};
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::{SlotRange, SqlDatabase};
use cirrus_proto::{Failure, Reason};

use super::ShardEvaluator;
use crate::databases::database_id;
use crate::erasures::Erasures;
use cirrus_kv::tables::{self, UserData, may_load};

/// Maximum number of keys that one command clears.
const CLEARED_MAX: usize = 1000;

pub(super) fn load(
    command: &Load,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    if command.clear {
        return clear(command.slots, transaction).map(reply::Kind::Sweep);
    }
    for effect in &command.effects {
        if !may_load(effect.table(), &effect.key, command.slots) {
            return Err(Failure::invalid_field(
                "effects",
                format!(
                    "a key in {:?} does not belong to this shard",
                    effect.table()
                ),
            ));
        }
        restoring::load(effect, transaction)?;
    }
    restoring::continue_above(command.revision, transaction)?;
    Ok(reply::Kind::Done(Done {}))
}

/// The reply counts the keys and databases that were deleted. It leaves out the leftovers of a
/// split, which another shard counts.
pub(super) fn remove_erased(
    command: &RemoveErased,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let own = transaction
        .head()
        .own_slots
        .map_or(SlotRange::ALL, |own| own.range());
    let mut removed = 0;
    for deletion in &command.deletions {
        let counts = match tables::user_data(deletion.table()) {
            None => false,
            Some(UserData::Keys) => own.has_key(&deletion.key),
            Some(UserData::Databases) => cirrus_sql::database_of_entry(&deletion.key)
                .is_some_and(|id| own.covers(SlotRange::of_user(&id.user))),
        };
        removed += u32::from(
            restoring::remove_erased(deletion.table(), &deletion.key, transaction)? && counts,
        );
    }
    if command.deletions.is_empty() {
        archiving::note_erasure(transaction)?;
    }
    Ok(reply::Kind::Sweep(SweepOutcome {
        removed,
        more: false,
    }))
}

fn clear(
    slots: Option<SlotRange>,
    transaction: &mut Transaction<'_>,
) -> Result<SweepOutcome, Failure> {
    let mut deletions: Vec<Effect> = Vec::new();
    for table in tables::backed_up() {
        transaction.scan_table(table, &[], None, &mut |key, _| {
            if deletions.len() == CLEARED_MAX {
                return ControlFlow::Break(());
            }
            deletions.extend(
                may_load(table, key, slots)
                    .then(|| effect::delete(table, Bytes::copy_from_slice(key))),
            );
            ControlFlow::Continue(())
        })?;
    }
    deletions
        .iter()
        .try_for_each(|deletion| restoring::load(deletion, transaction))?;
    Ok(SweepOutcome {
        removed: deletions.len() as u32,
        more: deletions.len() == CLEARED_MAX,
    })
}

impl ShardEvaluator {
    /// Drops what the leader has in memory of an erased user. Each erasure ends with a command that
    /// names nobody.
    pub(super) fn forget_erased(&mut self, user: &[u8]) {
        if !user.is_empty() {
            self.stored.forget(self.shard_id, user);
            return;
        }

        self.sql.close_all();
        if let Some(redis) = &mut self.redis {
            let erasures = Erasures::new(self.rights.keys());
            redis.forget_users(&|user| erasures.of_user(user) > 0);
        }
    }

    pub(super) fn restore_user(
        &mut self,
        command: &RestoreUser,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let RestoreUser {
            user,
            token,
            step,
            erasures,
            ..
        } = command;
        if crate::sql_transactions::erasures_of(&self.rights, user)? != *erasures {
            return Err(Failure::new(
                Reason::ChangeRefused,
                "the user was erased during the restore",
            ));
        }
        let own = |database: &Option<SqlDatabase>| match named_database(database.as_ref())? {
            database if database.user == user => Ok(database_id(database)),
            _ => Err(Failure::invalid_field(
                "database",
                "must belong to the user",
            )),
        };
        match step
            .as_ref()
            .ok_or_else(|| Failure::invalid_field("step", "one must be set"))?
        {
            Step::Stage(part) => {
                self.sql.databases()?.stage(
                    transaction,
                    (&own(&part.database)?, *token),
                    part.first_page,
                    &part.pages,
                )?;
            }
            Step::StageCollections(part) => {
                cirrus_kv::collections::stage(user, &part.pages, transaction)?
            }
            Step::GuardCreationsOnly(creations_only) => {
                restoring::guard(&key_of_user(user), *token, *creations_only, transaction)
            }
            Step::Publish(restored) => {
                restoring::publish(user, *token, &restored.keys, transaction)?;
                for database in &restored.databases {
                    self.sql.databases()?.switch(
                        transaction,
                        (&own(&database.database)?, *token),
                        database.entry.as_ref(),
                    )?;
                }
            }
        }
        Ok(reply::Kind::Done(Done {}))
    }
}
