//! Writes restored values: those of a whole cluster with their old versions, and those of one user
//! with new ones.

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, Table};
use cirrus_proto::routing::{routing_key, slot};
use cirrus_proto::{Failure, Reason};

use crate::state::encoding::{decode_expiry_key, decode_value};
use crate::state::head::Guard;
use crate::state::revisions::VERSIONS_END;
use crate::{Transaction, Value, effect, split, tables};

/// Maximum size of the keys and values that the restore of one user changes. They must fit into one
/// log entry.
pub const USER_KEY_BYTES_MAX: usize = 16 << 20;

/// Returns the value that an effect stores in `TABLE_DATA`; `None` if it removes the key.
pub fn value_of(effect: &Effect) -> Result<Option<Value>, Failure> {
    effect::value_after(effect)
        .cloned()
        .map(decode_value)
        .transpose()
}

/// Repeats an effect of another cluster. No limit applies, since that cluster may have had higher
/// ones.
pub fn load(effect: &Effect, tx: &mut Transaction<'_>) -> Result<(), Failure> {
    let key = effect.key.clone();
    let stored = effect::value_after(effect).cloned();
    // The values of erased users arrive as deletions, whose keys must not enter this cluster's
    // history.
    if stored.is_none() && tx.read(effect.table(), &key)?.is_none() {
        return Ok(());
    }
    if effect.table() == Table::Data {
        let value = value_of(effect)?.unwrap_or_default();
        let replaced = if tx.head().has_dependent_entries() {
            tx.stored(&key)?
        } else {
            None
        };
        tx.move_dependent_entries(
            &key,
            replaced.as_ref(),
            value.expires_at_ms,
            value.page_set(),
        );
        continue_above(value.version, tx)?;
    }
    tx.write_unlimited(effect.table(), key, stored);
    Ok(())
}

/// Deletes an entry whose data key was destroyed, or such a value's entry in the expiry index.
/// Leaves what was written since. Returns whether it has deleted an entry outside the index.
pub fn remove_erased(table: Table, key: &Bytes, tx: &mut Transaction<'_>) -> Result<bool, Failure> {
    split::forget_position_at(key, tx)?;
    if table == Table::Expiry {
        let (expires_at_ms, of) = decode_expiry_key(key)?;
        if tx.read(table, key)?.is_some()
            && tx
                .stored(of)?
                .is_none_or(|value| value.expires_at_ms != expires_at_ms)
        {
            tx.move_expiry(&key.slice_ref(of), expires_at_ms, 0);
        }
    } else if tables::user_data(table).is_some() && tx.read(table, key)?.is_none() {
        tx.write_unlimited(table, key.clone(), None);
        return Ok(true);
    }
    Ok(false)
}

/// Makes all later versions higher than this one.
pub fn continue_above(version: u64, tx: &mut Transaction<'_>) -> Result<(), Failure> {
    if version >= VERSIONS_END {
        return Err(Failure::invalid_field(
            "version",
            format!("{version} is higher than any cluster has counted"),
        ));
    }
    let head = tx.head_mut();
    head.revision = head.revision.max(version);
    Ok(())
}

/// Makes the leader notice changes in a user's slot, until [`publish`] is called with the same
/// token. Replaces an earlier guard.
pub fn guard(user_key: &[u8], token: u64, creations_only: bool, tx: &mut Transaction<'_>) {
    tx.head_mut().guard = Some(Guard {
        token,
        slot: slot(user_key),
        creations_only,
    });
}

/// Gives a user's keys the contents of these effects, and leaves those that have them already.
/// Fails with `CONDITION_FAILED` if the guard is gone: the caller's list of keys may then be
/// incomplete.
pub fn publish(
    user: &[u8],
    token: u64,
    keys: &[Effect],
    tx: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if tx
        .head_mut()
        .guard
        .take()
        .is_none_or(|guard| guard.token != token)
    {
        return Err(Failure::new(
            Reason::ConditionFailed,
            "the user's data has changed in the meantime",
        ));
    }
    tx.raise_limits(2 * USER_KEY_BYTES_MAX);
    for effect in keys {
        if routing_key(&effect.key) != user {
            return Err(Failure::invalid_field(
                "keys",
                "must all have the user as their routing key",
            ));
        }
        match (
            value_of(effect)?.filter(|value| tx.is_live(value)),
            tx.get_any(&effect.key)?,
        ) {
            (Some(restored), Some(present)) if restored.has_contents_of(&present) => {}
            (Some(mut restored), _) => {
                crate::collections::adopt_staged(user, token, &mut restored, tx)?;
                tx.put_any(Bytes::clone(&effect.key), restored)?;
            }
            (None, _) => drop(tx.delete(&effect.key)?),
        }
    }
    Ok(())
}
