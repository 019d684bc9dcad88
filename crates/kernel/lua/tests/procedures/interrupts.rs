//! Tests that Luau only saves its checks of the time where each step is quick.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use mlua::{Function, Lua, VmState};
use proptest::prelude::*;

const TURNS: usize = 1000;

/// Quick code is interrupted once in this many turns, calls and returns.
const PERIOD: usize = 61;

/// The compiler must not know these values, or it would compute the steps itself.
const OPERANDS: &str = "
    local number, text, list, record, holes, emptied, object, identity, result
    number, text, list, record = 1, '1', {1, 2}, {a = 1, b = 2}
    holes = table.create(100)
    emptied = {}
    for key = 1, 100 do emptied[-key] = true end
    table.clear(emptied)
    function identity(value) return value end
    object = setmetatable({}, {__index = {method = identity}})";

const QUICK_STEPS: &[&str] = &[
    "",
    "result = number + turn % 7",
    "result = number < turn",
    "list[1] = list[#list]",
    "record.a = record.b",
    "result = math.max(math.floor(number), turn)",
    "result = identity(number)",
    "for _ in list do end",
];

/// With other operands, each of these could take long.
const SLOW_STEPS: &[&str] = &[
    "if text < text then result = 1 end",
    "if text <= text then result = 1 end",
    "result = text < text",
    "result = text <= text",
    "result = text .. text",
    "result = text + 1",
    "for _ = text, 0 do end",
    "result = math.floor(text)",
    "result = math.max(number, text)",
    "result = string.sub(text, 1, 1)",
    "result = string.upper(text)",
    "result = rawget(record, number)",
    "result = unpack(list)",
    "result = record[number]",
    "result = record.missing",
    "record.missing = nil",
    "result = #record",
    "object:method()",
    "result = {}",
    "result = function() return turn end",
    "identity(...)",
    "for _ in holes do end",
    "for _ in emptied do end",
    "for _ in string.find, text, 'x' do end",
    "pcall(error)",
];

fn count_interrupts(code: &str) -> usize {
    let lua = Lua::new();
    lua.sandbox(true).unwrap();
    let source = format!("{OPERANDS} return function(...) {code} end");
    let function: Function = lua.load(source).call(()).unwrap();

    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    lua.set_interrupt(move |_| {
        counted.fetch_add(1, Relaxed);
        Ok(VmState::Continue)
    });
    function.call::<()>(()).unwrap();
    count.load(Relaxed)
}

/// Returns each kind of loop around a step.
fn loops(step: &str) -> [String; 3] {
    [
        format!("for turn = 1, {TURNS} do {step} end"),
        format!("for turn in table.create({TURNS}, 0) do {step} end"),
        format!("local turn = 0 while turn < {TURNS} do turn += 1 {step} end"),
    ]
}

#[test]
fn quick_steps_are_interrupted_rarely_but_regularly() {
    for code in QUICK_STEPS.iter().copied().flat_map(loops) {
        let count = count_interrupts(&code);
        let expected = TURNS / PERIOD..TURNS / 10;
        assert!(expected.contains(&count), "{code}: {count}");
    }
}

#[test]
fn an_interrupt_follows_each_step_that_could_be_slow() {
    for code in SLOW_STEPS.iter().copied().flat_map(loops) {
        let count = count_interrupts(&code);
        assert!(count >= TURNS, "{code}: {count}");
    }
}

#[test]
fn each_return_of_any_number_of_values_is_interrupted() {
    let code = format!(
        "local function pass(depth)
             if depth == 0 then return unpack(list) end
             return pass(depth - 1)
         end
         pass({TURNS})"
    );
    assert!(count_interrupts(&code) >= TURNS);
}

#[test]
fn each_comparison_in_lua_is_interrupted() {
    let code = format!("table.sort(table.create({TURNS}, 0), function() end)");
    assert!(count_interrupts(&code) >= TURNS);
}

proptest! {
    /// That includes where NaN and the two zeros end up, and whether the sort fails.
    #[test]
    fn a_sort_orders_as_the_operator_does(
        elements in prop::collection::vec(
            prop_oneof![
                200 => (-20..20).prop_map(|number: i32| number.to_string()),
                10 => "0/0|-0|1/0|-1/0",
                1 => "'[0-9]'",
            ],
            0..100,
        ),
    ) {
        let source = format!(
            "local list = {{{}}}
             local is_sorted = pcall(table.sort, list, ...)
             return tostring(is_sorted) .. table.concat(list, ' ')",
            elements.join(",")
        );
        let lua = Lua::new();
        let sort = lua.load(source).into_function().unwrap();
        let less = lua.load("local a, b = ... return a < b").into_function().unwrap();

        prop_assert_eq!(sort.call::<String>(()).unwrap(), sort.call::<String>(less).unwrap());
    }
}
