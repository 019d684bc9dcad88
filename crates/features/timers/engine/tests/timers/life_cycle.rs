//! Timers and messages are due at their times and in their order, are retried, and stay within
//! their user's limits.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::tables::{owner_of, slot_of};
use cirrus_kv::timers::Timer;
use cirrus_kv::{MemoryShard, effect, restoring};
use cirrus_proto::internal::v1::{ChangeUserTimers, OwnSlots, ShardTimers, Table, TimerOutcome};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{
    self, ChangeTimersRequest, ListTimersRequest, SlotRange, TimerAction, TimerId, TimerState,
};
use cirrus_proto::{Failure, Reason};
use cirrus_timer_engine::{self as timers, DueScan, HandlerCall, Holds};

struct Shard {
    memory: MemoryShard,
}

fn call(key: &'static str, value: impl Into<v1::LuaValue>) -> HandlerCall {
    HandlerCall {
        procedure: "l.f".to_owned(),
        key: key.into(),
        value: value.into(),
        spared_by: Vec::new(),
    }
}

impl Shard {
    fn new() -> Shard {
        Shard {
            memory: MemoryShard::starting_at(1000, Limits::DEFAULT),
        }
    }

    fn set(&mut self, key: &'static str, name: &'static str, at_ms: u64) {
        self.memory
            .run(|tx| timers::set(tx, crate::set_by("l"), name.into(), at_ms, call(key, name)))
            .unwrap();
    }

    fn send(&mut self, from: &'static str, to: &'static str, value: &'static str) {
        self.memory
            .run(|tx| timers::send(tx, &from.into(), call(to, value)))
            .unwrap();
    }

    /// Returns what is due at a time. It is found one by one, as in the smallest rounds.
    fn due_at(&mut self, now_ms: u64) -> Vec<Timer> {
        self.memory.head.clock_ms = now_ms;
        self.memory.run(|tx| {
            let holds = Arc::new(Holds::default());
            timers::advance(tx, &holds).unwrap();
            let mut scan = DueScan::begin(tx.head(), &holds);
            let mut due = Vec::new();
            while let Some(scan) = scan.as_mut().filter(|scan| !scan.has_ended()) {
                due.extend(
                    scan.next(tx, 1, &Default::default())
                        .unwrap()
                        .iter()
                        .map(|(id, _)| Timer::due(tx, id).unwrap().unwrap()),
                );
            }
            due
        })
    }

    /// Removes what is due at a time, and returns the values.
    fn take_at(&mut self, now_ms: u64) -> Vec<v1::LuaValue> {
        let due = self.due_at(now_ms);
        due.iter()
            .for_each(|timer| self.memory.run(|tx| timer.remove(tx)).unwrap());
        due.iter()
            .map(|timer| timer.call().unwrap().values.remove(0))
            .collect()
    }

    fn list(&self) -> Vec<v1::Timer> {
        let mut request = ListTimersRequest {
            page_size: 2,
            ..Default::default()
        };
        let mut all = Vec::new();
        loop {
            let page = timers::list(
                &self.memory.view,
                &ShardTimers {
                    request: Some(request.clone()),
                    ..ShardTimers::default()
                },
            )
            .unwrap();
            all.extend(page.timers);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return all;
            }
        }
    }

    fn change(&mut self, action: TimerAction, listed: &[v1::Timer]) -> u32 {
        let request = ChangeTimersRequest {
            timers: listed.to_vec(),
            action: action.into(),
        };
        let command = ChangeUserTimers {
            user: "ada".into(),
            request: Some(request),
            ..ChangeUserTimers::default()
        };
        self.memory.run(|tx| timers::change(tx, &command)).unwrap()
    }

    fn assert_empty(&mut self) {
        assert!(self.due_at(self.memory.head.clock_ms).is_empty());
        assert_eq!(
            (
                self.memory.view.count(Table::Objects),
                self.memory.head.next_timer_ms
            ),
            (0, 0)
        );
    }
}

fn values<const N: usize>(texts: [&'static str; N]) -> [v1::LuaValue; N] {
    texts.map(Into::into)
}

#[test]
fn a_timer_is_due_once_at_the_time_that_was_set_last() {
    let mut shard = Shard::new();
    for (key, name, at_ms) in [
        ("ada", "a", 1500),
        ("bob", "b", 2000),
        ("{ada}.x", "a", 3000),
        ("ada", "c", 2500),
    ] {
        shard.set(key, name, at_ms);
    }
    let mut cancel = |key: &'static str| {
        shard
            .memory
            .run(|tx| timers::cancel(tx, &["l".to_owned()], &key.into(), "c".into()))
            .unwrap()
    };
    assert_eq!(
        [cancel("bob"), cancel("ada"), cancel("ada")],
        [false, true, false]
    );
    assert_eq!(
        (shard.take_at(1999), shard.memory.head.next_timer_ms),
        (vec![], 2000)
    );
    let early = TimerId {
        user: "bob".into(),
        name: "b".into(),
        ..Default::default()
    };
    assert!(
        shard
            .memory
            .run(|tx| Timer::due(tx, &early))
            .unwrap()
            .is_none()
    );
    shard.set("eve", "past", 0);
    assert_eq!(shard.take_at(2999), values(["past", "b"]));
    assert_eq!(shard.take_at(3000), values(["a"]));
    shard.assert_empty();
}

#[test]
fn only_the_first_message_of_a_pair_is_due() {
    let mut shard = Shard::new();
    for (to, value) in [
        ("bob", "1"),
        ("{bob}.x", "2"),
        ("eve", "e"),
        ("bob", "3"),
        ("bob", "4"),
    ] {
        shard.send("{ada}.out", to, value);
    }
    assert_eq!(
        shard.due_at(1000)[0].call().unwrap().values[1],
        "ada".into()
    );
    let listed = shard.list();
    assert_eq!(shard.change(TimerAction::Drop, &listed[1..2]), 1);
    assert_eq!(shard.take_at(1000), values(["1", "e"]));
    assert_eq!(shard.take_at(1000), values(["3"]));
    assert_eq!(shard.take_at(1001), values(["4"]));
    shard.send("ada", "bob", "5");
    assert_eq!(
        shard.change(TimerAction::Drop, &listed),
        0,
        "a new message is not taken for an old one"
    );
    assert_eq!(shard.take_at(1001), values(["5"]));
    shard.assert_empty();
}

#[test]
fn pauses_double_up_to_an_hour_and_the_twentieth_failure_is_the_last() {
    let mut shard = Shard::new();
    shard.send("ada", "bob", "1");
    shard.send("ada", "bob", "2");
    let fail = |shard: &mut Shard, reason| {
        let timer = shard.due_at(shard.list()[0].due_at_ms).remove(0);
        let outcome = shard
            .memory
            .run(|tx| timers::fail(timer, tx, Failure::new(reason, "é".repeat(1000))));
        (
            outcome,
            shard.list()[0]
                .due_at_ms
                .saturating_sub(shard.memory.head.clock_ms)
                / 1000,
        )
    };
    assert_eq!(
        fail(&mut shard, Reason::LibraryBusy),
        (TimerOutcome::Postponed, 1)
    );
    for attempt in 0..19 {
        assert_eq!(
            fail(&mut shard, Reason::ProcedureFailed),
            (TimerOutcome::Failed, 3600.min(1 << attempt))
        );
    }
    assert_eq!(
        fail(&mut shard, Reason::CallTimeout),
        (TimerOutcome::SetAside, 0)
    );
    let listed = shard.list();
    let late_ms = 1 << 40;
    assert_eq!(
        (
            listed[0].state(),
            listed[0].attempts,
            shard.take_at(late_ms)
        ),
        (TimerState::Failed, 20, vec![])
    );
    assert_eq!(shard.change(TimerAction::Retry, &listed), 1);
    assert_eq!(
        [shard.take_at(late_ms), shard.take_at(late_ms)].concat(),
        values(["1", "2"])
    );
    shard.assert_empty();
}

#[test]
fn a_user_is_limited_in_bytes_and_in_number() {
    let large = || call("ada", Bytes::from(vec![7; 65_000]));
    for (make, fitting) in [
        (&large as &dyn Fn() -> HandlerCall, 1032),
        (&|| call("ada", 1), 100_000),
    ] {
        let mut shard = Shard::new();
        let mut set = |name: u64| {
            shard.memory.run(|tx| {
                timers::set(
                    tx,
                    crate::set_by("l"),
                    name.to_string().into(),
                    2000,
                    make(),
                )
            })
        };
        (0..fitting).for_each(|name| set(name).unwrap());
        assert_eq!(set(fitting).unwrap_err().reason, Reason::TimersFull);
        set(0).unwrap();
        let stored = shard.memory.view.count(Table::Objects);
        assert_eq!(
            shard
                .memory
                .run(|tx| timers::send(tx, &"ada".into(), make()))
                .unwrap_err()
                .reason,
            Reason::TimersFull
        );
        assert_eq!(shard.memory.view.count(Table::Objects), stored);
        shard.set("bob", "b", 2000);
    }
}

#[test]
fn each_entry_goes_with_its_user_into_a_restore_and_a_split() {
    let mut old = Shard::new();
    // The slot of "foo" is in the upper half, and that of "bar" in the lower one.
    for user in ["foo", "bar", "a}\0b"] {
        let mut alone = Shard::new();
        alone.set(user, "t", 2000);
        alone.send(user, "eve", "m");
        assert_eq!(alone.memory.view.count(Table::Objects), 6);
        for key in alone.memory.view.table(Table::Objects).keys() {
            assert_eq!(
                owner_of(Table::Objects, key, true).as_deref(),
                Some(user.as_bytes())
            );
            assert_eq!(
                slot_of(Table::Objects, key),
                Some(SlotRange::of_key(user.as_bytes()))
            );
        }
    }
    old.set("foo", "foo", 2000);
    old.set("bar", "bar", 3000);
    let mut new = Shard::new();
    for (key, value) in old.memory.view.table(Table::Objects) {
        new.memory
            .run(|tx| restoring::load(&effect::put(Table::Objects, key.clone(), value.clone()), tx))
            .unwrap();
    }
    assert_eq!(new.memory.head.next_timer_ms, 2000);
    new.memory.head.own_slots = Some(OwnSlots {
        first: 0,
        last: 8191,
        shard_count: 2,
        has_leftovers: true,
        kept_slots: None,
    });
    assert_eq!(
        (new.take_at(2500), new.memory.head.next_timer_ms),
        (vec![], 3000)
    );
    assert_eq!(new.take_at(3000), values(["bar"]));
}

#[test]
fn a_receiver_that_takes_nothing_leaves_room_for_the_others() {
    let mut shard = Shard::new();
    let large = Bytes::from(vec![0; 60_000]);
    let mut send = |to| {
        shard
            .memory
            .run(|tx| timers::send(tx, &"ada".into(), call(to, large.clone())))
    };
    let (sent, refused) = (0..)
        .find_map(|sent| Some((sent, send("eve").err()?)))
        .unwrap();
    assert_eq!((sent, refused.reason), (139, Reason::TimersFull));
    assert!(
        refused.message.contains("undelivered messages to eve"),
        "{refused}"
    );
    send("bob").unwrap();
    let last = shard.list().pop().unwrap();
    assert_eq!(shard.change(TimerAction::Drop, &[last]), 1);
    shard
        .memory
        .run(|tx| timers::send(tx, &"ada".into(), call("eve", large.clone())))
        .unwrap();
}
