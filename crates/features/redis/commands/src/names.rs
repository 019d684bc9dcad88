//! Where Redis's databases, messages and functions are among the keys.
//!
//! | key | holds |
//! | --- | --- |
//! | `{db3}k` | the key `k` of database 3 |
//! | `redis/messages{user}` + a number | a published message. It has expired from the start, so only watchers see it |
//! | `redis/functions{user}` | a hash with the libraries of FUNCTION LOAD |

use bytes::Bytes;
use cirrus_proto::routing::key_of_user;
use sha1::{Digest as _, Sha1};

use crate::arguments::{integer_between, parse_integer};
use crate::{Result, fail};

/// The version of Redis by which libraries choose their commands.
pub const VERSION: &str = "7.0.15";
/// Number of databases.
pub const DATABASES: i64 = 16;
/// What the keys of messages begin with, before their hash tags.
pub const MESSAGES: &[u8] = b"redis/messages";
/// The same for functions.
pub const FUNCTIONS: &[u8] = b"redis/functions";
/// What the prefixes of all databases begin with.
pub const ANY_DATABASE: &[u8] = b"{db";
/// The prefix of database 0, whose user also has the messages and functions of cluster mode.
pub const FIRST_DATABASE: Bytes = Bytes::from_static(b"{db0}");
/// Maximum length of a channel, in bytes.
pub const CHANNEL_BYTES_MAX: usize = 1024;

/// Returns the prefix of a database's keys.
pub fn database_prefix(index: i64) -> Bytes {
    key_of_user(format!("db{index}").as_bytes()).into()
}

/// Returns the database that has this prefix, if there is one.
pub fn database_of(prefix: &[u8]) -> Option<i64> {
    let digits = prefix.strip_prefix(ANY_DATABASE)?.strip_suffix(b"}")?;
    let index = parse_integer(digits)?;
    (0..DATABASES).contains(&index).then_some(index)
}

/// Returns the prefix after a SELECT. One user's Redis, and the whole keyspace, have only
/// database 0.
pub fn select(prefix: &Bytes, index: &[u8]) -> Result<Bytes> {
    let index = integer_between(index, i32::MIN.into(), i32::MAX.into())?;

    let has_databases = database_of(prefix).is_some();
    if has_databases && (0..DATABASES).contains(&index) {
        return Ok(database_prefix(index));
    }
    if index == 0 {
        return Ok(prefix.clone());
    }

    if prefix.is_empty() {
        fail("SELECT is not allowed in cluster mode")
    } else {
        fail("DB index is out of range")
    }
}

/// Returns a key as it is stored.
pub fn stored(prefix: &[u8], key: &[u8]) -> Bytes {
    [prefix, key].concat().into()
}

/// Returns the name of a script.
pub fn sha1_hex(source: &[u8]) -> String {
    cirrus_proto::hex(&Sha1::digest(source))
}
