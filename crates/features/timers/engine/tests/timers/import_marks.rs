//! The marks of imported timers last for their lifetime, and then leave nothing behind.

use bytes::Bytes;
use cirrus_kv::tables::{owner_of, slot_of};
use cirrus_kv::timers::import_marks::IMPORT_MARK_LIFETIME;
use cirrus_kv::timers::restore::{Difference, Entries, entries_of, replace};
use cirrus_kv::{MemoryShard, evaluate};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, SweepExpired, Table, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{ImportTimersRequest, LuaValue, SlotRange, Timer, TimerId, TimerState};
use cirrus_timer_engine as timers;
use proptest::prelude::*;

const START_MS: u64 = 1000;
const LIFETIME_MS: u64 = IMPORT_MARK_LIFETIME.as_millis() as u64;

/// Imports one of ada's timers, and deletes it as its run would. Returns whether it was stored.
fn import_and_run(shard: &mut MemoryShard, number: u64) -> bool {
    let name = Bytes::from(number.to_string());
    let id = TimerId {
        user: "ada".into(),
        name: name.clone(),
        ..TimerId::default()
    };
    let timer = Timer {
        id: Some(id),
        procedure: "l.f".to_owned(),
        key: "ada".into(),
        value: Some(LuaValue::from(name.clone())),
        state: TimerState::Waiting.into(),
        exported_at_ms: 1,
        ..Timer::default()
    };
    let request = ImportTimersRequest {
        timers: vec![timer],
        if_absent: false,
    };

    let stored_count = shard.try_run(|tx| timers::import(tx, &request)).unwrap();
    shard
        .try_run(|tx| timers::cancel(tx, &[], &"ada".into(), name))
        .unwrap();
    stored_count == 1
}

/// Sweeps in small steps, until nothing has expired.
fn sweep(shard: &mut MemoryShard) {
    let command = Command::own(Kind::SweepExpired(SweepExpired { limit: 2 }));
    loop {
        let reply = shard.try_run(|tx| evaluate(&command, tx)).unwrap();
        let Some(reply::Kind::Sweep(outcome)) = reply.kind else {
            panic!("a sweep has answered with something else");
        };
        if !outcome.more {
            return;
        }
    }
}

fn stored_count(shard: &MemoryShard) -> usize {
    shard.view.table(Table::Objects).len()
}

proptest! {
    #[test]
    fn a_timer_is_stored_again_only_once_its_mark_has_expired(
        steps in prop::collection::vec((0..6_u64, 0..4_u64), 1..40),
    ) {
        let mut shard = MemoryShard::starting_at(START_MS, Limits::DEFAULT);
        let mut expiries_ms = [0; 6];
        for (number, quarters) in steps {
            let now_ms = shard.head.clock_ms + quarters * LIFETIME_MS / 4;
            shard.advance_to(now_ms);
            sweep(&mut shard);

            let expiry_ms = &mut expiries_ms[number as usize];
            let is_new = *expiry_ms <= now_ms;
            let was_stored = import_and_run(&mut shard, number);
            prop_assert_eq!(was_stored, is_new);
            if is_new {
                *expiry_ms = now_ms + LIFETIME_MS;
            }
        }

        let end_ms = shard.head.clock_ms + LIFETIME_MS;
        shard.advance_to(end_ms);
        sweep(&mut shard);
        prop_assert_eq!(stored_count(&shard), 0);
    }
}

#[test]
fn splits_and_erasures_find_the_user_of_all_that_an_import_leaves() {
    let mut shard = MemoryShard::starting_at(START_MS, Limits::DEFAULT);
    assert!(import_and_run(&mut shard, 1));

    assert_eq!(stored_count(&shard), 2, "the mark, and its index entry");
    for key in shard.view.table(Table::Objects).keys() {
        let owner = owner_of(Table::Objects, key, true).unwrap();
        assert_eq!(&owner[..], b"ada");
        assert_eq!(
            slot_of(Table::Objects, key),
            Some(SlotRange::of_key(b"ada"))
        );
    }
}

#[test]
fn the_marks_of_a_restored_user_expire_too() {
    let mut shard = MemoryShard::starting_at(START_MS, Limits::DEFAULT);
    let restore = |shard: &mut MemoryShard, desired: &Entries| {
        let restored = Difference::between(&Entries::new(), desired).into_replacement();
        shard.try_run(|tx| replace(b"ada", &restored, tx)).unwrap();
    };
    assert!(import_and_run(&mut shard, 1));
    let after_import = entries_of(&shard.view, b"ada");

    restore(&mut shard, &Entries::new());
    assert_eq!(stored_count(&shard), 0);
    restore(&mut shard, &after_import);
    assert!(!import_and_run(&mut shard, 1));

    shard.advance_to(START_MS + LIFETIME_MS);
    sweep(&mut shard);
    assert_eq!(stored_count(&shard), 0);
}
