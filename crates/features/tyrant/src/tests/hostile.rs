//! Tests scripts that try to block the shard or exhaust the node's memory through Tokyo Tyrant's
//! functions.

use std::time::{Duration, Instant};

use cirrus_proto::Reason;
use cirrus_proto::limits::Limits;

use super::shard::{Shard, failed};

/// Maximum time for a call with 100 ms of CPU time and one second of elapsed time. It is generous,
/// since the machine may be busy with other tests.
const BOUND: Duration = Duration::from_secs(60);

fn each_fails(reasons: &[Reason], bodies: &[&str]) {
    let mut shard = Shard::hurried();
    shard.put(b"a", b"1");
    for body in bodies {
        let start = Instant::now();
        let (reason, message) =
            failed(shard.run(&format!("_put('b', 1) _stashput('b', 1) {body}")));
        let elapsed = start.elapsed();
        assert!(reasons.contains(&reason), "{body}: {reason:?} {message}");
        assert!(elapsed < BOUND, "{body}: took {elapsed:?}");
        let left = shard.run("return tostring(_get('b')) .. tostring(_stashget('b'))");
        assert_eq!(left.as_deref(), Ok("nilnil"), "{body}: no effect is left");
    }
}

#[test]
fn endless_work_is_killed() {
    each_fails(
        &[Reason::CallTimeout],
        &[
            "_foreach(function() while true do end end)",
            "while true do _foreach(function() return true end) end",
            "while true do pcall(_foreach, function() while true do end end) end",
            "_stashforeach(function(k) while true do end end)",
            "_mapreduce(function() while true do end end, function() end)",
            "_mapreduce(function(k, v, emit) emit(k, v) end, function() while true do end end)",
            "_iterinit() while true do _iternext() end",
            "_eval('while true do end')",
            "while true do _eval('while true do end') end",
            "while true do _eval('x =') end",
            "while true do _eval(('a()'):rep(60000)) end",
            "_eval('function f() return _eval(\"f()\") end') while true do f() end",
            "_sleep(1e9)",
            "_sleep(math.huge)",
            "while true do pcall(_sleep, 1e9) end",
            "for i = 1, 1e9 do _sleep(0.0001) end",
            "while true do _time() _lock('x') _unlock('x') end",
            "while true do _rnum() _size() end",
            "while true do _regex('aaaaaaaaaaaaaaaaaaaaaaaaa', '(a*)*b') end",
            "while true do pcall(_regex, 'a', 'a{1000}{1000}') end",
            "local a, b = ('a'):rep(65000), ('b'):rep(65000) return _dist(a, b)",
            "local a = ('ab'):rep(30000) while true do _codec('tcbs', a) end",
            "local a = {} for i = 1, 1000 do a[i] = i end while true do _union(a, a) _isect(a, a) \
             end",
            "while true do _misc('getlist', {'a', 'b', 'c'}) end",
        ],
    );
}

#[test]
fn heavy_work_on_large_data_ends() {
    each_fails(
        &[
            Reason::CallTimeout,
            Reason::CallMemory,
            Reason::ProcedureFailed,
            Reason::WriteSetTooLarge,
        ],
        &[
            // Each visit stores a new key after the current one, so that the loop never ends.
            "_foreach(function(k) _put(k .. 'x', 1) _out(k) return true end)",
            "local a = ('a'):rep(20000000) for i = 1, 100 do _codec('gzip', a) end",
            "local a = ('a'):rep(20000000) for i = 1, 100 do _codec('bzip', a) end",
            "return _ucs(table.create(100000, ('0'):rep(10000000)))",
            "return _pack('i*', table.create(100000, ('0'):rep(10000000)))",
            "local a = ('a'):rep(20000000) for i = 1, 100 do _codec('tcbs', a) end",
            "local a = ('a'):rep(20000000) for i = 1, 100 do _codec('url', a .. i) \
             _codec('quote', a) end",
            "local a = ('a'):rep(20000000) for i = 1, 1000 do _hash('md5', a) _hash('crc32', a) \
             end",
            "local a = ('ab'):rep(1000000) return _dist(a, a)",
            "local a = ('ab'):rep(9000000) return #_split(a, 'a')",
            "local a = ('ab'):rep(9000000) return #_unpack('C*', a)",
            "local a = ('ab'):rep(9000000) return #_ucs(a)",
            "return tostring(_regex(('a'):rep(20000000), '(a|aa)*c'))",
            "return tostring(_regex(('a'):rep(1000000), '(a|b|ab)*c'):rep(2)) .. nil",
            "return _regex('a', '(((((a{99}){99}){99}){99}){99})')",
            "return _regex('a', ('('):rep(4000))",
            "return _regex('a', ('[a-z]{9}'):rep(500))",
            "return tostring(_regex(('a'):rep(60000), ('a?'):rep(200) .. ('a'):rep(200))) .. nil",
            "return _strstr(('a'):rep(1000000), 'a', ('b'):rep(1000000))",
            "return _regex(('a'):rep(1000000), 'a', ('&b'):rep(100000))",
            "return _eval(('x'):rep(1000000)) .. ''",
            "local function f() return _foreach(f) end f()",
            "local function f() return _eval('f()') end _G.f = f f() while true do end",
            "local t = {} while true do _mapreduce(function(k, v, e) while true do e(k, \
             ('x'):rep(100000) .. #t) t[#t + 1] = 1 end end, print) end",
        ],
    );
}

#[test]
fn bombs_are_stopped_by_the_calls_memory() {
    each_fails(
        &[Reason::CallMemory, Reason::CallTimeout],
        &[
            // The output of each of these calls would exceed the memory limit.
            "local a = _codec('deflate', ('\\0'):rep(4000000)) local b = _codec('~pack', \
             (string.char(127) .. 'x'):rep(2000000)) return #b .. #a",
            "return #_codec('~pack', (string.char(127, 0)):rep(1000000))",
            "local a = _codec('bzip', ('\\0'):rep(1000000)) return #_codec('~bzip', a:rep(1)) .. \
             #_codec('~pack', (string.char(127, 0)):rep(1000000))",
            "return #_codec('~tcbs', ('\\255'):rep(20000000))",
            "return #_codec('url', ('%'):rep(30000000))",
            "return #_codec('xml', ('\"'):rep(20000000))",
            "return #_pack('l*', table.create(1000000, 1), table.create(1000000, 1), \
             table.create(1000000, 1), table.create(1000000, 1), table.create(1000000, 1), \
             table.create(1000000, 1), table.create(1000000, 1), table.create(1000000, 1), \
             table.create(1000000, 1)) .. nil",
        ],
    );
}

#[test]
fn an_array_that_is_passed_many_times_counts_each_time() {
    let mut shard = Shard::with_limits(Limits {
        call_memory_bytes: 4 << 20,
        call_cpu_ms: 60_000,
        ..Limits::DEFAULT
    });

    // These are a million values, which take only 32 kB of Lua's heap.
    let arrays = "table.unpack(table.create(1000, table.create(1000, '1')))";
    for function in ["_pack('c'", "_misc('sync'"] {
        let (reason, message) = failed(shard.run(&format!("{function}, {arrays}) return 'done'")));
        assert_eq!(reason, Reason::CallMemory, "{function}: {message}");
    }
}

#[test]
fn a_small_bomb_is_stopped_as_it_grows() {
    let mut shard = Shard::hurried();
    // 100 MB of zeros, compressed to about 100 kB. They are created here, so that the call can use
    // all its time for decoding.
    for (mode, data) in [
        ("~gzip", zeros_in_gzip()),
        ("~deflate", zeros_in_zlib()),
        ("~bzip", zeros_in_bzip()),
    ] {
        shard.put(b"bomb", &data);
        let (reason, message) =
            failed(shard.run(&format!("return #_codec('{mode}', _get('bomb'))")));
        assert!(
            matches!(reason, Reason::CallMemory | Reason::CallTimeout),
            "{mode}: {reason:?} {message}"
        );
    }
}

const ZEROS: usize = 100_000_000;

fn all_of(mut reader: impl std::io::Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).unwrap();
    bytes
}

fn zeros() -> impl std::io::Read {
    use std::io::Read as _;
    std::io::repeat(0).take(ZEROS as u64)
}

fn zeros_in_gzip() -> Vec<u8> {
    all_of(flate2::read::GzEncoder::new(
        zeros(),
        flate2::Compression::fast(),
    ))
}

fn zeros_in_zlib() -> Vec<u8> {
    all_of(flate2::read::ZlibEncoder::new(
        zeros(),
        flate2::Compression::fast(),
    ))
}

fn zeros_in_bzip() -> Vec<u8> {
    all_of(bzip2::read::BzEncoder::new(
        zeros(),
        bzip2::Compression::fast(),
    ))
}

#[test]
fn the_stored_stash_is_bounded_and_can_always_be_emptied() {
    let mut shard = Shard::new();
    for (value_bytes, entries_max) in [(1_000_000, 4), (0, 65_536)] {
        // Each call adds a part, so that the stash is full before any call's write set is.
        let add = |part: usize| {
            format!(
                "for i = 1, {entries_max} // 4 do \
                 _stashput({part} .. '.' .. i, ('x'):rep({value_bytes})) end return 1"
            )
        };
        let refusal = (0..5).find_map(|part| shard.run(&add(part)).err()).unwrap();
        assert_eq!(refusal.reason, Reason::WriteSetTooLarge, "{refusal}");
        assert!(refusal.message.contains("stash"), "{refusal}");

        let empty = "_stashvanish() local n = 0 \
                     _stashforeach(function() n = n + 1 return true end) return n";
        assert_eq!(shard.run(empty).as_deref(), Ok("0"));
    }
}

#[test]
fn nothing_leaks_through_globals_or_the_prelude() {
    let mut shard = Shard::new();
    for body in [
        "_version = 'mine' _get = nil _foreach = nil",
        "_G._mapreduce = print x = 1",
        "_eval('_union = nil y = 1')",
        "pcall(_foreach, function() error('x') end)",
    ] {
        shard.run(&format!("{body} return 1")).unwrap();
        let after = "return tostring(x) .. tostring(y) .. _version .. type(_get) .. \
                     type(_foreach) .. type(_mapreduce) .. type(_union)";
        assert_eq!(
            shard.run(after).as_deref(),
            Ok("nilnil1.1.41functionfunctionfunctionfunction"),
            "{body}"
        );
    }
    // Scripts cannot access the internal operations that this crate's own Lua code uses.
    for name in [
        "page",
        "text",
        "is_stale",
        "leave",
        "stash_page",
        "_G['(internal)']",
    ] {
        assert_eq!(
            shard.run(&format!("return tostring({name})")).as_deref(),
            Ok("nil"),
            "{name}"
        );
    }
}
