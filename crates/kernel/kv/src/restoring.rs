//! Writes restored values: those of a whole cluster with their old versions, and those of one user
//! with new ones.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, Table};
use cirrus_proto::routing::{routing_key, slot};
use cirrus_proto::{Failure, Reason};

use crate::state::encoding::{decode_expiry_key, decode_value};
use crate::state::head::Guard;
use crate::state::revisions::VERSIONS_END;
use crate::{Transaction, Value, collections, effect, tables};

/// Maximum number of users in one restore.
pub const USERS_MAX: usize = 10_000;

/// How long a leader keeps a user who waits for its restore out of transactions, unless the restore
/// renews that.
pub const CORDON_LEASE: Duration = Duration::from_secs(10);

/// Maximum size of the keys, values, timers and messages that the restore of one user changes. They
/// must fit into one log entry.
pub const USER_KEY_BYTES_MAX: usize = 16 << 20;

/// Maximum size of the write set of a user's restore. Twice the size of the keys and values leaves
/// room for what is written with them: entries of the expiry index and of the due index, the
/// records of page sets, and the entries of databases.
pub const USER_WRITE_SET_BYTES_MAX: usize = 2 * USER_KEY_BYTES_MAX;

/// Returns the value that an effect stores in `TABLE_DATA`; `None` if it removes the key.
pub fn value_of(effect: &Effect) -> Result<Option<Value>, Failure> {
    let stored = effect::value_after(effect).cloned();
    stored.map(decode_value).transpose()
}

/// Applies an effect of the cluster that is being restored. The value keeps its version. No limit
/// applies, since that cluster may have had higher ones.
pub fn load(effect: &Effect, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    // The values of erased users arrive as deletions, whose keys must not enter this cluster's
    // history.
    let is_deletion = effect::value_after(effect).is_none();
    if is_deletion && transaction.read(effect.table(), &effect.key)?.is_none() {
        return Ok(());
    }
    write_evaluated(effect, transaction)
}

/// Writes an effect that was evaluated elsewhere: in the cluster that is being restored, or in the
/// home shard of a transaction. The value keeps its version, and no limit applies.
pub(crate) fn write_evaluated(
    effect: &Effect,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let table = effect.table();
    let key = effect.key.clone();
    let stored = effect::value_after(effect).cloned();

    if table == Table::Data {
        // A deletion counts as a value without a version, an expiry or pages.
        let value = value_of(effect)?.unwrap_or_default();
        let replaced = if transaction.head().has_dependent_entries() {
            transaction.stored(&key)?
        } else {
            None
        };
        transaction.move_dependent_entries(
            &key,
            replaced.as_ref(),
            value.expires_at_ms,
            value.page_set(),
        );
        continue_above(value.version, transaction)?;
    }

    transaction.write_unlimited(table, key, stored);
    Ok(())
}

/// Cleans up after the erasure of a user: deletes an entry whose encryption key was destroyed, or
/// such a value's entry in the expiry index. Keeps entries that were written after the erasure.
/// Returns whether it has deleted an entry outside the index.
pub fn remove_erased(
    table: Table,
    key: &Bytes,
    transaction: &mut Transaction<'_>,
) -> Result<bool, Failure> {
    // The shard may have given the entry up since the sender has read it. Deleting it would put its
    // name into the archived log, after the start of a copy that the erasure does not renew.
    if transaction.head().has_given_up(table, key) {
        return Ok(false);
    }

    if table == Table::Expiry {
        remove_stale_expiry(key, transaction)?;
        return Ok(false);
    }
    if tables::user_data(table).is_none() {
        return Ok(false);
    }

    // Reads hide erased entries, so one that can be read was written after the erasure.
    if transaction.read(table, key)?.is_some() {
        return Ok(false);
    }
    transaction.write_unlimited(table, key.clone(), None);
    Ok(true)
}

/// Deletes an entry of the expiry index, unless its key has a readable value with that expiry.
fn remove_stale_expiry(
    index_key: &Bytes,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let (expires_at_ms, key) = decode_expiry_key(index_key)?;
    if transaction.read(Table::Expiry, index_key)?.is_none() {
        return Ok(());
    }

    let value = transaction.stored(key)?;
    let is_in_use = value.is_some_and(|value| value.expires_at_ms == expires_at_ms);
    if !is_in_use {
        transaction.move_expiry(&index_key.slice_ref(key), expires_at_ms, 0);
    }
    Ok(())
}

/// Raises the shard's revision to at least `version`, so that all later writes get higher versions.
pub fn continue_above(version: u64, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    if version >= VERSIONS_END {
        return Err(Failure::invalid_field(
            "version",
            format!(
                "{version} is too high to be a valid key version; the data to restore may be \
                 corrupt, so run `cirrus backup verify`"
            ),
        ));
    }
    let head = transaction.head_mut();
    head.revision = head.revision.max(version);
    Ok(())
}

/// Begins the restore of a user: sets a guard that any change in the user's slot removes, so that
/// [`publish`] with the same token can detect the change. With `creations_only`, keys that already
/// exist may change. Replaces an earlier guard.
pub fn guard(user_key: &[u8], token: u64, creations_only: bool, transaction: &mut Transaction<'_>) {
    transaction.head_mut().guard = Some(Guard {
        token,
        slot: slot(user_key),
        creations_only,
    });
}

/// Finishes the restore of a user's keys: applies the effects, each of which stores or deletes one
/// key. Skips keys that already have the restored contents. Fails with `CONDITION_FAILED` if a
/// write has removed the guard with this token, since the effects may then miss some keys.
pub fn publish(
    user: &[u8],
    token: u64,
    effects: &[Effect],
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let guard = transaction.head_mut().guard.take();
    let is_still_guarded = guard.is_some_and(|guard| guard.token == token);
    if !is_still_guarded {
        return Err(Failure::new(
            Reason::ConditionFailed,
            "the user's data changed concurrently during the restore; retry the restore",
        ));
    }

    // A restore is not held to the limits of an ordinary command.
    transaction.raise_limits(USER_WRITE_SET_BYTES_MAX);
    for effect in effects {
        if routing_key(&effect.key) != user {
            return Err(Failure::invalid_internal_field(
                "keys",
                "must all belong to the user that is being restored",
            ));
        }
        restore_key(user, token, effect, transaction)?;
    }
    Ok(())
}

/// Writes or deletes one key as the effect says, unless the key already has these contents. If the
/// restored value has expired meanwhile, the key is deleted.
fn restore_key(
    user: &[u8],
    token: u64,
    effect: &Effect,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let restored = value_of(effect)?.filter(|value| transaction.is_live(value));
    let present = transaction.get_any(&effect.key)?;

    let Some(mut restored) = restored else {
        transaction.delete(&effect.key)?;
        return Ok(());
    };
    if present.is_some_and(|present| restored.has_contents_of(&present)) {
        return Ok(());
    }

    collections::adopt_staged(user, token, &mut restored, transaction)?;
    transaction.put_any(effect.key.clone(), restored)?;
    Ok(())
}
