//! Commands over all keys. Apart from the counts, they go page by page, so they hold up no shard,
//! and are not atomic.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::internal::v1::{CountKeys, KeyCount, RedisExecute};
use cirrus_proto::v1::{KeyValuePair, RedisUnit, ScanRequest, SlotRange};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::flush_mode;
use cirrus_redis_commands::{Error, Reply, ScanOptions, names, pattern, request};
use futures::future::try_join_all;

use crate::command::Command;
use crate::matching;
use crate::session::Session;

const PAGE_KEYS: usize = 1000;
const DELETED_AT_ONCE: usize = 250;
const SHARDS_COUNTED_AT_ONCE: usize = 16;
const LISTED_BYTES_MAX: usize = 64 << 20;

/// Whether this node runs a command that is not in a transaction.
pub(crate) fn runs_here(session: &Session, name: &str) -> bool {
    match name {
        "keys" | "dbsize" | "flushdb" | "flushall" => true,
        "scan" | "randomkey" => session.is_cluster(),
        _ => false,
    }
}

/// The stored keys with a prefix, in some slots.
struct Walk<'s> {
    session: &'s Session,
    prefix: Bytes,
    slots: Vec<SlotRange>,
    /// Where the next page begins; `None` after the last one.
    next: Option<Bytes>,
}

impl<'s> Walk<'s> {
    /// Begins a walk over the keys that start with `prefix` and the literal beginning of `glob`.
    /// The caller must still match them against `glob`. In a Redis Cluster, it has this node's
    /// slots.
    async fn new(session: &'s Session, prefix: &[u8], glob: &[u8]) -> Result<Self, Error> {
        matching::check_length(glob)?;
        let slots = if session.is_cluster() {
            let topology = &session.service.topology;
            topology.own_slots(session.backend()).await?
        } else {
            vec![SlotRange::ALL]
        };

        let prefix = names::stored(prefix, pattern::literal_prefix(glob));
        Ok(Walk::within(session, prefix, slots))
    }

    fn within(session: &'s Session, prefix: Bytes, slots: Vec<SlotRange>) -> Self {
        Walk {
            session,
            next: Some(prefix.clone()),
            prefix,
            slots,
        }
    }

    /// Reads up to `count` keys, and returns those that belong to the walk. So a page may be empty
    /// although more follow.
    async fn page(&mut self, count: usize) -> Result<Option<Vec<KeyValuePair>>, Failure> {
        let Some(start) = self.next.take() else {
            return Ok(None);
        };

        // One further key tells where the next page begins.
        let request = ScanRequest {
            start,
            prefix: self.prefix.clone(),
            limit: count as u64 + 1,
            keys_only: true,
            ..ScanRequest::default()
        };
        let mut pairs = self.session.backend().scan(request).await?;
        self.next = pairs.get(count).map(|pair| pair.key.clone());
        pairs.truncate(count);

        pairs.retain(|pair| self.includes(&pair.key));
        Ok(Some(pairs))
    }

    fn includes(&self, key: &[u8]) -> bool {
        !key.starts_with(names::FUNCTIONS) && self.slots.iter().any(|range| range.has_key(key))
    }
}

/// Runs a command for which [`runs_here`] holds.
pub(crate) async fn run(session: &Session, command: &Command) -> Result<Reply, Error> {
    let arguments = command.arguments();
    match command.spec.name {
        "keys" => keys(session, &arguments[0]).await,
        "scan" => scan(session, ScanOptions::parse(arguments, true)?).await,
        "randomkey" => random_key(session).await,
        "flushdb" => flush(session, vec![session.prefix.clone()], arguments).await,
        "flushall" => flush(session, all_prefixes(session), arguments).await,
        _ => database_size(session).await,
    }
}

/// `DBSIZE`
async fn database_size(session: &Session) -> Result<Reply, Error> {
    let count = count_keys(session, &session.prefix).await?;
    Ok(count.keys.into())
}

/// Counts a database's keys. In a Redis Cluster, only those in this node's slots.
async fn count_keys(session: &Session, prefix: &Bytes) -> Result<KeyCount, Failure> {
    let backend = session.backend();
    let ranges = if session.is_cluster() {
        session.service.topology.own_slots(backend).await?
    } else {
        vec![SlotRange::of_key(prefix)]
    };

    let mut total = KeyCount::default();
    for chunk in ranges.chunks(SHARDS_COUNTED_AT_ONCE) {
        let mut requests = Vec::new();
        for slots in chunk {
            requests.push(backend.count_keys(CountKeys {
                prefix: prefix.clone(),
                slots: Some(*slots),
            }));
        }
        for count in try_join_all(requests).await? {
            total += count;
        }
    }
    Ok(total)
}

/// `RANDOMKEY` in a Redis Cluster. It chooses from the first page that has any keys.
async fn random_key(session: &Session) -> Result<Reply, Error> {
    let mut walk = Walk::new(session, &session.prefix, b"").await?;
    while let Some(pairs) = walk.page(PAGE_KEYS).await? {
        if !pairs.is_empty() {
            let index = rand::random_range(0..pairs.len());
            return Ok(Reply::from(&pairs[index].key));
        }
    }
    Ok(Reply::Null)
}

/// `KEYS pattern`
async fn keys(session: &Session, glob: &[u8]) -> Result<Reply, Error> {
    let mut walk = Walk::new(session, &session.prefix, glob).await?;
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut reservation = Reservation::default();

    while let Some(pairs) = walk.page(PAGE_KEYS).await? {
        for key in names_that_match(session, &pairs, glob).await {
            bytes += key.len() + size_of::<Reply>();
            found.push(Reply::Bulk(key));
        }

        Failure::check_size(Reason::ResultTooLarge, "reply", bytes, LISTED_BYTES_MAX)?;
        session.backend().reserve(&mut reservation, bytes)?;
    }
    Ok(Reply::Array(found))
}

/// Returns the keys that match a pattern, without the session's prefix.
async fn names_that_match(session: &Session, pairs: &[KeyValuePair], glob: &[u8]) -> Vec<Bytes> {
    let name = |pair: &KeyValuePair| Bytes::copy_from_slice(&pair.key[session.prefix.len()..]);
    let names = pairs.iter().map(name).collect();
    matching::filter_names(session.backend(), names, glob).await
}

/// `SCAN` in a Redis Cluster.
async fn scan(session: &Session, options: ScanOptions<'_>) -> Result<Reply, Error> {
    let backend = session.backend();
    let cursors = &session.service.cursors;

    // A continued scan keeps the slots with which it began. If a slot has moved meanwhile, the
    // client may have finished scanning its new master, and would miss its keys.
    let mut walk = Walk::new(session, b"", options.pattern).await?;
    if let Some((next, slots)) = cursors.lock().get(options.cursor, &walk.prefix) {
        walk.next = Some(next);
        walk.slots = slots;
    }

    let count = options.count.min(PAGE_KEYS);
    let mut pairs = walk.page(count).await?.unwrap_or_default();
    pairs.retain(|pair| options.wants(pair.value_type()));

    let cursor = match walk.next {
        Some(next) => cursors
            .lock()
            .add(backend.tenant(), &next, walk.slots, backend.now_ms()),
        None => 0,
    };
    let keys = names_that_match(session, &pairs, options.pattern).await;
    Ok(Reply::pair(cursor.to_string(), Reply::array(keys)))
}

/// Returns the prefixes of all databases that the session can select.
pub(crate) fn all_prefixes(session: &Session) -> Vec<Bytes> {
    match names::database_of(&session.prefix) {
        Some(_) => (0..names::DATABASES).map(names::database_prefix).collect(),
        None => vec![session.prefix.clone()],
    }
}

/// Returns the lines of INFO's section "Keyspace", for the databases that the caller may read.
/// `None` if there are no such databases.
pub(crate) async fn describe(session: &Session) -> Result<Option<String>, Failure> {
    let mut requests = Vec::new();
    for prefix in all_prefixes(session) {
        if session.backend().may_read_prefix(&prefix) {
            requests.push(describe_database(session, prefix));
        }
    }
    if requests.is_empty() {
        return Ok(None);
    }

    let lines = Vec::from_iter(try_join_all(requests).await?.into_iter().flatten());
    Ok(Some(lines.join("\n")))
}

/// Returns a database's line in INFO. An empty one has none.
async fn describe_database(session: &Session, prefix: Bytes) -> Result<Option<String>, Failure> {
    let count = count_keys(session, &prefix).await?;
    if count.keys == 0 {
        return Ok(None);
    }

    let index = names::database_of(&prefix).unwrap_or(0);
    let keys = count.keys;
    let expires = count.expiring_keys;
    let ttl_ms = (count.total_ttl_ms / expires.max(1) as f64) as i64;
    Ok(Some(format!(
        "db{index}:keys={keys},expires={expires},avg_ttl={ttl_ms}"
    )))
}

/// `FLUSHDB` and `FLUSHALL`
async fn flush(session: &Session, prefixes: Vec<Bytes>, options: &[Bytes]) -> Result<Reply, Error> {
    flush_mode(options)?;
    for prefix in prefixes {
        delete_prefix(session, &prefix).await?;
    }
    Ok(Reply::OK)
}

/// In a Redis Cluster, this also deletes the keys of other masters. Leaders move, and a command
/// without keys gets no MOVED, so a client cannot know whether it has asked all of them.
async fn delete_prefix(session: &Session, prefix: &[u8]) -> Result<(), Error> {
    let mut walk = Walk::within(
        session,
        Bytes::copy_from_slice(prefix),
        vec![SlotRange::ALL],
    );
    let mut ranges = Vec::new();
    if session.is_cluster() {
        let shards = session.backend().status().await?.shards;
        ranges.extend(shards.into_iter().flat_map(|shard| shard.slots));
    }

    while let Some(pairs) = walk.page(DELETED_AT_ONCE).await? {
        // The keys in one range of slots have one shard, and so have those of one database.
        let mut by_range = BTreeMap::<_, Vec<Bytes>>::new();
        for KeyValuePair { key, .. } in pairs {
            let range_index = ranges.iter().position(|range| range.has_key(&key));
            by_range.entry(range_index).or_default().push(key);
        }

        for keys in by_range.into_values() {
            delete(session, &keys).await?;
        }
    }
    Ok(())
}

/// Deletes keys of one shard. Each has a unit of its own, since many large values together would
/// exceed a unit's limits.
async fn delete(session: &Session, mut keys: &[Bytes]) -> Result<(), Error> {
    let backend = session.backend();
    while let Some(first) = keys.first() {
        let batch = keys.iter().take(backend.limits().operations);
        let request = RedisExecute {
            key: first.clone(),
            units: batch.map(deletion_of).collect(),
            needs_no_space: true,
            ..RedisExecute::default()
        };
        let results = backend.execute(request, true).await?.results;

        for reply in results.iter().flat_map(|result| &result.replies) {
            if let Some((Reply::Error(text), _)) = Reply::decode(reply) {
                return Err(Error::Reply(text.into()));
            }
        }

        // The leader may have run only the first units.
        keys = &keys[results.len()..];
    }
    Ok(())
}

fn deletion_of(key: &Bytes) -> RedisUnit {
    RedisUnit {
        commands: request::to_bytes(&["DEL".into(), key.clone()]),
        ..RedisUnit::default()
    }
}
