//! Tests that the sweep after a split deletes everything of the other half.

#![allow(clippy::unwrap_used)]

mod shard;

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::{MemoryView, Overlay, View, ViewError, Visit, split};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{SplitShard, Table};
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::SlotRange;
use shard::{Shard, bytes, pairs};

/// A state in which all users are erased.
struct Erased<'v>(&'v MemoryView);

impl View for Erased<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        Ok(self.0.get(table, key)?.filter(|_| table != Table::Data))
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.0.scan_in(
            direction,
            table,
            start,
            end,
            &mut |key, value| match table {
                Table::Data => ControlFlow::Continue(()),
                _ => visit(key, value),
            },
        )
    }

    fn scan_with_erased(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.0.scan(table, start, end, visit)
    }
}

#[test]
fn the_sweep_deletes_the_names_of_erased_users_and_their_expiries() {
    let mut shard = Shard::new();
    let [kept, _] = SlotRange::ALL.halves().unwrap();
    let keys: Vec<String> = (0..1100).map(|number| format!("key{number}")).collect();
    shard.memory.run(|transaction| {
        for key in &keys {
            transaction
                .put(bytes(key), Bytes::new(), u64::MAX, 0)
                .unwrap();
        }
    });
    shard.store_head();
    shard
        .run(Kind::SplitShard(SplitShard {
            new_shard_id: 2,
            slots: Some(SlotRange::ALL),
        }))
        .unwrap();
    while shard.memory.head.own_slots.unwrap().has_leftovers {
        let erased = Erased(&shard.memory.view);
        let overlay = Overlay::new();
        let view = overlay.over(&erased);
        let mut transaction = shard.memory.begin_over(&view);
        split::sweep_leftovers(&mut transaction).unwrap();
        let (effects, head) = transaction.finish();
        shard.memory.apply(effects, head);
    }
    let own = keys
        .iter()
        .filter(|key| kept.has_key(key.as_bytes()))
        .count();
    let count = |table| pairs(&shard.memory.view, table).len();
    assert_eq!(
        (
            count(Table::Data),
            count(Table::Expiry),
            shard.memory.head.expiring_values
        ),
        (own, own, own as u64)
    );
}
