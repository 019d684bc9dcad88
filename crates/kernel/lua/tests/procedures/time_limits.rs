//! Tests that a call's time limit also holds within built-in functions, whatever the data.

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_lua::sandbox::{Platform, VirtualMachine, to_lua};
use cirrus_proto::Reason;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{LuaList, LuaValue};
use mlua::{Function, Lua, LuaString};

use super::EXTENSIONS;
use crate::shard::{AMPLE_CPU, Shard};

fn machine() -> Arc<VirtualMachine> {
    let machine = VirtualMachine::new(Arc::default(), Platform::default(), EXTENSIONS).unwrap();
    machine.begin(&AMPLE_CPU, None).unwrap();
    Arc::new(machine)
}

/// Returns strings with the same hash in Luau, which reads a short string from its end.
fn colliding_words(count: usize) -> Vec<Vec<u8>> {
    const LENGTH: u32 = 24;
    let step = |hash: u32, byte: u8| {
        hash ^ (hash << 5)
            .wrapping_add(hash >> 2)
            .wrapping_add(byte.into())
    };

    let mut hash = LENGTH;
    let mut words = vec![Vec::new()];
    for _ in 0..LENGTH / 2 {
        let mut by_hash: BTreeMap<u32, Vec<[u8; 2]>> = BTreeMap::new();
        for first in b'0'..=b'z' {
            for second in b'0'..=b'z' {
                let next = step(step(hash, second), first);
                by_hash.entry(next).or_default().push([first, second]);
            }
        }
        let (next, pairs) = by_hash
            .into_iter()
            .max_by_key(|(_, pairs)| pairs.len())
            .unwrap();

        hash = next;
        words = words
            .iter()
            .flat_map(|word| pairs.iter().map(move |pair| [&pair[..], word].concat()))
            .take(count)
            .collect();
    }
    assert_eq!(words.len(), count);
    words
}

#[test]
fn built_in_functions_stop_when_the_time_is_up() {
    // Each chunk returns a function and its arguments. No Lua code runs in that call, so Luau's own
    // interrupts cannot stop it.
    let calls = [
        "table.move, {}, '1', '1000', 2",
        "table.move, {}, 2, 1000, 1",
        "table.sort, table.create(1000, 'a')",
        "table.sort, table.create(1000, 1)",
        "table.sort, table.create(1000, 0/0)",
        "table.sort, table.create(2, ('a'):rep(5000))",
        "table.sort, table.create(2, setmetatable({}, {__lt = rawequal}))",
        "table.sort, table.create(1000, 1), do_nothing",
        "table.concat, table.create(1000, 1)",
        "table.foreach, table.create(1000, 1), do_nothing",
        "table.foreachi, table.create(1000, 1), do_nothing",
        "table.find, table.create(1000, {}), {}",
        "string.split, (','):rep(1000)",
        "table.sort, table.create(1000, function() error('x') end), pcall",
        "string.pack, (' '):rep(1000)",
        "math.max, unpack(table.create(1000, '1'))",
        "string.char, unpack(table.create(1000, '1'))",
        "bit32.band, unpack(table.create(1000, '1'))",
    ];
    let machine = machine();
    let lua = machine.lua();
    let do_nothing = lua.create_function(|_, ()| Ok(())).unwrap();
    for call in calls {
        machine.begin(&AMPLE_CPU, None).unwrap();
        let chunk = lua.load(format!("local do_nothing = ... return {call}"));
        let (function, arguments): (Function, mlua::MultiValue) = chunk.call(&do_nothing).unwrap();
        function.call::<()>(arguments.clone()).expect(call);

        machine.budget().exhaust();
        function.call::<()>(arguments).expect_err(call);
    }
}

#[test]
fn a_built_in_function_that_keeps_allocating_is_stopped() {
    const TABLES_MAX: usize = 10_000;
    let machine = machine();
    let running = Arc::downgrade(&machine);
    let allocate = move |lua: &Lua, ()| {
        running.upgrade().unwrap().budget().exhaust();
        Ok((0..TABLES_MAX)
            .take_while(|_| lua.create_table().is_ok())
            .count())
    };
    let built_in = machine.lua().create_function(allocate).unwrap();

    let created: usize = built_in.call(()).unwrap();

    assert!(created < TABLES_MAX / 10, "{created}");
}

#[test]
fn the_host_can_allocate_after_a_calls_time_is_up() {
    let machine = machine();
    machine.budget().exhaust();
    assert!((0..10_000).all(|_| machine.lua().create_table().is_ok()));
}

#[test]
fn converting_an_argument_counts_as_the_calls_time() {
    let values = vec![LuaValue::default(); 1000];
    let list = LuaValue {
        kind: Some(Kind::List(LuaList { values })),
    };
    let machine = machine();
    assert!(to_lua(machine.context(), machine.lua(), &list).is_ok());

    machine.budget().exhaust();
    assert!(to_lua(machine.context(), machine.lua(), &list).is_err());
}

#[test]
fn a_timeout_within_a_built_in_function_names_the_line() {
    let mut shard = Shard::with_limits(Limits::DEFAULT);
    let failure = shard.run("table.move({}, '1', '2e9', 2)").unwrap_err();
    assert_eq!(failure.reason, Reason::CallTimeout);
    assert!(failure.metadata.contains_key("line"), "{failure}");
}

#[test]
fn equal_strings_stay_one_object_among_colliding_ones() {
    let machine = machine();
    let lua = machine.lua();
    let words = colliding_words(1000);
    let concatenate: Function = lua
        .load("local a, b = ... return a .. b")
        .into_function()
        .unwrap();
    let mut alive: Vec<LuaString> = words
        .iter()
        .map(|word| lua.create_string(word).unwrap())
        .collect();

    // The first words have filled their bucket, and now leave it.
    alive.drain(..500);
    lua.gc_collect().unwrap();
    lua.gc_collect().unwrap();

    for string in alive {
        let word = string.to_string_lossy();
        let created = lua.create_string(&word).unwrap();
        let joined: LuaString = concatenate.call(word.split_at(5)).unwrap();
        assert_eq!(created.to_pointer(), string.to_pointer());
        assert_eq!(joined.to_pointer(), string.to_pointer());
    }
}

#[test]
fn only_colliding_strings_get_a_secret_hash() {
    // A table's order shows the hashes of its keys.
    let order_in_new_machine = |words: &[Vec<u8>]| -> Vec<usize> {
        let machine = machine();
        let lua = machine.lua();
        let keys = words.iter().map(|word| lua.create_string(word).unwrap());
        let table = lua.create_table_from(keys.zip(0..)).unwrap();
        table
            .pairs::<LuaString, usize>()
            .map(|pair| pair.unwrap().1)
            .collect()
    };

    let ordinary: Vec<Vec<u8>> = (0..20_000).map(|n| format!("user:{n}").into()).collect();
    assert!(order_in_new_machine(&ordinary) == order_in_new_machine(&ordinary));

    let colliding = colliding_words(1000);
    assert!(order_in_new_machine(&colliding) != order_in_new_machine(&colliding));
}
