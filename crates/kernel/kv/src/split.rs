//! Splits a shard's slots, and gives up the leftovers.
//!
//! Both shards begin with all the data, and differ only in their heads. The data of the other
//! shard's slots are the *leftovers*. They are hidden at once. Both shards keep the sessions, the
//! revision and the clock, so request ids, versions and expiry go on as before.
//!
//! One later entry gives up all leftovers, and each replica then drops them by itself. So a reader
//! may meet any part of them, and nothing may write new ones.

use std::borrow::Cow;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Command, Done, OwnSlots, SplitShard, StatePosition, Table};
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::SlotRange;

use crate::state::view::{WithErased, try_scan};
use crate::tables::{self, Ownership, TableDescription};
use crate::{ShardHead, Transaction, slots_of_command};

/// Where versions up to 0.3 have stored, in `TABLE_META`, the key that their sweep had reached.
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
        let belongs_to_shard = matches!(
            description,
            Some(TableDescription {
                ownership: Ownership::Shard,
                ..
            })
        );
        if !belongs_to_shard {
            with_slots += 1;
        }
        index += 1;
    }
    assert!(with_slots == 3, "`walk` must learn of the new table");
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

impl Item {
    /// Fails with `INTERNAL` if the key is malformed, and so has no slot.
    fn new(table: Table, key: Bytes, bytes: usize) -> Result<Item, Failure> {
        let Some(slot) = tables::slot_of(table, &key) else {
            return Err(Failure::corrupt("a stored key lacks its database name"));
        };
        Ok(Item {
            table,
            key,
            slot,
            bytes,
        })
    }

    /// Returns the user to whom it belongs; `None` for an entry of an index.
    pub fn user(&self) -> Option<Cow<'_, [u8]>> {
        tables::owner_of(self.table, &self.key, true)
    }
}

/// The slots of the two shards after a split.
struct Halves {
    old_shard: OwnSlots,
    new_shard: OwnSlots,
}

/// Divides the slots. Fails with `INVALID_FIELD` if there are fewer than two.
fn halves(request: &SplitShard, head: &ShardHead) -> Result<Halves, Failure> {
    let Some([lower, upper]) = request.slots.and_then(SlotRange::halves) else {
        return Err(Failure::invalid_internal_field(
            "slots",
            "must be two or more to split the shard",
        ));
    };

    let after_split = |slots: SlotRange| OwnSlots {
        first: slots.first,
        last: slots.last,
        // The new shard has the highest id, which is the number of data shards.
        shard_count: request.new_shard_id,
        has_leftovers: true,
        // The replicas may still differ in the leftovers of an earlier split.
        kept_slots: head.kept_slots(),
    };
    Ok(Halves {
        old_shard: after_split(lower),
        new_shard: after_split(upper),
    })
}

/// Gives up the upper half of the slots. If this changes the head, the proposer must create the new
/// shard in the same log entry.
pub(crate) fn split(
    request: &SplitShard,
    transaction: &mut Transaction<'_>,
) -> Result<Done, Failure> {
    if let Some(own_slots) = transaction.head().own_slots {
        let is_repeated = own_slots.shard_count >= request.new_shard_id;
        if is_repeated {
            return Ok(Done {});
        }
        if Some(own_slots.range()) != request.slots {
            let problem = format!(
                "must equal the shard's current slots, {}",
                own_slots.range()
            );
            return Err(Failure::invalid_internal_field("slots", problem));
        }
    }

    let halves = halves(request, transaction.head())?;
    transaction.head_mut().own_slots = Some(halves.old_shard);
    Ok(Done {})
}

/// Returns the head with which the new shard begins, given that of the shard which is split.
pub fn new_head(request: &SplitShard, head: ShardHead) -> Result<ShardHead, Failure> {
    Ok(ShardHead {
        own_slots: Some(halves(request, &head)?.new_shard),
        ..head
    })
}

/// Checks that the shard is still the command's home. Fails with `NO_LEADER` if a split has given
/// its first key to another shard.
pub fn check_slots(command: &Command, head: &ShardHead) -> Result<(), Failure> {
    // A shard that was never split gets no requests for other shards.
    let Some(own_slots) = head.own_slots else {
        return Ok(());
    };
    let home_slots = slots_of_command(command).next();
    own_slots.check(home_slots)
}

/// Returns the next batch of the shard's entries from the position `from` on: first keys, then
/// databases, including those of erased users. Also returns the position of the following batch;
/// `None` after the last one.
pub fn walk(
    transaction: &Transaction<'_>,
    from: &StatePosition,
) -> Result<(Vec<Item>, Option<StatePosition>), Failure> {
    let table = if from.in_databases {
        Table::Objects
    } else {
        Table::Data
    };

    let view = WithErased(transaction.base_view());
    let mut items = Vec::new();
    let mut total_bytes = 0;
    let mut next_key = None;
    try_scan(
        |visit| {
            transaction.scan_over(
                &view,
                Direction::Ascending,
                table,
                &from.next_key,
                None,
                visit,
            )
        },
        |key, value| {
            let key = Bytes::copy_from_slice(key);
            if items.len() == STEP_ENTRIES || total_bytes >= STEP_BYTES {
                next_key = Some(key);
                return Ok(ControlFlow::Break(()));
            }
            let bytes = key.len() + value.len();
            total_bytes += bytes;
            items.push(Item::new(table, key, bytes)?);
            Ok(ControlFlow::Continue(()))
        },
    )?;

    let next = match next_key {
        Some(next_key) => Some(StatePosition { next_key, ..*from }),
        None if from.in_databases => None,
        // The keys have ended, and the databases follow.
        None => Some(StatePosition {
            in_databases: true,
            next_key: Bytes::new(),
        }),
    };
    Ok((items, next))
}

/// Gives up all leftovers.
pub(crate) fn drop_leftovers(transaction: &mut Transaction<'_>) -> Done {
    let own_slots = match transaction.head().own_slots {
        Some(own_slots) if own_slots.has_leftovers => own_slots,
        _ => return Done {},
    };

    transaction.write_unlimited(Table::Meta, SWEPT_KEY, None);
    transaction.head_mut().own_slots = Some(OwnSlots {
        has_leftovers: false,
        kept_slots: Some(own_slots.range()),
        ..own_slots
    });
    Done {}
}
