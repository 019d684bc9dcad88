//! All commands. Dispatch, routing, rights, COMMAND and the list in the documentation come from
//! these rows.
//!
//! ```text
//! "blpop" -3 Free blocks, BUT_LAST => pop::blocking(List, Front);
//!  │       │ │    │       │           └─ its function, if it has one, and any further parameters
//!  │       │ │    │       └─ where its keys are
//!  │       │ │    └─ present if it may wait for other clients
//!  │       │ └─ its `Kind`
//!  │       └─ its number of words, with the name; if negative, the least number
//!  └─ its name, or `command|subcommand`
//! ```

use std::sync::LazyLock;

use bytes::Bytes;
use cirrus_proto::v1::ValueType::{Hash, List, Set, Zset};
use hashbrown::HashMap;

use crate::arguments::{lower, shown};
use crate::commands::algebra::Operator::{Difference, Intersection, Union};
use crate::commands::expiry::TimeForm::{Milliseconds, Seconds, UnixMilliseconds, UnixSeconds};
use crate::commands::geo::search::Command;
use crate::commands::zrange::By;
use crate::commands::*;
use crate::ranks::End::{Back, Front};
use crate::spec::Keys::{Counted, Range, Store, Streams};
use crate::{Error, Keys, Kind, Result, Spec, fail};

const NONE: Keys = Keys::None;
const ONE: Keys = Range(1, 1, 1);
const TWO: Keys = Range(1, 2, 1);
const ALL: Keys = Range(1, -1, 1);
const SECOND: Keys = Range(2, 2, 1);
const BUT_LAST: Keys = Range(1, -2, 1);

/// Only this much of a name is looked up. Every command's is shorter.
const NAME_BYTES_MAX: usize = 32;
/// The error for an unknown command lists about this much of its arguments.
const LISTED_BYTES_MAX: usize = 128;

/// Turns the end of a row into its [`Spec::run`]. Parameters follow the context and the arguments.
macro_rules! run {
    () => {
        None
    };
    ($($function:ident)::+) => {
        Some($($function)::+)
    };
    ($($function:ident)::+ ($($parameter:expr),+)) => {
        Some(|context, arguments| $($function)::+(context, arguments, $($parameter),+))
    };
}

macro_rules! table {
    ($(
        $group:literal {$(
            $name:literal $arity:literal $kind:ident $($blocks:ident)?, $keys:expr
            $(=> $($function:ident)::+ $(($($parameter:expr),+))?)?;
        )*}
    )*) => {
        /// All commands, by group.
        pub static COMMANDS: &[Spec] = &[$($(Spec {
            name: $name,
            arity: $arity,
            kind: Kind::$kind,
            keys: $keys,
            blocks: !stringify!($($blocks)?).is_empty(),
            group: $group,
            run: run!($($($function)::+ $(($($parameter),+))?)?),
        },)*)*];
    };
}

table! {
    "string" {
        "append" 3 Write, ONE => string::append;
        "decr" 2 Write, ONE => string::add(-1);
        "decrby" 3 Write, ONE => string::decrby;
        "get" 2 Read, ONE => string::get;
        "getdel" 2 Free, ONE => string::getdel;
        "getex" -2 Free, ONE => string::getex;
        "getrange" 4 Read, ONE => string::getrange;
        "getset" 3 Write, ONE => string::getset;
        "incr" 2 Write, ONE => string::add(1);
        "incrby" 3 Write, ONE => string::incrby;
        "incrbyfloat" 3 Write, ONE => string::incrbyfloat;
        "lcs" -3 Read, TWO => lcs::lcs;
        "mget" -2 Read, ALL => string::mget;
        "mset" -3 Write, Range(1, -1, 2) => string::mset;
        "msetnx" -3 Write, Range(1, -1, 2) => string::msetnx;
        "psetex" 4 Write, ONE => string::setex(Milliseconds);
        "set" -3 Write, ONE => string::set;
        "setex" 4 Write, ONE => string::setex(Seconds);
        "setnx" 3 Write, ONE => string::msetnx;
        "setrange" 4 Write, ONE => string::setrange;
        "strlen" 2 Read, ONE => string::strlen;
        "substr" 4 Read, ONE => string::getrange;
    }
    "bitmap" {
        "bitcount" -2 Read, ONE => bitmap::bitcount;
        "bitfield" -2 Write, ONE => bitmap::bitfield;
        "bitfield_ro" -2 Read, ONE => bitmap::bitfield_ro;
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
        "expire" -3 Free, ONE => expiry::expire(Seconds);
        "expireat" -3 Free, ONE => expiry::expire(UnixSeconds);
        "expiretime" 2 Read, ONE => expiry::ttl(UnixSeconds);
        "keys" 2 Read, NONE => scan::keys;
        "move" 3 Write, ONE => key::move_to_database;
        "object|encoding" 3 Read, SECOND => key::encoding;
        "persist" 2 Free, ONE => expiry::persist;
        "pexpire" -3 Free, ONE => expiry::expire(Milliseconds);
        "pexpireat" -3 Free, ONE => expiry::expire(UnixMilliseconds);
        "pexpiretime" 2 Read, ONE => expiry::ttl(UnixMilliseconds);
        "pttl" 2 Read, ONE => expiry::ttl(Milliseconds);
        "randomkey" 1 Read, NONE => scan::randomkey;
        "rename" 3 Write, TWO => key::rename;
        "renamenx" 3 Write, TWO => key::renamenx;
        "restore" -4 Write, ONE => dump::restore;
        "scan" -2 Read, NONE => scan::scan;
        "sort" -2 Write, ONE => sort::sort;
        "sort_ro" -2 Read, ONE => sort::sort_ro;
        "touch" -2 Read, ALL => key::exists;
        "ttl" 2 Read, ONE => expiry::ttl(Seconds);
        "type" 2 Read, ONE => key::value_type;
        "unlink" -2 Free, ALL => key::del;
        "wait" 3 Local, NONE => server::wait;
    }
    "hash" {
        "hdel" -3 Free, ONE => members::remove_many(Hash);
        "hexists" 3 Read, ONE => members::contains(Hash);
        "hget" 3 Read, ONE => hash::hget;
        "hgetall" 2 Read, ONE => hash::hgetall;
        "hincrby" 4 Write, ONE => hash::hincrby;
        "hincrbyfloat" 4 Write, ONE => hash::hincrbyfloat;
        "hkeys" 2 Read, ONE => hash::hkeys;
        "hlen" 2 Read, ONE => members::length(Hash);
        "hmget" -3 Read, ONE => hash::hmget;
        "hmset" -4 Write, ONE => hash::hmset;
        "hrandfield" -2 Read, ONE => members::random(Hash);
        "hscan" -3 Read, ONE => scan::members(Hash);
        "hset" -4 Write, ONE => hash::hset;
        "hsetnx" 4 Write, ONE => hash::hsetnx;
        "hstrlen" 3 Read, ONE => hash::hstrlen;
        "hvals" 2 Read, ONE => hash::hvals;
    }
    "list" {
        "blmove" 6 Write blocks, TWO => list::lmove;
        "blmpop" -5 Free blocks, Counted(2) => pop::many_blocking(List);
        "blpop" -3 Free blocks, BUT_LAST => pop::blocking(List, Front);
        "brpop" -3 Free blocks, BUT_LAST => pop::blocking(List, Back);
        "brpoplpush" 4 Write blocks, TWO => list::rpoplpush;
        "lindex" 3 Read, ONE => list::lindex;
        "linsert" 5 Write, ONE => list::linsert;
        "llen" 2 Read, ONE => list::llen;
        "lmove" 5 Write, TWO => list::lmove;
        "lmpop" -4 Free, Counted(1) => pop::many(List);
        "lpop" -2 Free, ONE => pop::list(Front);
        "lpos" -3 Read, ONE => list::lpos;
        "lpush" -3 Write, ONE => list::push(Front);
        "lpushx" -3 Write, ONE => list::pushx(Front);
        "lrange" 4 Read, ONE => list::lrange;
        "lrem" 4 Free, ONE => list::lrem;
        "lset" 4 Write, ONE => list::lset;
        "ltrim" 4 Free, ONE => list::ltrim;
        "rpop" -2 Free, ONE => pop::list(Back);
        "rpoplpush" 3 Write, TWO => list::rpoplpush;
        "rpush" -3 Write, ONE => list::push(Back);
        "rpushx" -3 Write, ONE => list::pushx(Back);
    }
    "set" {
        "sadd" -3 Write, ONE => set::sadd;
        "scard" 2 Read, ONE => members::length(Set);
        "sdiff" -2 Read, ALL => algebra::sets(Difference);
        "sdiffstore" -3 Write, ALL => algebra::store_sets(Difference);
        "sinter" -2 Read, ALL => algebra::sets(Intersection);
        "sintercard" -3 Read, Counted(1) => algebra::sintercard;
        "sinterstore" -3 Write, ALL => algebra::store_sets(Intersection);
        "sismember" 3 Read, ONE => members::contains(Set);
        "smembers" 2 Read, ONE => set::smembers;
        "smismember" -3 Read, ONE => set::smismember;
        "smove" 4 Write, TWO => set::smove;
        "spop" -2 Free, ONE => set::spop;
        "srandmember" -2 Read, ONE => members::random(Set);
        "srem" -3 Free, ONE => members::remove_many(Set);
        "sscan" -3 Read, ONE => scan::members(Set);
        "sunion" -2 Read, ALL => algebra::sets(Union);
        "sunionstore" -3 Write, ALL => algebra::store_sets(Union);
    }
    "sorted-set" {
        "bzmpop" -5 Free blocks, Counted(2) => pop::many_blocking(Zset);
        "bzpopmax" -3 Free blocks, BUT_LAST => pop::blocking(Zset, Back);
        "bzpopmin" -3 Free blocks, BUT_LAST => pop::blocking(Zset, Front);
        "zadd" -4 Write, ONE => zset::zadd;
        "zcard" 2 Read, ONE => members::length(Zset);
        "zcount" 4 Read, ONE => zrange::count(By::Score);
        "zdiff" -3 Read, Counted(1) => algebra::sorted(Difference);
        "zdiffstore" -4 Write, Store => algebra::store_sorted(Difference);
        "zincrby" 4 Write, ONE => zset::zincrby;
        "zinter" -3 Read, Counted(1) => algebra::sorted(Intersection);
        "zintercard" -3 Read, Counted(1) => algebra::zintercard;
        "zinterstore" -4 Write, Store => algebra::store_sorted(Intersection);
        "zlexcount" 4 Read, ONE => zrange::count(By::Member);
        "zmpop" -4 Free, Counted(1) => pop::many(Zset);
        "zmscore" -3 Read, ONE => zset::zmscore;
        "zpopmax" -2 Free, ONE => pop::sorted(Back);
        "zpopmin" -2 Free, ONE => pop::sorted(Front);
        "zrandmember" -2 Read, ONE => members::random(Zset);
        "zrange" -4 Read, ONE => zrange::zrange;
        "zrangebylex" -4 Read, ONE => zrange::range(By::Member, Front);
        "zrangebyscore" -4 Read, ONE => zrange::range(By::Score, Front);
        "zrangestore" -5 Write, TWO => zrange::store;
        "zrank" -3 Read, ONE => zset::rank(Front);
        "zrem" -3 Free, ONE => members::remove_many(Zset);
        "zremrangebylex" 4 Free, ONE => zrange::remove(By::Member);
        "zremrangebyrank" 4 Free, ONE => zrange::remove(By::Rank);
        "zremrangebyscore" 4 Free, ONE => zrange::remove(By::Score);
        "zrevrange" -4 Read, ONE => zrange::range(By::Rank, Back);
        "zrevrangebylex" -4 Read, ONE => zrange::range(By::Member, Back);
        "zrevrangebyscore" -4 Read, ONE => zrange::range(By::Score, Back);
        "zrevrank" -3 Read, ONE => zset::rank(Back);
        "zscan" -3 Read, ONE => scan::members(Zset);
        "zscore" 3 Read, ONE => zset::zscore;
        "zunion" -3 Read, Counted(1) => algebra::sorted(Union);
        "zunionstore" -4 Write, Store => algebra::store_sorted(Union);
    }
    "geo" {
        "geoadd" -5 Write, ONE => geo::geoadd;
        "geodist" -4 Read, ONE => geo::geodist;
        "geohash" -2 Read, ONE => geo::geohash;
        "geopos" -2 Read, ONE => geo::geopos;
        "georadius" -6 Write, ONE => geo::search::search(Command::Radius);
        "georadius_ro" -6 Read, ONE => geo::search::search(Command::RadiusReadOnly);
        "georadiusbymember" -5 Write, ONE => geo::search::search(Command::RadiusByMember);
        "georadiusbymember_ro" -5 Read, ONE => geo::search::search(Command::RadiusByMemberReadOnly);
        "geosearch" -7 Read, ONE => geo::search::search(Command::Search);
        "geosearchstore" -8 Write, TWO => geo::search::search(Command::SearchStore);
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
        "xrange" -4 Read, ONE => stream::entries::xrange(Front);
        "xread" -4 Read blocks, Streams => stream::read::xread;
        "xreadgroup" -7 Write blocks, Streams => stream::read::xread;
        "xrevrange" -4 Read, ONE => stream::entries::xrange(Back);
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
        "memory|usage" -3 Read, SECOND => memory::usage;
        "role" 1 Local, NONE;
        "time" 1 Read, NONE => server::time;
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

/// What a name stands for.
#[derive(Clone, Copy)]
enum Entry {
    Command(&'static Spec),
    /// A command with subcommands, whose rows are named `command|subcommand`.
    Container,
}

static BY_NAME: LazyLock<HashMap<&'static [u8], Entry>> = LazyLock::new(|| {
    let mut entries = HashMap::new();
    for spec in COMMANDS {
        entries.insert(spec.name.as_bytes(), Entry::Command(spec));
    }

    // Containers come second, since one that also has a row of its own must replace that entry.
    for spec in COMMANDS {
        if let Some((container, _)) = spec.name.split_once('|') {
            entries.insert(container.as_bytes(), Entry::Container);
        }
    }
    entries
});

/// Finds a command's row, and checks the number of its words, which must not be 0.
///
/// # Errors
/// Those of Redis for an unknown command or subcommand, and for a wrong number of arguments.
pub fn find(words: &[Bytes]) -> Result<&'static Spec> {
    let mut buffer = [0; NAME_BYTES_MAX];
    let name = lower_into(&mut buffer, &words[0]);

    // A subcommand cannot be called by the name of its row.
    if name.contains(&b'|') {
        return Err(unknown_command(words));
    }

    let spec = match BY_NAME.get(name) {
        Some(Entry::Command(spec)) => *spec,
        Some(Entry::Container) => match words.get(1) {
            Some(subcommand) => find_subcommand(name, subcommand)?,
            None => find_bare_container(name)?,
        },
        None => return Err(unknown_command(words)),
    };

    if !spec.accepts_word_count(words.len()) {
        return Err(Error::arity(spec.name));
    }
    Ok(spec)
}

/// Returns as much of a name as fits the buffer, in lower case. Unlike [`lower`], it allocates
/// nothing.
fn lower_into<'a>(buffer: &'a mut [u8], name: &[u8]) -> &'a [u8] {
    let length = name.len().min(buffer.len());
    for (lowered, byte) in buffer.iter_mut().zip(name) {
        *lowered = byte.to_ascii_lowercase();
    }
    &buffer[..length]
}

fn find_subcommand(container: &[u8], subcommand: &[u8]) -> Result<&'static Spec> {
    let name = format!("{}|{}", lower(container), lower(subcommand));
    match BY_NAME.get(name.as_bytes()) {
        Some(Entry::Command(spec)) => Ok(spec),
        Some(Entry::Container) | None => fail(format!(
            "unknown subcommand '{}'. Try {} HELP.",
            shown(subcommand),
            shown(container).to_uppercase()
        )),
    }
}

/// Finds the row of a container that also works without a subcommand, as COMMAND does.
fn find_bare_container(name: &[u8]) -> Result<&'static Spec> {
    let spec = COMMANDS.iter().find(|spec| spec.name.as_bytes() == name);
    spec.ok_or_else(|| Error::arity(&lower(name)))
}

fn unknown_command(words: &[Bytes]) -> Error {
    let mut listed = String::new();
    for word in &words[1..] {
        if listed.len() >= LISTED_BYTES_MAX {
            break;
        }
        let room = LISTED_BYTES_MAX - listed.len();
        listed += &format!("'{:.room$}' ", shown(word));
    }

    let name = shown(&words[0]);
    Error::new(format!(
        "unknown command '{name}', with args beginning with: {listed}"
    ))
}
