//! A restore gives a user exactly the timers and messages of a past moment, with all that depends
//! on them.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_kv::tables::owner_of;
use cirrus_kv::timers::Timer;
use cirrus_kv::timers::restore::{Difference, Entries, entries_of, replace, timer_in};
use cirrus_kv::{MemoryShard, Transaction};
use cirrus_proto::internal::v1::Table;
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};
use cirrus_timer_engine::{self as timers, HandlerCall};
use proptest::prelude::*;

/// One name begins with the other.
const USERS: [&str; 2] = ["ada", "adam"];

#[derive(Clone, Debug)]
enum Operation {
    Set { name: u8, delay_ms: u64 },
    Send { receiver: u8 },
    RunFirstDue,
    FailFirstDue,
}

fn operations() -> impl Strategy<Value = Vec<(&'static str, Operation)>> {
    let operation = prop_oneof![
        (0..4u8, 0..3000u64).prop_map(|(name, delay_ms)| Operation::Set { name, delay_ms }),
        (0..2u8).prop_map(|receiver| Operation::Send { receiver }),
        Just(Operation::RunFirstDue),
        Just(Operation::FailFirstDue),
    ];
    prop::collection::vec((prop::sample::select(&USERS[..]), operation), 0..30)
}

fn call(key: &str, value: Bytes) -> HandlerCall {
    HandlerCall {
        procedure: "l.f".to_owned(),
        key: key.to_owned().into(),
        value: value.into(),
        spared_by: Vec::new(),
    }
}

fn first_due(entries: &Entries, transaction: &Transaction<'_>) -> Option<Timer> {
    entries.iter().find_map(|(key, stored)| {
        let timer = timer_in(key, stored).unwrap()?;
        Timer::due(transaction, &timer.id).unwrap()
    })
}

fn perform(shard: &mut MemoryShard, user: &'static str, operation: &Operation) {
    let now_ms = shard.head.clock_ms + 400;
    shard.advance_to(now_ms);
    let entries = entries_of(&shard.view, user.as_bytes());

    shard.run(|transaction| match *operation {
        Operation::Set { name, delay_ms } => {
            let name = Bytes::from(vec![b'a' + name]);
            let call = call(user, Bytes::new());
            timers::set(
                transaction,
                crate::set_by("l"),
                name,
                now_ms + delay_ms,
                call,
            )
            .unwrap();
        }
        Operation::Send { receiver } => {
            let call = call(&format!("receiver{receiver}"), Bytes::new());
            timers::send(transaction, &user.into(), call).unwrap();
        }
        Operation::RunFirstDue => {
            if let Some(timer) = first_due(&entries, transaction) {
                timer.remove(transaction).unwrap();
            }
        }
        Operation::FailFirstDue => {
            if let Some(timer) = first_due(&entries, transaction) {
                timers::fail(
                    timer,
                    transaction,
                    Failure::new(Reason::ProcedureFailed, "no"),
                );
            }
        }
    });
    shard
        .run(|transaction| timers::advance(transaction, &Default::default()))
        .unwrap();
}

/// Returns all that a user has in the table, including the due index.
fn stored_of(shard: &MemoryShard, user: &str) -> BTreeMap<Bytes, Bytes> {
    let mut pairs = shard.view.table(Table::Objects).clone();
    pairs.retain(|key, _| owner_of(Table::Objects, key, true).unwrap()[..] == *user.as_bytes());
    pairs
}

proptest! {
    #[test]
    fn a_user_gets_back_exactly_what_it_had_and_nobody_else_changes(
        earlier in operations(),
        later in operations(),
    ) {
        let mut shard = MemoryShard::starting_at(1000, Limits::DEFAULT);
        for (user, operation) in &earlier {
            perform(&mut shard, user, operation);
        }
        let desired = entries_of(&shard.view, b"ada");
        let stored_then = stored_of(&shard, "ada");
        for (user, operation) in &later {
            perform(&mut shard, user, operation);
        }
        let of_other_user = stored_of(&shard, "adam");

        // The restoring node need not know the present entries of a user with few timers.
        let restored = Difference::between(&Entries::new(), &desired).into_replacement();
        shard.try_run(|transaction| replace(b"ada", &restored, transaction)).unwrap();

        prop_assert!(!shard.last_effects.is_empty());
        prop_assert_eq!(stored_of(&shard, "ada"), stored_then);
        prop_assert_eq!(stored_of(&shard, "adam"), of_other_user);
        for (key, stored) in &desired {
            let timer = timer_in(key, stored).unwrap();
            let due_at_ms = timer.map_or(0, |timer| timer.stored.due_at_ms);
            if due_at_ms != 0 {
                prop_assert!((1..=due_at_ms).contains(&shard.head.next_timer_ms));
            }
        }
    }
}

#[test]
fn many_timers_travel_as_differences_which_a_change_in_between_makes_void() {
    let mut shard = MemoryShard::starting_at(1000, Limits::DEFAULT);
    let set = |shard: &mut MemoryShard, number: u32| {
        let call = call("ada", vec![b'x'; 60_000].into());
        let name = number.to_string().into();
        shard
            .run(|transaction| timers::set(transaction, crate::set_by("l"), name, 5000, call))
            .unwrap();
    };
    for number in 0..20 {
        set(&mut shard, number);
    }
    let desired = entries_of(&shard.view, b"ada");
    let stored_then = stored_of(&shard, "ada");

    set(&mut shard, 20);
    let outdated =
        Difference::between(&entries_of(&shard.view, b"ada"), &desired).into_replacement();
    assert_eq!(outdated.entries.len(), 2, "one timer, and the user's sums");
    set(&mut shard, 21);
    let refused = shard.try_run(|transaction| replace(b"ada", &outdated, transaction));
    assert_eq!(refused.unwrap_err().reason, Reason::ConditionFailed);

    let current =
        Difference::between(&entries_of(&shard.view, b"ada"), &desired).into_replacement();
    shard
        .try_run(|transaction| replace(b"ada", &current, transaction))
        .unwrap();
    assert_eq!(stored_of(&shard, "ada"), stored_then);
}
