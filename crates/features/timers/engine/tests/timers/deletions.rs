//! The timer by which a procedure has a user deleted.

use bytes::Bytes;
use cirrus_kv::timers::restore::{entries_of, restorable_entries, timer_in};
use cirrus_kv::{MemoryShard, users};
use cirrus_proto::internal::v1::Table;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{ImportTimersRequest, LuaValue, TimerState};
use cirrus_proto::{Failure, Reason};
use cirrus_timer_engine::{self as timers, HandlerCall};

fn new_shard() -> MemoryShard {
    MemoryShard::starting_at(1000, Limits::DEFAULT)
}

fn request_deletion(shard: &mut MemoryShard) {
    let requester = "accounts@1.close".to_owned();
    shard
        .try_run(|tx| timers::request_deletion("a".into(), requester, Vec::new(), tx))
        .unwrap();
}

fn set(shard: &mut MemoryShard, name: Bytes) -> Result<(), Failure> {
    let call = HandlerCall {
        procedure: "post.remind".to_owned(),
        key: "a".into(),
        value: LuaValue::nil(),
        spared_by: Vec::new(),
    };
    shard.try_run(|tx| timers::set(tx, crate::set_by("post"), name, 2000, call))
}

#[test]
fn a_restore_brings_back_all_timers_but_a_requested_deletion() {
    for has_timer in [false, true] {
        let mut shard = new_shard();
        if has_timer {
            set(&mut shard, "name".into()).unwrap();
        }
        let before = entries_of(&shard.view, b"a");
        request_deletion(&mut shard);

        assert_ne!(entries_of(&shard.view, b"a"), before);
        assert_eq!(restorable_entries(&shard.view, b"a").unwrap(), before);
    }
}

#[test]
fn no_procedure_can_stop_a_deletion() {
    let mut shard = new_shard();
    request_deletion(&mut shard);

    let name = Bytes::from("$cirrus.delete_user");
    let replaced = set(&mut shard, name.clone());
    assert_eq!(replaced.unwrap_err().reason, Reason::InvalidField);
    let cancelled = timers::cancel(&mut shard.begin(), &[], &"a".into(), name);
    assert_eq!(cancelled.unwrap_err().reason, Reason::InvalidField);
}

#[test]
fn an_imported_deletion_waits_for_an_operator() {
    let mut source = new_shard();
    request_deletion(&mut source);
    let key = users::deletion_request_key(b"a");
    let request_in = |shard: &MemoryShard| {
        let record = &shard.view.table(Table::Objects)[&key];
        timer_in(&key, record).unwrap().unwrap().listed()
    };

    let import = ImportTimersRequest {
        timers: vec![request_in(&source)],
        ..Default::default()
    };
    let mut target = new_shard();
    target
        .try_run(|transaction| timers::import(transaction, &import))
        .unwrap();
    assert_eq!(request_in(&target).state(), TimerState::Paused);
    assert_eq!(request_in(&target).due_at_ms, 0);
}
