//! All commands. Dispatch, routing, rights, COMMAND and the list in the documentation come from
//! these rows.

use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::HashMap;

use crate::arguments::{lower, shown};
use crate::commands::*;
use crate::spec::Keys::{Counted, Range, Store, Streams};
use crate::{Error, Keys, Kind, Result, Spec, fail};

const NONE: Keys = Keys::None;
const ONE: Keys = Range(1, 1, 1);
const TWO: Keys = Range(1, 2, 1);
const ALL: Keys = Range(1, -1, 1);
const SECOND: Keys = Range(2, 2, 1);
const BUT_LAST: Keys = Range(1, -2, 1);

macro_rules! table {
    ($($group:literal { $($name:literal $arity:literal $kind:ident $($blocks:ident)?, $keys:expr $(=> $run:expr)?;)* })*) => {
        /// All commands, by group.
        pub static COMMANDS: &[Spec] = &[$($(Spec {
            name: $name,
            arity: $arity,
            kind: Kind::$kind,
            keys: $keys,
            blocks: !stringify!($($blocks)?).is_empty(),
            group: $group,
            run: table!(@run $($run)?),
        },)*)*];
    };
    (@run) => { None };
    (@run $run:expr) => { Some($run) };
}

table! {
    "string" {
        "append" 3 Write, ONE => string::append;
        "decr" 2 Write, ONE => |cx, args| string::add(cx, &args[1], -1);
        "decrby" 3 Write, ONE => string::decrby;
        "get" 2 Read, ONE => string::get;
        "getdel" 2 Free, ONE => string::getdel;
        "getex" -2 Free, ONE => string::getex;
        "getrange" 4 Read, ONE => string::getrange;
        "getset" 3 Write, ONE => string::getset;
        "incr" 2 Write, ONE => |cx, args| string::add(cx, &args[1], 1);
        "incrby" 3 Write, ONE => string::incrby;
        "incrbyfloat" 3 Write, ONE => string::incrbyfloat;
        "lcs" -3 Read, TWO => lcs::lcs;
        "mget" -2 Read, ALL => string::mget;
        "mset" -3 Write, Range(1, -1, 2) => string::mset;
        "msetnx" -3 Write, Range(1, -1, 2) => string::msetnx;
        "psetex" 4 Write, ONE => |cx, args| string::setex(cx, args, "px");
        "set" -3 Write, ONE => string::set;
        "setex" 4 Write, ONE => |cx, args| string::setex(cx, args, "ex");
        "setnx" 3 Write, ONE => string::msetnx;
        "setrange" 4 Write, ONE => string::setrange;
        "strlen" 2 Read, ONE => string::strlen;
        "substr" 4 Read, ONE => string::getrange;
    }
    "bitmap" {
        "bitcount" -2 Read, ONE => bitmap::bitcount;
        "bitfield" -2 Write, ONE => |cx, args| bitmap::bitfield(cx, args, true);
        "bitfield_ro" -2 Read, ONE => |cx, args| bitmap::bitfield(cx, args, false);
        "bitop" -4 Write, Range(2, -1, 1) => bitmap::bitop;
        "bitpos" -3 Read, ONE => bitmap::bitpos;
        "getbit" 3 Read, ONE => bitmap::getbit;
        "setbit" 4 Write, ONE => bitmap::setbit;
    }
    "generic" {
        "copy" -3 Write, TWO => key::copy;
        "del" -2 Free, ALL => key::del;
        "dump" 2 Read, ONE => dump::dump;
        "exists" -2 Read, ALL => key::exists;
        "expire" -3 Free, ONE => |cx, args| expiry::expire(cx, args, "ex");
        "expireat" -3 Free, ONE => |cx, args| expiry::expire(cx, args, "exat");
        "expiretime" 2 Read, ONE => |cx, args| expiry::ttl(cx, args, "exat");
        "keys" 2 Read, NONE => scan::keys;
        "move" 3 Write, ONE => key::move_to_database;
        "object|encoding" 3 Read, SECOND => key::encoding;
        "persist" 2 Free, ONE => expiry::persist;
        "pexpire" -3 Free, ONE => |cx, args| expiry::expire(cx, args, "px");
        "pexpireat" -3 Free, ONE => |cx, args| expiry::expire(cx, args, "pxat");
        "pexpiretime" 2 Read, ONE => |cx, args| expiry::ttl(cx, args, "pxat");
        "pttl" 2 Read, ONE => |cx, args| expiry::ttl(cx, args, "px");
        "randomkey" 1 Read, NONE => scan::randomkey;
        "rename" 3 Write, TWO => |cx, args| key::rename(cx, args, true);
        "renamenx" 3 Write, TWO => |cx, args| key::rename(cx, args, false);
        "restore" -4 Write, ONE => dump::restore;
        "scan" -2 Read, NONE => scan::scan;
        "sort" -2 Write, ONE => |cx, args| sort::sort(cx, args, true);
        "sort_ro" -2 Read, ONE => |cx, args| sort::sort(cx, args, false);
        "touch" -2 Read, ALL => key::exists;
        "ttl" 2 Read, ONE => |cx, args| expiry::ttl(cx, args, "ex");
        "type" 2 Read, ONE => key::value_type;
        "unlink" -2 Free, ALL => key::del;
        "wait" 3 Read, NONE => server::wait;
    }
    "hash" {
        "hdel" -3 Free, ONE => |cx, args| members::remove_many(cx, args, Hash);
        "hexists" 3 Read, ONE => |cx, args| members::contains(cx, args, Hash);
        "hget" 3 Read, ONE => hash::hget;
        "hgetall" 2 Read, ONE => hash::hgetall;
        "hincrby" 4 Write, ONE => hash::hincrby;
        "hincrbyfloat" 4 Write, ONE => hash::hincrbyfloat;
        "hkeys" 2 Read, ONE => hash::hkeys;
        "hlen" 2 Read, ONE => |cx, args| members::length(cx, args, Hash);
        "hmget" -3 Read, ONE => hash::hmget;
        "hmset" -4 Write, ONE => hash::hmset;
        "hrandfield" -2 Read, ONE => |cx, args| members::random(cx, args, Hash);
        "hscan" -3 Read, ONE => |cx, args| scan::members(cx, args, Hash);
        "hset" -4 Write, ONE => hash::hset;
        "hsetnx" 4 Write, ONE => hash::hsetnx;
        "hstrlen" 3 Read, ONE => hash::hstrlen;
        "hvals" 2 Read, ONE => hash::hvals;
    }
    "list" {
        "blmove" 6 Write blocks, TWO => list::lmove;
        "blmpop" -5 Free blocks, Counted(2) => |cx, args| pop::many(cx, &args[2..], Some(&args[1]), List);
        "blpop" -3 Free blocks, BUT_LAST => |cx, args| pop::blocking(cx, args, List, FRONT);
        "brpop" -3 Free blocks, BUT_LAST => |cx, args| pop::blocking(cx, args, List, BACK);
        "brpoplpush" 4 Write blocks, TWO => list::rpoplpush;
        "lindex" 3 Read, ONE => list::lindex;
        "linsert" 5 Write, ONE => list::linsert;
        "llen" 2 Read, ONE => list::llen;
        "lmove" 5 Write, TWO => list::lmove;
        "lmpop" -4 Free, Counted(1) => |cx, args| pop::many(cx, &args[1..], None, List);
        "lpop" -2 Free, ONE => |cx, args| pop::list(cx, args, FRONT);
        "lpos" -3 Read, ONE => list::lpos;
        "lpush" -3 Write, ONE => |cx, args| list::push(cx, &args[1], &args[2..], FRONT);
        "lpushx" -3 Write, ONE => |cx, args| list::pushx(cx, args, FRONT);
        "lrange" 4 Read, ONE => list::lrange;
        "lrem" 4 Free, ONE => list::lrem;
        "lset" 4 Write, ONE => list::lset;
        "ltrim" 4 Free, ONE => list::ltrim;
        "rpop" -2 Free, ONE => |cx, args| pop::list(cx, args, BACK);
        "rpoplpush" 3 Write, TWO => list::rpoplpush;
        "rpush" -3 Write, ONE => |cx, args| list::push(cx, &args[1], &args[2..], BACK);
        "rpushx" -3 Write, ONE => |cx, args| list::pushx(cx, args, BACK);
    }
    "set" {
        "sadd" -3 Write, ONE => set::sadd;
        "scard" 2 Read, ONE => |cx, args| members::length(cx, args, Set);
        "sdiff" -2 Read, ALL => |cx, args| algebra::sets(cx, None, &args[1..], Difference);
        "sdiffstore" -3 Write, ALL => |cx, args| algebra::sets(cx, Some(&args[1]), &args[2..], Difference);
        "sinter" -2 Read, ALL => |cx, args| algebra::sets(cx, None, &args[1..], Intersection);
        "sintercard" -3 Read, Counted(1) => algebra::sintercard;
        "sinterstore" -3 Write, ALL => |cx, args| algebra::sets(cx, Some(&args[1]), &args[2..], Intersection);
        "sismember" 3 Read, ONE => |cx, args| members::contains(cx, args, Set);
        "smembers" 2 Read, ONE => set::smembers;
        "smismember" -3 Read, ONE => set::smismember;
        "smove" 4 Write, TWO => set::smove;
        "spop" -2 Free, ONE => set::spop;
        "srandmember" -2 Read, ONE => |cx, args| members::random(cx, args, Set);
        "srem" -3 Free, ONE => |cx, args| members::remove_many(cx, args, Set);
        "sscan" -3 Read, ONE => |cx, args| scan::members(cx, args, Set);
        "sunion" -2 Read, ALL => |cx, args| algebra::sets(cx, None, &args[1..], Union);
        "sunionstore" -3 Write, ALL => |cx, args| algebra::sets(cx, Some(&args[1]), &args[2..], Union);
    }
    "sorted-set" {
        "bzmpop" -5 Free blocks, Counted(2) => |cx, args| pop::many(cx, &args[2..], Some(&args[1]), Zset);
        "bzpopmax" -3 Free blocks, BUT_LAST => |cx, args| pop::blocking(cx, args, Zset, BACK);
        "bzpopmin" -3 Free blocks, BUT_LAST => |cx, args| pop::blocking(cx, args, Zset, FRONT);
        "zadd" -4 Write, ONE => |cx, args| zset::zadd(cx, args, false);
        "zcard" 2 Read, ONE => |cx, args| members::length(cx, args, Zset);
        "zcount" 4 Read, ONE => |cx, args| zrange::count(cx, args, By::Score);
        "zdiff" -3 Read, Counted(1) => |cx, args| algebra::sorted(cx, args, Difference);
        "zdiffstore" -4 Write, Store => |cx, args| algebra::store_sorted(cx, args, Difference);
        "zincrby" 4 Write, ONE => |cx, args| zset::zadd(cx, args, true);
        "zinter" -3 Read, Counted(1) => |cx, args| algebra::sorted(cx, args, Intersection);
        "zintercard" -3 Read, Counted(1) => algebra::zintercard;
        "zinterstore" -4 Write, Store => |cx, args| algebra::store_sorted(cx, args, Intersection);
        "zlexcount" 4 Read, ONE => |cx, args| zrange::count(cx, args, By::Member);
        "zmpop" -4 Free, Counted(1) => |cx, args| pop::many(cx, &args[1..], None, Zset);
        "zmscore" -3 Read, ONE => zset::zmscore;
        "zpopmax" -2 Free, ONE => |cx, args| pop::sorted(cx, args, BACK);
        "zpopmin" -2 Free, ONE => |cx, args| pop::sorted(cx, args, FRONT);
        "zrandmember" -2 Read, ONE => |cx, args| members::random(cx, args, Zset);
        "zrange" -4 Read, ONE => |cx, args| zrange::range(cx, args, None);
        "zrangebylex" -4 Read, ONE => |cx, args| zrange::range(cx, args, Some((By::Member, FRONT)));
        "zrangebyscore" -4 Read, ONE => |cx, args| zrange::range(cx, args, Some((By::Score, FRONT)));
        "zrangestore" -5 Write, TWO => zrange::store;
        "zrank" -3 Read, ONE => |cx, args| zset::rank(cx, args, FRONT);
        "zrem" -3 Free, ONE => |cx, args| members::remove_many(cx, args, Zset);
        "zremrangebylex" 4 Free, ONE => |cx, args| zrange::remove(cx, args, By::Member);
        "zremrangebyrank" 4 Free, ONE => |cx, args| zrange::remove(cx, args, By::Rank);
        "zremrangebyscore" 4 Free, ONE => |cx, args| zrange::remove(cx, args, By::Score);
        "zrevrange" -4 Read, ONE => |cx, args| zrange::range(cx, args, Some((By::Rank, BACK)));
        "zrevrangebylex" -4 Read, ONE => |cx, args| zrange::range(cx, args, Some((By::Member, BACK)));
        "zrevrangebyscore" -4 Read, ONE => |cx, args| zrange::range(cx, args, Some((By::Score, BACK)));
        "zrevrank" -3 Read, ONE => |cx, args| zset::rank(cx, args, BACK);
        "zscan" -3 Read, ONE => |cx, args| scan::members(cx, args, Zset);
        "zscore" 3 Read, ONE => zset::zscore;
        "zunion" -3 Read, Counted(1) => |cx, args| algebra::sorted(cx, args, Union);
        "zunionstore" -4 Write, Store => |cx, args| algebra::store_sorted(cx, args, Union);
    }
    "geo" {
        "geoadd" -5 Write, ONE => geo::geoadd;
        "geodist" -4 Read, ONE => geo::geodist;
        "geohash" -2 Read, ONE => geo::geohash;
        "geopos" -2 Read, ONE => geo::geopos;
        "georadius" -6 Write, ONE => geo::search::search;
        "georadius_ro" -6 Read, ONE => geo::search::search;
        "georadiusbymember" -5 Write, ONE => geo::search::search;
        "georadiusbymember_ro" -5 Read, ONE => geo::search::search;
        "geosearch" -7 Read, ONE => geo::search::search;
        "geosearchstore" -8 Write, TWO => geo::search::search;
    }
    "stream" {
        "xack" -4 Free, ONE => stream::pending::xack;
        "xadd" -5 Write, ONE => stream::entries::xadd;
        "xautoclaim" -6 Write, ONE => stream::pending::xautoclaim;
        "xclaim" -6 Write, ONE => stream::pending::xclaim;
        "xdel" -3 Free, ONE => stream::entries::xdel;
        "xgroup|create" -5 Write, SECOND => stream::groups::create;
        "xgroup|createconsumer" 5 Write, SECOND => stream::groups::create_consumer;
        "xgroup|delconsumer" 5 Free, SECOND => stream::groups::delete_consumer;
        "xgroup|destroy" 4 Free, SECOND => stream::groups::destroy;
        "xgroup|setid" -5 Write, SECOND => stream::groups::set_id;
        "xinfo|consumers" 4 Read, SECOND => stream::info::consumers;
        "xinfo|groups" 3 Read, SECOND => stream::info::groups;
        "xinfo|stream" -3 Read, SECOND => stream::info::stream;
        "xlen" 2 Read, ONE => stream::entries::xlen;
        "xpending" -3 Read, ONE => stream::pending::xpending;
        "xrange" -4 Read, ONE => |cx, args| stream::entries::xrange(cx, args, FRONT);
        "xread" -4 Read blocks, Streams => stream::read::xread;
        "xreadgroup" -7 Write blocks, Streams => stream::read::xread;
        "xrevrange" -4 Read, ONE => |cx, args| stream::entries::xrange(cx, args, BACK);
        "xsetid" -3 Write, ONE => stream::entries::xsetid;
        "xtrim" -4 Free, ONE => stream::entries::xtrim;
    }
    "pubsub" {
        "psubscribe" -2 Local, NONE;
        "publish" 3 Write, NONE => server::publish;
        "pubsub|channels" -2 Local, NONE;
        "pubsub|numpat" 2 Local, NONE;
        "pubsub|numsub" -2 Local, NONE;
        "pubsub|shardchannels" -2 Local, NONE;
        "pubsub|shardnumsub" -2 Local, NONE;
        "punsubscribe" -1 Local, NONE;
        "spublish" 3 Write, NONE => server::publish;
        "ssubscribe" -2 Local, NONE;
        "subscribe" -2 Local, NONE;
        "sunsubscribe" -1 Local, NONE;
        "unsubscribe" -1 Local, NONE;
    }
    "transactions" {
        "discard" 1 Local, NONE;
        "exec" 1 Local, NONE;
        "multi" 1 Local, NONE;
        "unwatch" 1 Local, NONE;
        "watch" -2 Read, ALL;
    }
    "scripting" {
        "eval" -3 Write, Counted(2);
        "eval_ro" -3 Read, Counted(2);
        "evalsha" -3 Write, Counted(2);
        "evalsha_ro" -3 Read, Counted(2);
        "fcall" -3 Write, Counted(2);
        "fcall_ro" -3 Read, Counted(2);
        "function|delete" 3 Free, NONE;
        "function|flush" -2 Free, NONE;
        "function|list" -2 Read, NONE;
        "function|load" -3 Write, NONE;
        "script|exists" -3 Local, NONE;
        "script|flush" -2 Local, NONE;
        "script|load" 3 Read, NONE;
    }
    "connection" {
        "auth" -2 Local, NONE;
        "client|getname" 2 Local, NONE;
        "client|id" 2 Local, NONE;
        "client|info" 2 Local, NONE;
        "client|kill" -3 Local, NONE;
        "client|list" -2 Local, NONE;
        "client|reply" 3 Local, NONE;
        "client|setinfo" 4 Local, NONE;
        "client|setname" 3 Local, NONE;
        "client|unblock" -3 Local, NONE;
        "echo" 2 Local, NONE => server::ping;
        "hello" -1 Local, NONE;
        "ping" -1 Local, NONE => server::ping;
        "quit" -1 Local, NONE;
        "reset" 1 Local, NONE;
        "select" 2 Local, NONE => server::select;
    }
    "server" {
        "command" -1 Local, NONE;
        "command|count" 2 Local, NONE;
        "command|getkeys" -3 Local, NONE;
        "command|info" -2 Local, NONE;
        "command|list" 2 Local, NONE;
        "config|get" -3 Local, NONE;
        "config|set" -4 Local, NONE;
        "dbsize" 1 Read, NONE => scan::dbsize;
        "flushall" -1 Free, NONE => scan::flushall;
        "flushdb" -1 Free, NONE => scan::flushdb;
        "info" -1 Local, NONE => server::info;
        "role" 1 Local, NONE;
        "time" 1 Local, NONE => server::time;
    }
    "cluster" {
        "asking" 1 Local, NONE;
        "cluster|info" 2 Local, NONE;
        "cluster|keyslot" 3 Local, NONE;
        "cluster|myid" 2 Local, NONE;
        "cluster|nodes" 2 Local, NONE;
        "cluster|shards" 2 Local, NONE;
        "cluster|slots" 2 Local, NONE;
        "readonly" 1 Local, NONE;
        "readwrite" 1 Local, NONE;
    }
}

/// `None` stands for a command with subcommands.
static BY_NAME: LazyLock<HashMap<&'static [u8], Option<&'static Spec>>> = LazyLock::new(|| {
    let containers = COMMANDS
        .iter()
        .filter_map(|spec| Some((spec.name.split_once('|')?.0.as_bytes(), None)));
    COMMANDS
        .iter()
        .map(|spec| (spec.name.as_bytes(), Some(spec)))
        .chain(containers)
        .collect()
});

/// Finds a command's row, and checks the number of its words, which must not be 0.
///
/// # Errors
/// Those of Redis for an unknown command or subcommand, and for a wrong number of arguments.
pub fn find(words: &[Bytes]) -> Result<&'static Spec> {
    let mut buffer = [0; 32];
    let name = &mut buffer[..words[0].len().min(32)];
    name.iter_mut()
        .zip(&words[0][..])
        .for_each(|(lower, byte)| *lower = byte.to_ascii_lowercase());
    let spec = match (
        BY_NAME.get(&*name).filter(|_| !name.contains(&b'|')),
        words.get(1),
    ) {
        (Some(Some(spec)), _) => *spec,
        (Some(None), None) => COMMANDS
            .iter()
            .find(|spec| spec.name.as_bytes() == name)
            .ok_or_else(|| Error::arity(&lower(name)))?,
        (Some(None), Some(second)) => {
            match BY_NAME.get(format!("{}|{}", lower(name), lower(second)).as_bytes()) {
                Some(Some(spec)) => *spec,
                _ => {
                    return fail(format!(
                        "unknown subcommand '{}'. Try {} HELP.",
                        shown(second),
                        shown(name).to_uppercase()
                    ));
                }
            }
        }
        (None, _) => {
            let mut listed = String::new();
            for word in &words[1..] {
                let Some(room @ 1..) = 128usize.checked_sub(listed.len()) else {
                    break;
                };
                listed += &format!("'{:.room$}' ", shown(word));
            }
            return fail(format!(
                "unknown command '{}', with args beginning with: {listed}",
                shown(&words[0])
            ));
        }
    };
    let count = words.len() as i64;
    if count == spec.arity || spec.arity < 0 && count >= -spec.arity {
        Ok(spec)
    } else {
        Err(Error::arity(spec.name))
    }
}
