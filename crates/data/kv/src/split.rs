//! Splits a shard's slots, and deletes the leftovers.
//!
//! Both shards begin with all the data, and differ only in their heads. The data of the other
//! shard's slots are the *leftovers*. They are hidden at once, and sweeps delete them through the
//! log, so that the replicas stay equal. Both shards keep the sessions, the revision and the clock,
//! so request ids, versions and expiry go on as before.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    Command, Done, OwnSlots, SplitShard, StatePosition, SweepOutcome, Table,
};
use cirrus_proto::v1::SlotRange;
use prost::Message as _;

use crate::state::encoding::decode_expiry_key;
use crate::sweep::first_keys;
use crate::tables::{self, Ownership, TableDescription};
use crate::{ShardHead, Transaction, slots_of_command};

/// The key in `TABLE_META` of the position at which the next sweep begins.
const SWEPT_KEY: Bytes = Bytes::from_static(b"leftovers");
/// One step of a walk ends after this many entries or bytes, so that it never blocks a shard for
/// long.
const STEP_ENTRIES: usize = 1000;
const STEP_BYTES: usize = 1 << 20;

// A `StatePosition` can only name the values, the databases and the expiry index.
const _: () = {
    let mut index = 0;
    let mut with_slots = 0;
    while index < tables::ALL.len() {
        let description = tables::describe(tables::ALL[index]);
        with_slots += !matches!(
            description,
            Some(TableDescription {
                ownership: Ownership::Shard,
                ..
            })
        ) as usize;
        index += 1;
    }
    assert!(
        with_slots == 3,
        "`walk` and `sweep_leftovers` must learn of the new table"
    );
};

/// A stored value, or an entry or page of a database.
pub struct Item {
    table: Table,
    key: Bytes,
    /// The one slot to which it belongs.
    pub slot: SlotRange,
    /// Its size, with its key.
    pub bytes: usize,
}

/// Returns the slots of the old and of the new shard.
fn halves(request: &SplitShard) -> Result<[OwnSlots; 2], Failure> {
    let halves = request.slots.and_then(SlotRange::halves);
    let own = |SlotRange { first, last }| OwnSlots {
        first,
        last,
        shard_count: request.new_shard_id,
        has_leftovers: true,
    };
    Ok(halves
        .ok_or_else(|| Failure::invalid_field("slots", "must be two or more"))?
        .map(own))
}

/// Gives up the upper half of the slots. If this changes the head, the proposer must create the new
/// shard in the same log entry.
pub(crate) fn split(request: &SplitShard, tx: &mut Transaction<'_>) -> Result<Done, Failure> {
    match tx.head().own_slots {
        Some(own) if own.shard_count >= request.new_shard_id => {}
        Some(own) if Some(own.range()) != request.slots => {
            return Err(Failure::invalid_field(
                "slots",
                format!("must be the shard's own, {}", own.range()),
            ));
        }
        _ => {
            tx.head_mut().own_slots = Some(halves(request)?[0]);
            tx.write_unlimited(Table::Meta, SWEPT_KEY, None);
        }
    }
    Ok(Done {})
}

/// Returns the head with which the new shard begins, given that of the shard which is split.
pub fn new_head(request: &SplitShard, head: ShardHead) -> Result<ShardHead, Failure> {
    Ok(ShardHead {
        own_slots: Some(halves(request)?[1]),
        ..head
    })
}

/// Checks that the shard is still the command's home. Fails with `NO_LEADER` if a split has given
/// its first key to another shard.
pub fn check_slots(command: &Command, head: &ShardHead) -> Result<(), Failure> {
    head.own_slots
        .map_or(Ok(()), |own| own.check(slots_of_command(command).next()))
}

/// Takes one step of a walk through all keys and databases, including those of erased users.
/// Returns the items, and the next position unless the walk has ended.
pub fn walk(
    tx: &Transaction<'_>,
    from: &StatePosition,
) -> Result<(Vec<Item>, Option<StatePosition>), Failure> {
    let table = if from.in_databases {
        Table::Objects
    } else {
        Table::Data
    };
    let mut next = (!from.in_databases).then(|| StatePosition {
        in_databases: true,
        ..Default::default()
    });
    let mut found = Vec::new();
    let mut total = 0;
    tx.scan_with_erased(table, &from.next_key, &mut |key, value| {
        let bytes = key.len() + value.len();
        let key = Bytes::copy_from_slice(key);
        if found.len() == STEP_ENTRIES || total >= STEP_BYTES {
            next = Some(StatePosition {
                next_key: key,
                ..*from
            });
            return ControlFlow::Break(());
        }
        total += bytes;
        found.push((key, bytes));
        ControlFlow::Continue(())
    })?;
    let item = |(key, bytes): (Bytes, usize)| {
        let slot = tables::slot_of(table, &key);
        Ok(Item {
            table,
            key,
            bytes,
            slot: slot.ok_or_else(|| Failure::internal("a stored key names no database"))?,
        })
    };
    Ok((
        found
            .into_iter()
            .map(item)
            .collect::<Result<_, Failure>>()?,
        next,
    ))
}

/// Deletes the next leftovers. The position is part of the state, so any leader can go on.
pub fn sweep_leftovers(tx: &mut Transaction<'_>) -> Result<SweepOutcome, Failure> {
    let Some(own) = tx.head().own_slots.filter(|own| own.has_leftovers) else {
        return Ok(SweepOutcome::default());
    };
    let from = swept(tx)?;
    let (removed, next) = match from.in_expiry_index {
        false => sweep_items(tx, own.range(), &from)?,
        true => sweep_expiry_index(tx, own.range(), &from)?,
    };
    let outcome = SweepOutcome {
        removed: removed as u32,
        more: next.is_some(),
    };
    tx.write_unlimited(
        Table::Meta,
        SWEPT_KEY,
        next.map(|next| next.encode_to_vec().into()),
    );
    tx.head_mut().own_slots = Some(OwnSlots {
        has_leftovers: outcome.more,
        ..own
    });
    Ok(outcome)
}

fn swept(tx: &Transaction<'_>) -> Result<StatePosition, Failure> {
    StatePosition::decode(tx.read(Table::Meta, &SWEPT_KEY)?.unwrap_or_default())
        .map_err(|error| Failure::internal(format!("the position of the last sweep: {error}")))
}

/// Makes the sweep begin again if its position is this key, which must not stay in the state.
pub(crate) fn forget_position_at(key: &[u8], tx: &mut Transaction<'_>) -> Result<(), Failure> {
    if tx.head().own_slots.is_some_and(|own| own.has_leftovers) && swept(tx)?.next_key == key {
        tx.write_unlimited(Table::Meta, SWEPT_KEY, None);
    }
    Ok(())
}

/// Returns the number of deleted items, and the next position.
fn sweep_items(
    tx: &mut Transaction<'_>,
    own: SlotRange,
    from: &StatePosition,
) -> Result<(usize, Option<StatePosition>), Failure> {
    let (mut items, next) = walk(tx, from)?;
    items.retain(|item| !own.covers(item.slot));
    let removed = items.len();
    for Item { table, key, .. } in items {
        let may_expire = table == Table::Data && tx.head().expiring_values > 0;
        match if may_expire { tx.stored(&key)? } else { None } {
            Some(value) => tx.sweep_value(key, &value),
            None => tx.write_unlimited(table, key, None),
        }
    }
    let in_index = StatePosition {
        in_databases: true,
        in_expiry_index: true,
        next_key: Bytes::new(),
    };
    Ok((
        removed,
        next.or((tx.head().expiring_values > 0).then_some(in_index)),
    ))
}

/// An erased value no longer says when it expires, so its entry in the index, which has its name,
/// must be found there.
fn sweep_expiry_index(
    tx: &mut Transaction<'_>,
    own: SlotRange,
    from: &StatePosition,
) -> Result<(usize, Option<StatePosition>), Failure> {
    let mut index_keys = first_keys(tx, Table::Expiry, &from.next_key, None, STEP_ENTRIES + 1)?;
    let next = index_keys.get(STEP_ENTRIES).map(|next_key| StatePosition {
        next_key: next_key.clone(),
        ..*from
    });
    index_keys.truncate(STEP_ENTRIES);
    let mut removed = 0;
    for index_key in &index_keys {
        let (expires_at_ms, key) = decode_expiry_key(index_key)?;
        if !own.has_key(key) {
            tx.move_expiry(&index_key.slice_ref(key), expires_at_ms, 0);
            removed += 1;
        }
    }
    Ok((removed, next))
}
