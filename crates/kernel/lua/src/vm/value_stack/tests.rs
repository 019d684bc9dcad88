#![allow(clippy::unwrap_used)]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::*;

fn stack_height(lua: &Lua) -> c_int {
    lua.exec_raw_lua(|raw| Stack::new(raw).top)
}

fn assert_usable(lua: &Lua) {
    assert_eq!(stack_height(lua), stack_height(&Lua::new()));
    assert_eq!(lua.load("return 6 * 7").eval::<u32>().unwrap(), 42);
}

#[test]
fn a_lack_of_memory_runs_destructors_and_leaves_nothing_behind() {
    let pushes: [fn(&mut Builder<'_>) -> Slot; 2] = [
        |builder| builder.push_nil(),
        |builder| builder.push_map(100),
    ];
    for push in pushes {
        let lua = Lua::new();
        let idle_bytes = lua.used_memory();
        lua.set_memory_limit(idle_bytes + (4 << 20)).unwrap();
        let resource = Arc::new(());

        let outcome: mlua::Result<()> = build(&lua, |builder| {
            let _held = Arc::clone(&resource);
            loop {
                push(builder);
            }
        });

        assert!(matches!(outcome, Err(mlua::Error::MemoryError(_))));
        assert_eq!(Arc::strong_count(&resource), 1);
        // Each collection halves the stack.
        for _ in 0..10 {
            lua.gc_collect().unwrap();
        }
        assert!(lua.used_memory() < idle_bytes + (256 << 10));
        assert_usable(&lua);
    }
}

#[test]
fn luaus_other_errors_keep_their_message() {
    let lua = Lua::new();
    let outcome: mlua::Result<()> = build(&lua, |builder| {
        builder.push_nil();
        builder.push_nil();
        builder.collect_map(1);
        Ok(())
    });
    assert!(outcome.unwrap_err().to_string().contains("index is nil"));
    assert_usable(&lua);
}

#[test]
fn wrong_operands_panic_and_the_machine_survives() {
    let misuses: [fn(&mut Builder<'_>, Slot); 5] = [
        |builder, text| builder.set_element(text, 1),
        |builder, text| builder.set_field(text),
        |builder, _| _ = builder.collect_list(3),
        |builder, _| _ = builder.collect_map(usize::MAX),
        |builder, text| {
            let popped = builder.push_nil();
            builder.pop_above(text);
            builder.push_copy(popped);
        },
    ];
    let lua = Lua::new();
    for misuse in misuses {
        let convert = move |builder: &mut Builder<'_>| {
            let text = builder.push_string(b"no table");
            builder.push_nil();
            misuse(builder, text);
            Ok(())
        };
        let built_in = lua
            .create_function(move |lua, ()| build(lua, convert))
            .unwrap();

        assert!(catch_unwind(AssertUnwindSafe(|| build(&lua, convert))).is_err());
        assert!(catch_unwind(AssertUnwindSafe(|| built_in.call::<()>(()))).is_err());
        assert!(catch_unwind(AssertUnwindSafe(|| call(&built_in, convert))).is_err());
        assert_usable(&lua);
    }
}

#[test]
fn no_function_runs_during_a_conversion() {
    let lua = Lua::new();
    let function = lua.create_function(|_, ()| Ok(())).unwrap();
    let thread = lua.create_thread(function.clone()).unwrap();

    assert!(build(&lua, |_| function.call::<()>(())).is_err());
    assert!(build(&lua, |_| thread.resume::<()>(())).is_err());
    assert_usable(&lua);
}
