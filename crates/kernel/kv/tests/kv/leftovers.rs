//! Tests that a shard gets rid of the other half after a split, and does not use it meanwhile.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::{MemoryShard, effect, evaluate, restoring, split};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    BackfillTagIndex, Command, DropLeftovers, SplitShard, SweepExpired, Table,
};
use cirrus_proto::v1::SlotRange;

use crate::shard::bytes;

fn run(shard: &mut MemoryShard, kind: Kind) {
    let command = Command::own(kind);
    shard
        .try_run(|transaction| evaluate(&command, transaction))
        .unwrap();
}

/// The keys of two users in the lower and in the upper half of the slots.
const STAYS: &str = "a/{bar}";
const MOVES: &str = "a/{foo}";
const EXPIRES_AT_MS: u64 = u64::MAX / 2;

/// Returns a shard that has given up the key [`MOVES`], but still stores it.
fn shard_with_leftover() -> MemoryShard {
    let mut shard = MemoryShard::default();
    for key in [STAYS, MOVES] {
        shard
            .try_run(|transaction| transaction.put(bytes(key), Bytes::new(), EXPIRES_AT_MS, 0))
            .unwrap();
    }

    let request = SplitShard {
        new_shard_id: 2,
        slots: Some(SlotRange::ALL),
    };
    run(&mut shard, Kind::SplitShard(request));
    run(&mut shard, Kind::DropLeftovers(DropLeftovers {}));
    assert_eq!(shard.view.count(Table::Data), 2);
    shard
}

#[test]
fn a_leader_that_still_stores_leftovers_shows_none_in_a_scan() {
    let shard = shard_with_leftover();

    let mut shown = Vec::new();
    let mut visit = |key: &[u8], value: Option<cirrus_kv::Value>| {
        shown.extend(value.map(|_| key.to_vec()));
        ControlFlow::Continue(())
    };
    shard.begin().scan(&[], None, &mut visit).unwrap();

    assert_eq!(shown, [STAYS.as_bytes()]);
}

#[test]
fn upkeep_writes_no_leftovers() {
    let mut shard = shard_with_leftover();
    let step = BackfillTagIndex {
        table: Table::Data.into(),
        keys: vec![bytes(STAYS), bytes(MOVES)],
        is_last: true,
    };
    run(&mut shard, Kind::BackfillTagIndex(step));
    assert_eq!(shard.view.count(Table::Objects), 1);
}

/// The log is archived, and the erasure of the key's user may no longer renew this shard's backup.
#[test]
fn the_expiry_of_a_leftover_puts_no_name_into_the_log() {
    let mut shard = shard_with_leftover();
    shard.advance_to(EXPIRES_AT_MS);

    run(&mut shard, Kind::SweepExpired(SweepExpired { limit: 10 }));

    for table in [Table::Data, Table::Expiry] {
        let keys = Vec::from_iter(shard.view.table(table).keys());
        assert_eq!(keys.len(), 1);
        assert!(keys[0].ends_with(MOVES.as_bytes()), "the replicas drop it");
    }
}

#[test]
fn the_erasure_of_a_leftover_puts_no_name_into_the_log() {
    let mut shard = shard_with_leftover();
    let key = bytes(MOVES);
    // To a transaction, an erased value looks like a missing one.
    shard
        .view
        .apply(&[effect::delete(Table::Data, key.clone())]);

    shard
        .try_run(|transaction| restoring::remove_erased(Table::Data, &key, transaction))
        .unwrap();

    assert!(shard.last_effects.is_empty());
}

#[test]
fn a_second_split_keeps_the_leftovers_of_the_first_given_up() {
    let mut shard = shard_with_leftover();
    let request = SplitShard {
        new_shard_id: 3,
        slots: shard.head.kept_slots(),
    };
    run(&mut shard, Kind::SplitShard(request));

    for head in [shard.head, split::new_head(&request, shard.head).unwrap()] {
        assert!(head.has_given_up(Table::Data, MOVES.as_bytes()));
        assert!(!head.has_given_up(Table::Data, STAYS.as_bytes()));
    }
}
