//! The commands that restore a whole cluster, or one user, and the one that clears up after an
//! erasure.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_catalog::user_restores;
use cirrus_kv::tables::{self, UserData, database_keys, may_load};
use cirrus_kv::{Transaction, archiving, effect, restoring, timers};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{
    CordonUsers, Done, Effect, Load, RemoveErased, RestoreUser, SweepOutcome, reply,
};
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::SlotRange;

use super::ShardEvaluator;
use crate::features::{databases_of, not_attached};

/// Maximum number of keys that one command clears.
const CLEARED_MAX: usize = 1000;

/// Writes a part of a backup into the shard or, if the command says `clear`, deletes a part of what
/// the shard has.
pub(super) fn load(
    command: &Load,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    if command.clear {
        return clear(command.slots, transaction).map(reply::Kind::Sweep);
    }

    for effect in &command.effects {
        if !may_load(effect.table(), &effect.key, command.slots) {
            return Err(Failure::invalid_internal_field(
                "effects",
                format!(
                    "has a key in {:?} that does not belong to this shard",
                    effect.table()
                ),
            ));
        }
        restoring::load(effect, transaction)?;
    }

    restoring::continue_above(command.revision, transaction)?;
    Ok(reply::Kind::Done(Done {}))
}

/// Deletes entries of erased users. The reply counts the keys and databases among them. It leaves
/// out the leftovers of a split, which another shard counts.
pub(super) fn remove_erased(
    command: &RemoveErased,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let own_slots = match transaction.head().own_slots {
        Some(own_slots) => own_slots.range(),
        None => SlotRange::ALL,
    };

    let mut removed = 0;
    for deletion in &command.deletions {
        let is_counted = match tables::user_data(deletion.table()) {
            None => false,
            Some(UserData::Keys) => own_slots.has_key(&deletion.key),
            Some(UserData::Databases) => database_keys::database_of_entry(&deletion.key)
                .is_some_and(|id| own_slots.covers(SlotRange::of_user(&id.user))),
        };
        let was_deleted = restoring::remove_erased(deletion.table(), &deletion.key, transaction)?;
        if was_deleted && is_counted {
            removed += 1;
        }
    }

    // A command without deletions only records the erasure, for the shard's archives.
    if command.deletions.is_empty() {
        archiving::note_erasure_in(&command.slots, transaction)?;
    }
    Ok(reply::Kind::Sweep(SweepOutcome {
        removed,
        more: false,
    }))
}

/// Deletes up to [`CLEARED_MAX`] of the entries that a backup of these slots would replace.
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
            if may_load(table, key, slots) {
                deletions.push(effect::delete(table, Bytes::copy_from_slice(key)));
            }
            ControlFlow::Continue(())
        })?;
    }

    for deletion in &deletions {
        restoring::load(deletion, transaction)?;
    }
    Ok(SweepOutcome {
        removed: deletions.len() as u32,
        more: deletions.len() == CLEARED_MAX,
    })
}

impl ShardEvaluator {
    /// Drops what the leader has in memory of an erased user. Each erasure ends with a command
    /// whose `user` is empty, which drops the caches that all users share.
    pub(super) fn forget_erased(&mut self, user: &[u8]) {
        if !user.is_empty() {
            self.node.stored.forget(self.shard_id, user);
            return;
        }

        for feature in &mut self.features {
            feature.forget_erased();
        }
    }

    /// Replaces the users who wait for a restore.
    pub(super) fn cordon_users(&mut self, command: &CordonUsers) -> Result<reply::Kind, Failure> {
        let catalog = self.node.catalog.current()?;
        let job_ids = catalog.read(|reads| user_restores::running_ids(reads))?;
        self.cordons.replace(command, &job_ids)
    }

    /// Refuses the step of a job that was cancelled or taken over. Whoever has done that has made
    /// this shard require the catalog up to there, so the refusal outlasts any failover.
    fn check_attempt(
        &self,
        command: &RestoreUser,
        transaction: &Transaction<'_>,
    ) -> Result<(), Failure> {
        let is_job = command.attempt != 0;
        if !is_job {
            return Ok(());
        }
        let catalog = self.node.required_catalog(transaction.head())?;
        catalog
            .read(|reads| user_restores::check_attempt(reads, command.restore_id, command.attempt))
    }

    /// Takes one step in restoring a user: its pages are staged under the restore's token, and the
    /// last step publishes them together with its keys, timers and messages.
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
            restore_id,
            ..
        } = command;
        if self.node.rights.erasures_of(user)? != *erasures {
            return Err(Failure::erased_during_restore());
        }
        self.cordons.check_not_revoked(*restore_id)?;
        self.check_attempt(command, transaction)?;
        let Some(step) = step else {
            return Err(Failure::invalid_internal_field("step", "must be set"));
        };

        match step {
            Step::Stage(_) => {
                let databases = databases_of(&mut self.features).ok_or_else(not_attached)?;
                databases.restore(command, transaction)?;
            }
            Step::StageCollections(part) => {
                cirrus_kv::collections::stage(user, &part.pages, transaction)?
            }
            Step::GuardCreationsOnly(creations_only) => {
                restoring::guard(&key_of_user(user), *token, *creations_only, transaction)
            }
            Step::Publish(restored) => {
                let before = transaction.savepoint();
                restoring::publish(user, *token, &restored.keys, transaction)?;
                if !restored.databases.is_empty() {
                    let databases = databases_of(&mut self.features).ok_or_else(not_attached)?;
                    databases.restore(command, transaction)?;
                }
                if let Some(restored_timers) = &restored.timers {
                    timers::restore::replace(user, restored_timers, transaction)?;
                    for feature in self.stateless_features {
                        feature.finish_restore(self, transaction, before)?;
                    }
                }

                // A run that has met a lock is repeated later.
                if !transaction.is_discarded() {
                    self.cordons.lift(*restore_id, user);
                }
            }
        }
        Ok(reply::Kind::Done(Done {}))
    }
}
