//! Compiles and runs generated Lua that is deep, wide or both.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use cirrus_lua::extension::{Levels, Safepoints, bytecode};
use cirrus_lua::sandbox::compile;
use cirrus_proto::Reason;
use mlua::chunk::{ChunkMode, Compiler};
use mlua::{Lua, VmState};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::shard::Shard;

/// What makes an operand of the expression in place of the `@`.
const OPERANDS: &[&str] = &[
    "(@)",
    "f(1, @, 1)",
    "a[@]",
    "({@; 1})",
    "(`\\u{41}'{1}{ @ }\"`)",
    "(function() local a = @ return 1 end)",
    "(--[=[ ]] ) ]=] '\\')' .. @ -- )\n)",
];
/// Links of a chain.
const LINKS: &[&str] = &[
    ".b",
    "[1]",
    "()",
    ":m()",
    "''",
    "{}",
    "+a",
    " and a",
    " or not a",
    "<a",
    "==a",
    ".b<<A,()->B,C>>",
];

/// Statements with all kinds of jumps. They change `n`.
const STATEMENTS: &[&str] = &[
    "n = (n * 31 + 7) % 1000003",
    "t[n % 5] = n < 500000 n += if t[1] then 1 else 2",
    "n += math.max(n % 3, ...) + select('#', ...) + #{...} + math.abs(-n) % 2",
    "n += bit32.band(n, 7) + math.clamp(n % 9, n % 2, n % 2 + 4) + math.min(table.unpack({n, 3}))",
    "n += #(n .. 'x'):rep(n % 3) + #`{n}`",
    "do local m = n // 2 n += (function() return m % 3 + n % 2 end)() end",
    "n += (n % 3 == 0 and 1 or t.x == nil and 2 or 3)",
    "n += tonumber(select(2, pcall(function() return n + n * n - n / n + n + t \
     end)):match(':(%d+):'))",
];
const BLOCKS: &[&str] = &[
    "if n % 2 < 1 then @ else n += 1 end",
    "for i = 1, n % 3 do if n % 5 == 0 then continue end @ end",
    "for _, v in ipairs({1, 2}) do n += v @ end",
    "for _, v in pairs({1}) do n += v @ end",
    "for _, v in {1, 2} do @ if n % 2 == 0 then break end end",
    "do local i = 0 while i < 2 do i += 1 @ end end",
    "do local i = 0 repeat i += 1 @ until i >= 2 end",
];

fn on_a_small_stack(test: fn()) {
    std::thread::Builder::new()
        .stack_size(128 << 10)
        .spawn(test)
        .unwrap()
        .join()
        .unwrap();
}

fn deep_expression(random: &mut StdRng, levels: usize, links: usize) -> String {
    let mut expression = "a".to_owned();
    for _ in 0..levels {
        expression = OPERANDS.choose(random).unwrap().replace('@', &expression);
        expression += &LINKS.choose(random).unwrap().repeat(links);
    }
    expression
}

fn wide_block(random: &mut StdRng, statements: usize, levels: usize) -> String {
    if levels == 0 {
        return (0..statements)
            .map(|_| format!("\n{}\n", STATEMENTS.choose(random).unwrap()))
            .collect();
    }
    let inside = random.random_range(statements / 2..=statements);
    let block = BLOCKS
        .choose(random)
        .unwrap()
        .replace('@', &wide_block(random, inside, levels - 1));
    format!(
        "{block}\n{}",
        wide_block(random, statements - inside, levels - 1)
    )
}

#[test]
fn expressions_that_are_too_deep_are_refused() {
    let generated = (0..30).map(|seed| deep_expression(&mut StdRng::seed_from_u64(seed), 26, 400));
    let sum = "+a".repeat(400);
    let without_brackets = [
        "function() return ".repeat(26) + "a" + &format!(" end{sum}").repeat(26),
        "if ".repeat(26) + "a" + &format!(" then a else a :: T :: T{sum}").repeat(26),
    ];
    for (index, expression) in generated.chain(without_brackets).enumerate() {
        let failure = compile("lib", format!("return {expression}").as_bytes()).unwrap_err();
        assert!(
            failure.message.contains("more than 10000 operations deep"),
            "{index}: {failure}"
        );
    }
}

#[test]
fn deep_code_compiles_and_runs_whatever_the_threads_own_stack() {
    on_a_small_stack(|| {
        let mut shard = Shard::new();
        let fields = "(".repeat(12) + "a" + &(".b".repeat(800) + ")").repeat(12);
        assert_eq!(
            shard
                .run(&format!("local a = {{}} a.b = a return a == {fields}"))
                .as_deref(),
            Ok("true")
        );

        let recursion = shard
            .run("local function f() return (string.gsub('a', 'a', f)) end return f()")
            .unwrap_err();
        assert!(recursion.message.contains("stack overflow"), "{recursion}");

        for seed in 0..60 {
            let mut random = StdRng::seed_from_u64(seed);
            let levels = random.random_range(1..60);
            let links = random.random_range(0..200);
            let failure = shard
                .run(&format!(
                    "local _ = {} error('ran')",
                    deep_expression(&mut random, levels, links)
                ))
                .unwrap_err();
            assert!(
                matches!(
                    failure.reason,
                    Reason::ProcedureFailed | Reason::LibraryInvalid
                ),
                "seed {seed}: {failure}"
            );
        }
    });
}

#[test]
fn wide_sources_do_not_count_as_deep() {
    for statement in [
        "a.b = c.d ",
        "f(a < b) ",
        "a = ... ",
        "a = b :: T ",
        "if a then do end else a.b() end ",
        "a = '(' -- (\n",
    ] {
        compile("lib", statement.repeat(11_000).as_bytes()).unwrap();
    }
    compile(
        "lib",
        format!("return {{{}}}", "-1.5, {'a'}, ".repeat(11_000)).as_bytes(),
    )
    .unwrap();
}

/// With optimisation, compiling this took ten seconds.
#[test]
fn a_long_constant_with_many_uses_is_not_optimised() {
    let source = format!(
        "local s = '{}' return {{{}}}",
        "x".repeat(120_000),
        "s,".repeat(60_000)
    );
    let at_level = |optimization| {
        bytecode(
            source.as_bytes(),
            Levels {
                optimization,
                safepoints: Safepoints::Dense,
            },
        )
        .unwrap()
    };
    assert!(at_level(1) == at_level(0));
}

#[test]
fn safepoints_change_neither_results_nor_lines() {
    let lua = Lua::new();
    lua.sandbox(true).unwrap();
    lua.set_interrupt(|_| Ok(VmState::Continue));
    let run = |code: Vec<u8>| {
        lua.load(code)
            .set_name("=lib")
            .set_mode(ChunkMode::Binary)
            .call::<f64>((1, 2))
            .unwrap()
    };

    for seed in 0..56 {
        // The largest blocks need trampolines, both ours and Luau's.
        let statements = if seed % 4 == 0 { 2500 } else { 60 };
        let block = wide_block(&mut StdRng::seed_from_u64(seed), statements, 3);
        let source = format!("local n, t = {seed}, {{}} {block} return n");

        let expected = run(Compiler::new().compile(&source).unwrap());
        for safepoints in [Safepoints::Sparse, Safepoints::Dense] {
            let levels = Levels {
                optimization: u8::from(seed % 3 != 0),
                safepoints,
            };
            assert_eq!(
                run(bytecode(source.as_bytes(), levels).unwrap()),
                expected,
                "seed {seed}, {levels:?}"
            );
        }
    }
}

fn interrupts(source: &str, safepoints: Safepoints) -> usize {
    let count = Arc::new(AtomicUsize::new(0));
    let counter = count.clone();
    let lua = Lua::new();
    lua.sandbox(true).unwrap();
    lua.set_interrupt(move |_| {
        counter.fetch_add(1, Relaxed);
        Ok(VmState::Continue)
    });

    let code = bytecode(
        format!("local a, b, c = ... {source}").as_bytes(),
        Levels {
            optimization: 1,
            safepoints,
        },
    )
    .unwrap();
    lua.load(code)
        .set_mode(ChunkMode::Binary)
        .call::<()>(("1", "2"))
        .unwrap();
    count.load(Relaxed)
}

#[test]
fn code_without_loops_or_calls_checks_its_time() {
    for statement in [
        "c = a < b ",
        "c = a .. b ",
        "c = -a ",
        "c = string.sub(a, 1, 1) ",
        "if b < a then f() end ",
        "c = {...} ",
    ] {
        let source = statement.repeat(1600);
        assert!(
            interrupts(&source, Safepoints::Sparse) >= 100,
            "{statement}"
        );
        assert!(interrupts(&source, Safepoints::Dense) >= 400, "{statement}");
    }
    assert_eq!(
        interrupts("c = a .. b c = a + b", Safepoints::Sparse),
        1,
        "a short function only checks when it returns"
    );
}

#[test]
fn a_script_checks_its_time_in_metamethods_that_never_return() {
    let source = "local t = setmetatable({}, {__index = function(t) c = a < b return t.x end}) \
                  pcall(function() return t.x end)";
    assert!(interrupts(source, Safepoints::Dense) >= 100);
}
