//! Tests that a call leaves nothing for the next call except stored data.

use cirrus_proto::Reason;

use crate::shard::Shard;

#[test]
fn variables_do_not_outlive_the_call() {
    let source = "
        local count, list = 0, {}
        total = 0
        function main()
            count, total = count + 1, total + 1
            list[#list + 1] = count
            made = (made or 0) + 1
            _G.through_table = (_G.through_table or 0) + 1
            rawset(_G, 'raw', (rawget(_G, 'raw') or 0) + 1)
            return table.concat({count, total, #list, made, through_table, raw}, ' ')
        end";
    let mut shard = Shard::new();
    for _ in 0..3 {
        assert_eq!(shard.main(source, &[]).unwrap(), "1 1 1 1 1 1");
    }
    let other = "function main() return tostring(made) .. tostring(total) .. tostring(_G.raw) end";
    assert_eq!(shard.main(other, &[]).unwrap(), "nilnilnil");
}

#[test]
fn what_calls_share_cannot_be_changed() {
    let attempts = [
        "string.x = 1",
        "string.find = nil",
        "kv.get = nil",
        "kv.extra = 1",
        "math.pi = 3",
        "table.insert = nil",
        "rawset(string, 'x', 1)",
        "rawset(kv, 'get', 1)",
        "rawset(getmetatable('').__index, 'x', 1)",
        "getmetatable('').__index = {}",
        "getmetatable('').x = 1",
        "rawset(getmetatable(''), '__add', print)",
        "setmetatable('', {})",
        "setmetatable(string, {})",
        "setmetatable(kv, {__index = print})",
        "setmetatable(_G, {})",
        "getmetatable(_G).__index.x = 1",
        "table.clear(string)",
        "table.insert(kv, 1)",
        "table.freeze(_G)",
        "table.move({1}, 1, 1, 1, kv)",
        "table.sort(setmetatable(kv, nil))",
        "getfenv(1).x = 1",
        "setfenv(1, {})",
        "setfenv(0, {})",
        "loadstring('x = 1')()",
        "require('lib')",
        "getmetatable(vector.create(1, 1, 1)).__index = print",
        "debug.sethook(print)",
        "debug.setmetatable('', {})",
        "newproxy(kv)",
    ];
    let mut shard = Shard::new();
    for attempt in attempts {
        let failure = shard.run(&format!("{attempt} return 1")).unwrap_err();
        assert_eq!(
            failure.reason,
            Reason::ProcedureFailed,
            "{attempt}: {failure}"
        );
        let intact = "return type(kv.get) .. type(string.find) .. tostring(string.x) .. \
                      tostring(x) .. ('a'):upper()";
        assert_eq!(
            shard.run(intact).unwrap(),
            "functionfunctionnilnilA",
            "{attempt}"
        );
    }
}

#[test]
fn shadowing_a_shared_name_is_the_calls_own_affair() {
    let mut shard = Shard::new();
    let source = "function tostring() return 'mine' end  kv = {get = function() return 'mine' end}
        function main() return tostring(1) .. kv.get() end";
    assert_eq!(shard.main(source, &[]).unwrap(), "minemine");
    assert_eq!(
        shard
            .run("return tostring(1) .. tostring(kv.get('a'))")
            .unwrap(),
        "1nil"
    );
}

#[test]
fn an_operation_kept_from_an_earlier_call_is_not_one_of_that_call() {
    // A call cannot keep a function for the next call, not even inside a suspended coroutine.
    let mut shard = Shard::new();
    let source = "
        function main(key, step)
            kept = kept or coroutine.wrap(function() while true do coroutine.yield(kv.incr('n')) end end)
            return kept()
        end";
    assert_eq!(shard.main(source, &[]).unwrap(), "1");
    assert_eq!(
        shard.main(source, &[]).unwrap(),
        "2",
        "by a new coroutine, on the stored value"
    );
}

#[test]
fn a_seed_does_not_reach_the_next_call() {
    let mut shard = Shard::new();
    let draw = "local t = {} for i = 1, 4 do t[i] = math.random(1, 1000000000) end return \
                table.concat(t, ' ')";
    let seeded = format!("math.randomseed(42) {draw}");
    let first = shard.run(&seeded).unwrap();
    assert_eq!(
        shard.run(&seeded).unwrap(),
        first,
        "a seed is worth something within a call"
    );
    let mut following = std::collections::HashSet::new();
    for _ in 0..5 {
        shard.run("math.randomseed(42) return 1").unwrap();
        following.insert(shard.run(draw).unwrap());
    }
    assert_eq!(following.len(), 5);
    assert!(!following.contains(&first));
}

#[test]
fn a_seed_at_the_top_level_does_not_make_calls_draw_the_same_numbers() {
    for seed in ["os.time()", "42"] {
        let mut shard = Shard::new();
        let source =
            format!("math.randomseed({seed}) function main() return math.random(1e15) end");
        let drawn: std::collections::HashSet<String> =
            (0..20).map(|_| shard.main(&source, &[]).unwrap()).collect();
        assert_eq!(drawn.len(), 20, "{seed}");
    }
}

#[test]
fn a_seed_at_the_top_level_makes_that_level_repeatable() {
    let mut shard = Shard::new();
    let source =
        "math.randomseed(42) local salt = math.random(1e15) function main() return salt end";
    let first = shard.main(source, &[]).unwrap();
    assert_eq!(shard.main(source, &[]).unwrap(), first);
}

#[test]
fn the_api_does_not_touch_the_stack_of_values_around_it() {
    let mut shard = Shard::new();
    let body = "local t = {1, kv.put('a', 2), kv.get('a'), _get('none'), kv.get('a')} return t[1] \
                .. t[3] .. t[5]";
    assert_eq!(shard.run(body).unwrap(), "122");
}

#[test]
fn the_garbage_of_many_calls_does_not_gather() {
    let mut shard = Shard::new();
    let source = "function main() local t = {} for i = 1, 500 do t[i] = {i} end return \
                  math.floor(gcinfo() / 1024) end";
    let megabytes = |answer: String| answer.parse::<u32>().unwrap();
    for _ in 0..500 {
        let used = megabytes(shard.main(source, &[]).unwrap());
        assert!(used < 4, "the heap has {used} MiB");
    }
    // A call that produces a lot of garbage does not enlarge the heap for later ones.
    let wasteful = "function main() for i = 1, 100000 do local t = {i, i, i} end return 1 end";
    for _ in 0..3 {
        shard.main(wasteful, &[]).unwrap();
        let used = megabytes(shard.main(source, &[]).unwrap());
        assert!(used < 4, "the heap has {used} MiB");
    }
}

#[test]
fn math_random_stays_between_its_bounds_or_fails() {
    let mut shard = Shard::new();
    let seen = |arguments: &str| {
        format!(
            "local seen, sorted = {{}}, {{}}
             for _ = 1, 1000 do seen[math.random({arguments})] = true end
             for number in seen do table.insert(sorted, number) end
             table.sort(sorted)
             return table.concat(sorted, ' ')"
        )
    };
    for (arguments, expected) in [
        ("3", "1 2 3"),
        ("-1, 1", "-1 0 1"),
        ("'2', 3.9", "2 3"),
        ("2147483646, 2147483647", "2147483646 2147483647"),
        ("2147483647, 2147483648", "2147483647 2147483648"),
        (
            "-2^40 - 1.5, '-1099511627776'",
            "-1099511627777 -1099511627776",
        ),
        ("2^53 - 1, 2^53", "9007199254740991 9007199254740992"),
    ] {
        for seeding in ["", "math.randomseed(7)"] {
            let body = format!("{seeding} {}", seen(arguments));
            assert_eq!(shard.run(&body).unwrap(), expected, "{seeding}");
        }
    }

    for (arguments, expected) in [
        ("0", "interval is empty"),
        ("2, 1", "interval is empty"),
        ("2^40, 2^39", "interval is empty"),
        ("1e18", "at most 2^53"),
        ("0/0", "at most 2^53"),
        ("-2^53, 2^53", "at most 2^53"),
        ("nil", "number expected"),
        ("1, 2, 3", "wrong number of arguments"),
    ] {
        let message = shard.run(&seen(arguments)).unwrap_err().message;
        assert!(message.contains(expected), "{arguments}: {message}");
    }
}

#[test]
fn the_numbers_that_a_call_has_left_cost_the_next_one_no_time() {
    let mut shard = Shard::new();
    shard.run("return math.random()").unwrap();

    // On a busy machine, a call's patience can end before its first instruction. It must then be
    // repeated like any slow call, and not fail as a fault of the node.
    shard.patience = Some(std::time::Duration::ZERO);
    let failure = shard.run("return math.random()").unwrap_err();
    assert_eq!(failure.reason, Reason::CallTimeout);
}
