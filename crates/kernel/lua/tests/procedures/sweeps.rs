//! Tests loops that write while they iterate over many keys, as most of Tokyo Tyrant's scripts do.

use cirrus_proto::limits::Limits;

use crate::shard::{Shard, answers};

/// Number of keys. It is more than fits in a page, so that loops read several pages.
const KEYS: usize = 1000;

fn filled(limits: Limits, keys: usize) -> Shard {
    let mut shard = Shard::with_limits(limits);
    for number in 0..keys {
        shard.put(format!("k{number:05}").as_bytes(), b"1");
    }
    shard
}

#[test]
fn each_loop_sees_what_it_writes_ahead() {
    let visited = "local s = {} _foreach(function(k, v)";
    let end = "s[#s + 1] = k .. '=' .. v return true end) return table.concat(s, ' ')";
    answers(&[
        (
            "for k in ('abcdefgh'):gmatch('.') do _put(k, 0) end return 1",
            "1",
        ),
        (
            &format!("{visited} if k == 'b' then _put('d', 1) end {end}"),
            "a=0 b=0 c=0 d=1 e=0 f=0 g=0 h=0",
        ),
        (
            &format!("{visited} if k == 'c' then _out('d') _out('a') end {end}"),
            "b=0 c=0 e=0 f=0 g=0 h=0".replace("b=0", "a=0 b=0").as_str(),
        ),
        (
            &format!("{visited} if k == 'h' then _put('i', 2) end {end}"),
            "b=0 c=0 e=0 f=0 g=0 h=0 i=2",
        ),
        (
            &format!("{visited} if #k < 3 then _put(k .. 'x', v) end {end}"),
            "b=0 bx=0 bxx=0 c=0 cx=0 cxx=0 e=0 ex=0 exx=0 f=0 fx=0 fxx=0 g=0 gx=0 gxx=0 h=0 hx=0 \
             hxx=0 i=2 ix=2 ixx=2",
        ),
    ]);
}

#[test]
fn loops_inside_each_other_see_each_others_writes() {
    let mut shard = filled(Limits::DEFAULT, 6);
    let body = "local s = {}
        local function pass(depth)
            _foreach(function(k)
                if depth > 0 then pass(depth - 1) elseif k == 'k00003' then _out('k00004') end
                if depth == 12 then s[#s + 1] = k end
                return depth == 12
            end)
        end
        pass(12) return table.concat(s, ' ')";
    assert_eq!(
        shard.run(body).as_deref(),
        Ok("k00000 k00001 k00002 k00003 k00004 k00005")
    );
    let body = "local s = {}
        _foreach(function(k)
            _foreach(function(other) if other > k then _out(other) return false end return true end)
            s[#s + 1] = k return true
        end)
        return table.concat(s, ' ')";
    assert_eq!(shard.run(body).as_deref(), Ok("k00000 k00002 k00004"));
}

/// If a loop read its page again after each write, it would read sixty times as many pairs.
#[test]
fn a_sweep_reads_hardly_more_than_a_plain_pass() {
    for body in [
        "_foreach(function(k) n = n + 1 return _out(k) end)",
        "_foreach(function(k, v) n = n + 1 return _put(k, v + 1) end)",
        "_foreach(function(k) n = n + 1 return _put('a', n) end)",
        "_foreach(function(k) n = n + 1 return _put('k00500', n) end)",
    ] {
        let mut shard = filled(
            Limits {
                call_cpu_ms: 60_000,
                ..Limits::DEFAULT
            },
            KEYS,
        );
        assert_eq!(
            shard
                .run(&format!("local n = 0 {body} return n"))
                .as_deref(),
            Ok("1000"),
            "{body}"
        );
        assert!(
            shard.pairs_scanned < 3 * KEYS,
            "{body}: {}",
            shard.pairs_scanned
        );
    }
}

/// Measures the CPU time of loops over many keys. Run this test by hand with `--profile dev`, which
/// optimises the crate.
#[test]
#[ignore = "a measurement"]
fn measure_sweeps() {
    for body in [
        "return true",
        "return _out(k)",
        "return _put(k, v + 1)",
        "return _put(k .. 'x', v) and _out(k)",
    ] {
        let limits = Limits {
            call_cpu_ms: 60_000,
            ..Limits::DEFAULT
        };
        let took = |_| {
            let mut shard = filled(limits, 10_000);
            shard.run("return 1").unwrap();
            let visit = format!(
                "_foreach(function(k, v) if #k > 6 then return true end {body} end) return 1"
            );
            shard.run(&visit).unwrap();
            shard.cpu
        };
        eprintln!("{body}: {:?}", (0..5).map(took).min());
    }
}
