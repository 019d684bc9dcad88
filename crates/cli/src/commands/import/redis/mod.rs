//! Reads the keys of a running Redis, with ordinary commands. Hosted ones allow nothing else.

mod connection;
mod expiring_fields;
mod unsupported;

use std::collections::VecDeque;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use cirrus_proto::routing::key_of_user;
use cirrus_redis_commands::{Reply, names, request};
use reqwest::Url;

use self::connection::Connection;
use self::expiring_fields::FieldTtls;
use self::unsupported::{HyperLogLogs, warn_of_features};
use super::collections::Collection;
use super::everything::Item;
use super::keys::Pair;
use super::source::{Entry, Progress, Source};
use crate::collection_dump::{Words, dump};
use crate::moments::now_ms;

/// The cursor with which SCAN begins, and which it returns at the end.
const START_CURSOR: &str = "0";
/// About how many keys each step of SCAN returns.
const SCAN_COUNT: &str = "200";
/// The reply to PTTL for a key that does not exist.
const PTTL_NO_KEY: i64 = -2;
/// The reply to TYPE for a key that is no collection.
const STRING_TYPE: &str = "string";

pub(super) struct Redis {
    connection: Connection,
    /// The databases whose scans have not begun.
    waiting_databases: VecDeque<Database>,
    /// The prefix that the keys of the selected database get in Cirrus.
    prefix: Bytes,
    /// Where the scan of the selected database goes on; `None` between databases.
    cursor: Option<Bytes>,
    /// The keys of the scan's last step that have not been returned yet.
    scanned_keys: VecDeque<ScannedKey>,
    /// The number of the last entry.
    number: u64,
    /// The number of keys that Redis reported at the start.
    expected_keys: u64,
    /// True until the server has refused to tell the TTLs of a hash's fields.
    may_have_field_ttls: bool,
    hyperloglogs: HyperLogLogs,
}

/// One of Redis's numbered databases.
struct Database {
    index: i64,
    /// The prefix that its keys get in Cirrus.
    prefix: Bytes,
}

struct ScannedKey {
    /// The reply to TYPE.
    value_type: String,
    /// The key has no prefix yet. Only a string has its value already.
    pair: Pair,
}

impl Redis {
    /// Connects, and chooses the databases to read: the one in the URL, or else all that have keys.
    /// With a `user`, the keys are given to that user.
    pub(super) fn open(url: &str, user: Option<&str>) -> Result<Redis> {
        let url = parse_url(url)?;
        let named_index = database_in_url(&url)?;
        if let Some(user) = user {
            // The name becomes a hash tag, which ends at the first closing brace.
            ensure!(
                !user.is_empty() && !user.contains('}'),
                "--user: must not be empty or contain }}"
            );
        }

        let mut connection = Connection::open(&url)?;
        let info_bytes = connection.call(&["INFO"])?.word().unwrap_or_default();
        let info = String::from_utf8_lossy(&info_bytes);
        warn_of_features(&mut connection, &info)?;

        let mut sizes: Vec<DatabaseSize> = info.lines().filter_map(DatabaseSize::parse).collect();
        let indexes = match named_index {
            Some(index) => {
                sizes.retain(|size| size.index == index);
                vec![index]
            }
            None if info.contains("# Keyspace") => sizes.iter().map(|size| size.index).collect(),
            None => bail!(
                "the Redis server does not list its databases; add a database number to the URL"
            ),
        };

        Ok(Redis {
            connection,
            waiting_databases: assign_prefixes(indexes, user, &info)?,
            prefix: Bytes::new(),
            cursor: None,
            scanned_keys: VecDeque::new(),
            number: 0,
            expected_keys: sizes.iter().map(|size| size.keys).sum(),
            may_have_field_ttls: true,
            hyperloglogs: HyperLogLogs::default(),
        })
    }

    /// Returns the next key of any database, or `None` after the last one.
    fn next_key(&mut self) -> Result<Option<ScannedKey>> {
        loop {
            if let Some(scanned) = self.scanned_keys.pop_front() {
                return Ok(Some(scanned));
            }
            if let Some(cursor) = self.cursor.take() {
                self.scan(cursor)?;
                continue;
            }

            let Some(Database { index, prefix }) = self.waiting_databases.pop_front() else {
                return Ok(None);
            };
            self.connection.call(&["SELECT", &index.to_string()])?;
            self.prefix = prefix;
            self.cursor = Some(START_CURSOR.into());
        }
    }

    /// Takes one step of the scan, and queues the keys that it finds.
    fn scan(&mut self, cursor: Bytes) -> Result<()> {
        let command = ["SCAN".into(), cursor, "COUNT".into(), SCAN_COUNT.into()];
        let reply = self.connection.call(&command)?;
        let [next_cursor, found] = reply.elements() else {
            bail!("the reply to SCAN is malformed; check that the URL names a Redis server")
        };
        let keys: Vec<Bytes> = found.elements().iter().filter_map(Reply::word).collect();

        self.ask_about(&keys)?;
        for key in keys {
            if let Some(scanned) = self.read_replies_about(key)? {
                self.scanned_keys.push_back(scanned);
            }
        }

        self.cursor = next_cursor.word().filter(|cursor| cursor != START_CURSOR);
        Ok(())
    }

    /// Sends TYPE, GET and PTTL for all keys at once, so that they take one round trip.
    fn ask_about(&mut self, keys: &[Bytes]) -> Result<()> {
        let mut commands = Vec::new();
        for key in keys {
            for name in ["TYPE", "GET", "PTTL"] {
                commands.extend_from_slice(&request::to_bytes(&[name.as_bytes(), &key[..]]));
            }
        }
        self.connection.send(&commands)
    }

    /// Reads the replies to TYPE, GET and PTTL for a key. Returns `None` if the key has expired or
    /// was deleted since SCAN found it.
    fn read_replies_about(&mut self, key: Bytes) -> Result<Option<ScannedKey>> {
        let type_reply = self.connection.read()?;
        let get_reply = self.connection.read()?;
        let pttl_reply = self.connection.read()?;

        let (value_type, value, ttl_ms) = match [type_reply, get_reply, pttl_reply] {
            [_, Reply::Null, _] | [_, _, Reply::Integer(PTTL_NO_KEY)] => return Ok(None),
            [_, Reply::Bulk(value), Reply::Integer(ttl_ms)] => {
                (STRING_TYPE.to_owned(), value, ttl_ms)
            }
            // GET fails for a collection, whose elements are read later.
            [Reply::Status(name), _, Reply::Integer(ttl_ms)] if name != STRING_TYPE => {
                (name.escape_ascii().to_string(), Bytes::new(), ttl_ms)
            }
            // The error must not quote the value, which may be large or secret.
            [_, Reply::Bulk(_), pttl_reply] => bail!(
                "key {}: the Redis server sent an unexpected reply to PTTL: {pttl_reply:?}; check \
                 that the Redis account may run this command",
                key.escape_ascii()
            ),
            other => bail!(
                "key {}: the Redis server sent unexpected replies to TYPE, GET and PTTL: \
                 {other:?}; check that the Redis account may run these commands",
                key.escape_ascii()
            ),
        };

        // For a key that never expires, PTTL returns -1, and a pair has 0.
        let expires_at_ms = match u64::try_from(ttl_ms) {
            Ok(ttl_ms) => now_ms() + ttl_ms,
            Err(_) => 0,
        };
        let pair = Pair {
            key,
            value,
            flags: 0,
            expires_at_ms,
        };
        Ok(Some(ScannedKey { value_type, pair }))
    }

    /// Returns the entry for the next key, or `None` after the last one. Fails if no further key
    /// can be read.
    fn next_entry(&mut self) -> Result<Option<Entry<Item>>> {
        let Some(ScannedKey { value_type, pair }) = self.next_key()? else {
            self.hyperloglogs.warn_of_unnamed();
            return Ok(None);
        };

        let content = if value_type == STRING_TYPE {
            let key = names::stored(&self.prefix, &pair.key);
            self.hyperloglogs.note(&key, &pair.value);
            Ok(Item::Key(Pair { key, ..pair }))
        } else {
            self.read_collection(&pair, &value_type)?
        };
        Ok(Some(Entry {
            number: self.number,
            content,
        }))
    }

    /// Reads the elements of a collection. The outer error means that the connection is broken. The
    /// inner one concerns only this key, so the import can go on.
    fn read_collection(&mut self, pair: &Pair, value_type: &str) -> Result<Result<Item, String>> {
        let mut is_connection_broken = false;
        let ask = async |command: Bytes| {
            let reply = self.connection.ask(&command);
            is_connection_broken |= reply.is_err();
            reply
        };
        // `dump` is async for the sake of `cirrus export`. Here, each command blocks this thread.
        let dumped = futures::executor::block_on(dump(&pair.key, value_type, ask));

        let mut commands = match dumped {
            Ok(commands) => commands,
            Err(error) if is_connection_broken => return Err(error),
            Err(error) => return Ok(Err(format!("{}: {error}", pair.key.escape_ascii()))),
        };
        if value_type == "hash" && self.has_field_ttls(&pair.key, &mut commands)? {
            return Ok(Err(format!(
                "{}: some fields of this hash have their own TTL, which Cirrus does not support; \
                 in Redis, move these fields to keys with a TTL, or run HPERSIST or HDEL on them, \
                 and repeat the import",
                pair.key.escape_ascii()
            )));
        }

        let collection = Collection {
            key: names::stored(&self.prefix, &pair.key),
            expires_at_ms: pair.expires_at_ms,
            commands,
        };
        Ok(Ok(Item::Collection(collection)))
    }

    /// See [`expiring_fields::check`].
    fn has_field_ttls(&mut self, key: &Bytes, commands: &mut Vec<Words>) -> Result<bool> {
        if !self.may_have_field_ttls {
            return Ok(false);
        }
        let ask = |words: &[Bytes]| self.connection.ask(&request::to_bytes(words));
        let ttls = expiring_fields::check(key, commands, ask)?;
        self.may_have_field_ttls = ttls != FieldTtls::Unsupported;
        Ok(ttls == FieldTtls::Some)
    }
}

impl Source for Redis {
    type Content = Item;
    const HAS_FIXED_ORDER: bool = false;

    const UNIT: &'static str = "key";

    fn next(&mut self) -> Result<Option<Entry<Item>>, String> {
        self.number += 1;
        self.next_entry().map_err(|error| format!("{error:#}"))
    }

    fn progress(&self) -> Progress {
        Progress {
            position: self.number,
            // Redis may have gained keys since the start, and SCAN may repeat some.
            total: Some(self.expected_keys.max(self.number)),
        }
    }
}

/// Parses the URL of a Redis. The error does not repeat the URL, which may have a password.
fn parse_url(text: &str) -> Result<Url> {
    match Url::parse(text) {
        Ok(url) if matches!(url.scheme(), "redis" | "rediss") => Ok(url),
        _ => bail!(
            "URL: must be redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS"
        ),
    }
}

/// Returns the index of the database that the URL's path names, if it has a path.
fn database_in_url(url: &Url) -> Result<Option<i64>> {
    let path = url.path().trim_matches('/');
    if path.is_empty() {
        return Ok(None);
    }
    let index = path
        .parse::<i64>()
        .context("URL: its path must be the number of a database")?;
    Ok(Some(index))
}

/// What the reply to INFO says about a database.
struct DatabaseSize {
    index: i64,
    keys: u64,
}

impl DatabaseSize {
    /// Parses a line such as `db0:keys=17,expires=2,avg_ttl=0`. Returns `None` for other lines.
    fn parse(line: &str) -> Option<DatabaseSize> {
        let first_field = line.strip_prefix("db")?.split(',').next()?;
        let (index, keys) = first_field.split_once(":keys=")?;
        Some(DatabaseSize {
            index: index.parse().ok()?,
            keys: keys.parse().ok()?,
        })
    }
}

/// Chooses the prefix that the keys of each database get in Cirrus. `info` is the reply to INFO.
fn assign_prefixes(
    indexes: Vec<i64>,
    user: Option<&str>,
    info: &str,
) -> Result<VecDeque<Database>> {
    // Under one prefix, the keys of several databases would overwrite each other.
    if user.is_some() && indexes.len() > 1 {
        bail!(
            "--user requires a single database, but Redis has the databases {indexes:?}; add a \
             database number to the URL"
        );
    }

    let is_redis_cluster = info.contains("cluster_enabled:1");
    let mut databases = VecDeque::new();
    for index in indexes {
        let prefix = match user {
            Some(user) => Bytes::from(key_of_user(user.as_bytes())),
            // The keys of a Redis Cluster keep their own hash tags, which a prefix would override.
            None if is_redis_cluster && index == 0 => Bytes::new(),
            None if is_redis_cluster => bail!(
                "this cluster has keys in database {index}, which would overwrite those of \
                 database 0, because Cirrus's Redis Cluster has only one database; add /0 to the \
                 URL, and import database {index} separately, with /{index} and --user"
            ),
            None if index < names::DATABASES => names::database_prefix(index),
            None => bail!(
                "Cirrus has only {} numbered databases; import database {index} separately, with \
                 --user",
                names::DATABASES
            ),
        };
        databases.push_back(Database { index, prefix });
    }
    Ok(databases)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes_in_cluster(indexes: &[i64], user: Option<&str>) -> Result<Vec<Bytes>> {
        let databases = assign_prefixes(indexes.to_vec(), user, "cluster_enabled:1")?;
        Ok(databases.into_iter().map(|one| one.prefix).collect())
    }

    #[test]
    fn the_databases_of_a_cluster_never_share_a_prefix() -> Result<()> {
        assert_eq!(prefixes_in_cluster(&[0], None)?, [""]);
        assert_eq!(prefixes_in_cluster(&[1], Some("ada"))?, ["{ada}"]);
        for indexes in [&[0, 1][..], &[1]] {
            let outcome = prefixes_in_cluster(indexes, None);
            assert!(outcome.is_err_and(|error| error.to_string().contains("database 1")));
        }
        Ok(())
    }
}
