//! Libraries keep their timers apart: in imports, beside those of version 0.4, and in an upgrade.

use cirrus_kv::MemoryShard;
use cirrus_proto::internal::v1::ShardTimers;
use cirrus_proto::v1::{ImportTimersRequest, ListTimersRequest, LuaValue, Timer};
use cirrus_proto::{Failure, Reason};
use cirrus_timer_engine::{self as timers, HandlerCall, Setter};

fn set(shard: &mut MemoryShard, setter: Setter<'_>, at_ms: u64) -> Result<(), Failure> {
    let call = HandlerCall {
        procedure: format!("{}.expire", setter.library),
        key: "ada".into(),
        value: LuaValue::nil(),
        spared_by: Vec::new(),
    };
    shard.try_run(|transaction| timers::set(transaction, setter, "expire".into(), at_ms, call))
}

fn listed(shard: &MemoryShard) -> Vec<Timer> {
    let query = ShardTimers {
        request: Some(ListTimersRequest {
            name: "expire".into(),
            with_values: true,
            ..ListTimersRequest::default()
        }),
        ..ShardTimers::default()
    };
    timers::list(&shard.view, &query).unwrap().timers
}

fn times(shard: &MemoryShard) -> Vec<u64> {
    let mut times: Vec<u64> = listed(shard).iter().map(|timer| timer.at_ms).collect();
    times.sort_unstable();
    times
}

/// Imports the timer of the library `trial` as version 0.4 has stored it, without its setter.
fn import_old_timer(shard: &mut MemoryShard, at_ms: u64) {
    let mut source = MemoryShard::default();
    set(&mut source, crate::set_by("trial"), at_ms).unwrap();
    let timer = Timer {
        set_by: String::new(),
        exported_at_ms: 1,
        ..listed(&source).remove(0)
    };
    let request = ImportTimersRequest {
        timers: vec![timer],
        if_absent: false,
    };
    shard
        .try_run(|transaction| timers::import(transaction, &request))
        .unwrap();
}

#[test]
fn a_timer_of_version_0_4_is_replaced_only_by_its_handlers_library() {
    let mut shard = MemoryShard::default();
    import_old_timer(&mut shard, 10);
    set(&mut shard, crate::set_by("cart"), 20).unwrap();
    assert_eq!(times(&shard), [10, 20]);

    set(&mut shard, crate::set_by("trial"), 30).unwrap();
    assert_eq!(times(&shard), [20, 30]);
}

#[test]
fn a_timer_of_version_0_4_can_be_cancelled_by_whichever_library_has_set_it() {
    let mut shard = MemoryShard::default();
    import_old_timer(&mut shard, 10);

    let libraries = ["signup".to_owned()];
    let existed = shard.try_run(|transaction| {
        timers::cancel(transaction, &libraries, &"ada".into(), "expire".into())
    });
    assert!(existed.unwrap());
    assert!(listed(&shard).is_empty());
}

#[test]
fn an_import_replaces_only_the_same_librarys_timer() {
    let mut shard = MemoryShard::default();
    set(&mut shard, crate::set_by("cart"), 10).unwrap();
    import_old_timer(&mut shard, 20);
    import_old_timer(&mut shard, 30);
    assert_eq!(times(&shard), [10, 30]);
}

#[test]
fn a_second_timer_of_a_name_waits_for_the_end_of_an_upgrade() {
    let mut shard = MemoryShard::default();
    let too_early = |library| Setter {
        library,
        check_level: &|| Err(Failure::new(Reason::ChangeRefused, "too early")),
    };
    set(&mut shard, too_early("trial"), 10).unwrap();
    set(&mut shard, too_early("trial"), 20).unwrap();

    let refusal = set(&mut shard, too_early("cart"), 30).unwrap_err();
    assert_eq!(refusal.reason, Reason::ChangeRefused);
    assert_eq!(times(&shard), [20]);
}
