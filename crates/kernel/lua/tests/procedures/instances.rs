//! Tests the law of shared instances: each call behaves as if its library's top level had run just
//! before it. Also tests which calls do without that run.

use bytes::Bytes;
use cirrus_lua::{Arguments, LibrarySource};
use cirrus_proto::Reason;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::LibraryRequirement;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::shard::{AMPLE_CPU, Shard};

/// A top level with each kind of state.
const STATE: &str = "
    local count, list = 0, {1, 2, 3}
    local map = {a = 1, inner = {b = 2}, rows = {{c = 3}, {c = 4}}}
    local keyed = {[{d = 5}] = true}
    local shallow = table.freeze({open = {e = 6}})
    local deep = table.freeze({shut = table.freeze({f = 7})})
    local decoded = json.decode('[[1], [2]]')
    local bytes = buffer.create(1)
    local words = string.gmatch('a b c d e f g h', '%a')
    local resume = coroutine.wrap(function() for i = 1, 99 do coroutine.yield(i) end end)
    local counting = setmetatable({}, {__index = function(t) rawset(t, 1, rawlen(t) + 1) end})
    local tick = (function() local ticks = 0 return function() ticks += 1 return ticks end end)()
    local module = {}
    function module.inner() return map.inner end
    function module.bump(self) self.w = (self.w or 0) + 1 return self.w end
    local handlers = {read = function() return count end, write = function() count += 1 end}
    local function same(...) return ... end
    total, GLOBAL = 0, {inner = {g = 8}}
";

/// Expressions for the tables of [`STATE`], and for one that the call makes.
const TABLES: [&str; 17] = [
    "list",
    "map",
    "map.inner",
    "map.rows",
    "map.rows[1]",
    "map[if key then 'inner' else 'rows']",
    "(next(keyed))",
    "keyed",
    "shallow",
    "shallow.open",
    "deep.shut",
    "decoded",
    "module",
    "module.inner()",
    "GLOBAL.inner",
    "_G.GLOBAL",
    "{{}}",
];

/// Ways to get the table `@`, or one of its members, into the variable `t` for the statement `$`.
const ROUTES: [&str; 22] = [
    "local t = @ $",
    "local t = @ $",
    "local t = @ $",
    "local u = @ local t = u $",
    "local t = key and @ $",
    "local t = not key or @ $",
    "local t = {} if key then t = @ end $",
    "local t = {} for _ = 1, 2 do $ t = @ end",
    "local t = {} while true do t = @ if key then break end t = {} end $",
    "local t = same(@) $",
    "local t = ({@})[1] $",
    "local t = select(2, 1, @) $",
    "local t = @; (function() $ end)()",
    "local t local function later() $ end t = @ later()",
    "local t; (function() t = @ end)() $",
    "for _, t in @ do if type(t) == 'table' then $ end end",
    "for t in pairs(@) do if type(t) == 'table' then $ end end",
    "for _, t in ipairs(@) do if type(t) == 'table' then $ end end",
    "local _, t = pairs(@) $",
    "for _ in (key and function(t) $ return next, {} end or pairs)(@) do end",
    "for _, t in table.clone(@) do if type(t) == 'table' then $ end end",
    "local _ = setmetatable({}, {__index = function(_, t) $ end})[@]",
];

/// Statements that only read the table `t`.
const READS: [&str; 3] = [
    "out ..= #t",
    "out ..= tostring(t.w)",
    "for _ in t do out ..= '.' end",
];

/// Statements that change the table `t`, and show whether they have done so before.
const WRITES: [&str; 7] = [
    "t.w = (t.w or 0) + 1 out ..= t.w",
    "t[#t + 1] = 1 out ..= #t",
    "table.insert(t, 1) out ..= #t",
    "rawset(t, 'w', (t.w or 0) + 1) out ..= t.w",
    "out ..= tostring(t.inherited) setmetatable(t, {__index = {inherited = 1}})",
    "table.freeze(t)",
    "out ..= module.bump(t)",
];

/// Statements that use the other state.
const OTHERS: [&str; 15] = [
    "out ..= count",
    "out ..= total",
    "out ..= handlers.read()",
    "count += 1 out ..= count",
    "total += 1 out ..= total",
    "made = (made or 0) + 1 out ..= made",
    "(function() count += 1 end)() out ..= count",
    "handlers[key and 'write']() out ..= count",
    "out ..= tick()",
    "out ..= words()",
    "out ..= resume()",
    "local _ = counting.x out ..= #counting",
    "buffer.writeu8(bytes, 0, buffer.readu8(bytes, 0) + 1) out ..= buffer.readu8(bytes, 0)",
    "out ..= module:bump()",
    "_eval('total += 1 GLOBAL.inner.w = (GLOBAL.inner.w or 0) + 1') out ..= total",
];

const FUNCTIONS_IN_A_LIBRARY: usize = 8;

fn random_statement(random: &mut StdRng) -> String {
    if random.random_ratio(1, 5) {
        return (*OTHERS.choose(random).unwrap()).to_owned();
    }

    let uses: &[&str] = if random.random() { &READS } else { &WRITES };
    let route = ROUTES.choose(random).unwrap();
    route
        .replace('@', TABLES.choose(random).unwrap())
        .replace('$', uses.choose(random).unwrap())
}

/// Returns a library with the functions `f0`, `f1` and so on.
fn random_library(random: &mut StdRng) -> String {
    let mut source = STATE.to_owned();
    for number in 0..FUNCTIONS_IN_A_LIBRARY {
        source += &format!("function f{number}(key) local out = ''\n");
        for _ in 0..random.random_range(1..=2) {
            source += &format!("    do {} end\n", random_statement(random));
        }
        source += "    return out\nend\n";
    }
    source
}

#[test]
fn each_call_to_a_random_library_answers_like_its_first_call() {
    let mut shard = Shard::new();
    let mut shared_calls = 0;
    for seed in 0..150 {
        let mut random = StdRng::seed_from_u64(seed);
        let source = random_library(&mut random);

        // A source with another comment is a new version, whose top level has never run.
        let mut expected = Vec::new();
        for number in 0..FUNCTIONS_IN_A_LIBRARY {
            let outcome = shard.call(&format!("{source}-- {number}"), &format!("f{number}"), &[]);
            let reason = outcome.as_ref().err().map(|failure| failure.reason);
            assert!(
                matches!(reason, None | Some(Reason::ProcedureFailed)),
                "seed {seed}: {outcome:?}\n{source}"
            );
            expected.push(outcome.map_err(|failure| failure.message));
        }

        for _ in 0..5 * FUNCTIONS_IN_A_LIBRARY {
            let number = random.random_range(0..FUNCTIONS_IN_A_LIBRARY);
            let outcome = shard.call(&source, &format!("f{number}"), &[]);
            shared_calls += usize::from(outcome.is_ok() && !shard.ran_top_level);
            assert_eq!(
                outcome.map_err(|failure| failure.message),
                expected[number],
                "seed {seed}, f{number} of\n{source}"
            );
        }
    }
    assert!(shared_calls > 100, "only {shared_calls} calls were shared");
}

/// Calls `main` three times, checks that it always answers alike, and returns whether the last call
/// did without the top level.
fn is_shared(shard: &mut Shard, source: &str) -> bool {
    let first = shard.main(source, &[]).expect(source);
    for _ in 0..2 {
        assert_eq!(shard.main(source, &[]).as_ref(), Ok(&first), "{source}");
    }
    !shard.ran_top_level
}

#[test]
fn a_function_that_only_reads_its_library_does_without_the_top_level() {
    let mut shard = Shard::new();
    for body in [
        "_put(key, tostring(tonumber(_get('none') or '0') + 1)) return 1",
        "return count + total + handlers.read() + same(1)",
        "return map.a + map.inner.b + map.rows[2].c + #list + GLOBAL.inner.g",
        "local row = map.rows[#key] return row and row.c",
        "local sum = 0 for _, row in ipairs(map.rows) do sum += row.c end return sum",
        "local sum = 0 for _, row in pairs(map.rows) do sum += row.c end return sum",
        "local sum = 0 for _, row in decoded do sum += row[1] end return sum",
        "return table.concat(list, ',') .. table.find(list, 2) .. json.encode(map.inner)",
        "local own = table.clone(list) table.insert(own, 4) return #own",
        "return same(deep).shut.f",
        "local own = 0 local function add() own += count + 1 end add() return own",
        "return string.format('%d', math.random(1, 1))",
    ] {
        let source = format!("{STATE} function main(key) {body} end");
        assert!(is_shared(&mut shard, &source), "{body}");
    }

    let module = "local M = {LIMIT = 3}
        function M.limit() return M.LIMIT end
        function M.main() return M.limit() end
        return M";
    assert!(is_shared(&mut shard, module));
}

#[test]
fn every_way_to_change_a_table_gets_a_new_top_level() {
    let mut shard = Shard::new();
    for route in ROUTES {
        for table in ["map.rows", "keyed"] {
            let statement = route.replace('@', table).replace('$', WRITES[0]);
            let source = format!(
                "{STATE} function main(key) local out = '' do {statement} end return out end"
            );
            // It compares the answers, which would count up if a change were left.
            is_shared(&mut shard, &source);
        }
    }
}

#[test]
fn hooks_count_as_part_of_each_function() {
    let mut shard = Shard::new();
    for hook in ["_begin", "_end"] {
        let source = format!(
            "local count = 0 function {hook}() count += 1 end function main() return count end"
        );
        assert!(!is_shared(&mut shard, &source), "{hook}");
    }
}

#[test]
fn a_hook_runs_even_if_evaluated_code_has_just_defined_it_in_a_shared_instance() {
    let source = "function main(key, code) if code then _eval(code) end return 'done' end";
    let mut shard = Shard::new();
    shard.main(source, &[]).unwrap();

    let code = b"function _end() kv.put('ended', 'yes') end";
    shard.main(source, &[code]).unwrap();
    assert_eq!(shard.text(b"ended").as_deref(), Some("yes"));
}

#[test]
fn a_function_that_runs_the_top_level_itself_sees_no_other_call() {
    let source = "
        local M, top_level = {}, debug.info(1, 'f')
        function M.leave() _G.left = 'secret' return true end
        function M.peek() return tostring(left) end
        function M.main() return top_level().peek() end
        return M";
    let mut shard = Shard::new();
    for _ in 0..3 {
        assert_eq!(shard.main(source, &[]).unwrap(), "nil");
        shard.call(source, "leave", &[]).unwrap();
    }
}

#[test]
fn evaluated_code_that_runs_the_top_level_sees_no_other_call() {
    let source = "
        local M = {}
        pcall(function(main) TOP_LEVEL = main end, debug.info(1, 'f'))
        function M.leave() left = 'secret' return true end
        function M.peek() return tostring(left) end
        function M.main(key, code)
            if code then _eval(code) end
            return tostring(seen)
        end
        return M";
    let mut shard = Shard::new();
    shard.main(source, &[]).unwrap();
    shard.call(source, "leave", &[]).unwrap();

    let code = b"seen = 'left is ' .. TOP_LEVEL().peek()";
    assert_eq!(shard.main(source, &[code]).unwrap(), "left is nil");
}

#[test]
fn a_top_level_that_uses_chance_or_the_time_runs_for_each_call() {
    let mut shard = Shard::new();
    for input in [
        "math.random()",
        "math.randomseed(1)",
        "uuid()",
        "os.time()",
        "os.date()",
        "os.clock()",
    ] {
        let source = format!("local input = {input} function main() return 1 end");
        assert!(!is_shared(&mut shard, &source), "{input}");
    }
}

#[test]
fn required_libraries_are_shared_unless_a_call_can_change_them() {
    let required = [LibrarySource {
        name: "tools".to_owned(),
        version: 1,
        source: Bytes::from_static(
            b"local count = 0 function read() return count end \
              function write() count += 1 return count end",
        ),
        requires: Vec::new(),
        modules: Vec::new(),
    }];
    let library = LibrarySource {
        name: "lib".to_owned(),
        version: 1,
        source: Bytes::from_static(
            b"local tools = require('tools')
              function read() return tools.read() end
              function write() return tools.write() end
              function again() return require('tools').write() end",
        ),
        requires: vec![LibraryRequirement {
            written: "tools".to_owned(),
            name: "tools".to_owned(),
            version: 1,
        }],
        modules: Vec::new(),
    };

    let mut shard = Shard::new();
    for round in 0..3 {
        for (function, expected) in [("write", "1"), ("again", "1"), ("read", "0")] {
            let result = shard.call_required(&library, &required, function).unwrap();
            assert_eq!(result, expected, "{function}");
            let is_shared = function == "read" && round > 0;
            assert_eq!(shard.ran_top_level, !is_shared, "{function}");
        }
    }
}

#[test]
fn a_shared_top_level_still_counts_towards_the_memory_limit() {
    let mut shard = Shard::with_limits(Limits {
        call_memory_bytes: 2_000_000,
        ..AMPLE_CPU
    });
    let source = "local padding = string.rep('x', 400000)
        function main(key, size) return #padding + buffer.len(buffer.create(tonumber(size))) end";
    for _ in 0..2 {
        shard.main(source, &[b"1"]).unwrap();
    }
    assert!(!shard.ran_top_level);

    let failure = shard.main(source, &[b"1800000"]).unwrap_err();
    assert_eq!(failure.reason, Reason::CallMemory);
}

#[test]
fn the_length_of_names_counts_towards_the_limit_of_the_analysis() {
    let templates = [
        "local rows = {} for i = 1, 500 do rows[i] = {} end
         function main(key) return rows[#key].@ or 1 end",
        "local rows = {} for i = 1, 500 do rows[i] = table.freeze({}) end
         function main(key) if not key then math.@(rows[#key]) end return 1 end",
        "local rows = {} for i = 1, 500 do local function @() return i end rows[i] = @ end
         function main(key) return rows[1]() end",
    ];

    let mut shard = Shard::new();
    for template in templates {
        let short = template.replace('@', "name");
        assert!(is_shared(&mut shard, &short), "{template}");
        let long = template.replace('@', &"n".repeat(20_000));
        assert!(!is_shared(&mut shard, &long), "{template}");
    }
}

#[test]
fn a_top_level_that_lacked_memory_is_not_shared_with_a_call_that_has_enough() {
    let source = "
        local fits = pcall(buffer.create, 4000000)

        ---@procedure small
        ---@limit memory_bytes 1000000
        function small() return fits end

        ---@procedure large
        function large() return fits end";
    let call = |shard: &mut Shard, function: &str| {
        let result = shard.call_typed(source, function, Arguments::Strings(&[]));
        result.unwrap()
    };
    let expected = call(&mut Shard::new(), "large");

    let mut shard = Shard::new();
    assert_ne!(call(&mut shard, "small"), expected);
    for _ in 0..3 {
        assert_eq!(call(&mut shard, "large"), expected);
    }
}

#[test]
fn a_large_top_level_is_not_kept() {
    let source = "local padding = string.rep('x', 600000) function main() return #padding end";
    assert!(!is_shared(&mut Shard::new(), source));
}
