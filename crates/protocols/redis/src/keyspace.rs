//! Commands over all keys. They go page by page, so they hold up no shard, and are not atomic.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::v1::SlotRange;
use cirrus_proto::v1::{KeyValuePair, RedisExecuteRequest, RedisUnit, ScanRequest};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::flush_mode;
use cirrus_redis_commands::{Error, Reply, ScanOptions, names, pattern, request};

use crate::channels::{check_name, matching};
use crate::command::Command;
use crate::session::Session;

const PAGE_KEYS: usize = 1000;
const DELETED_AT_ONCE: usize = 250;
const LISTED_BYTES_MAX: usize = 64 << 20;

/// Whether this node runs a command that is not in a transaction.
pub(crate) fn runs_here(session: &Session, name: &str) -> bool {
    matches!(name, "keys" | "dbsize" | "flushdb" | "flushall")
        || session.is_cluster() && matches!(name, "scan" | "randomkey")
}

/// The stored keys with a prefix. In a Redis Cluster, only those in this node's slots.
struct Walk<'s> {
    session: &'s Session,
    prefix: Bytes,
    slots: Vec<SlotRange>,
    next: Option<Bytes>,
}

impl<'s> Walk<'s> {
    async fn new(session: &'s Session, prefix: &[u8], glob: &[u8]) -> Result<Self, Error> {
        check_name(glob)?;
        let slots = if session.is_cluster() {
            session
                .service
                .topology
                .own_slots(session.backend())
                .await?
        } else {
            vec![SlotRange::ALL]
        };
        let prefix = names::stored(prefix, pattern::literal_prefix(glob));
        Ok(Walk {
            session,
            next: Some(prefix.clone()),
            prefix,
            slots,
        })
    }

    async fn page(&mut self, count: usize) -> Result<Option<Vec<KeyValuePair>>, Failure> {
        let Some(start) = self.next.take() else {
            return Ok(None);
        };
        let request = ScanRequest {
            start,
            prefix: self.prefix.clone(),
            limit: count as u64 + 1,
            keys_only: true,
            ..Default::default()
        };
        let mut pairs = self.session.backend().scan(request).await?;
        self.next = pairs
            .drain(count.min(pairs.len())..)
            .next()
            .map(|pair| pair.key);
        pairs.retain(|pair| {
            !pair.key.starts_with(names::FUNCTIONS)
                && self.slots.iter().any(|slots| slots.has_key(&pair.key))
        });
        Ok(Some(pairs))
    }
}

pub(crate) async fn run(session: &Session, command: &Command) -> Result<Reply, Error> {
    match command.spec.name {
        "keys" => keys(session, &command.words[1]).await,
        "scan" => scan(session, ScanOptions::parse(&command.words[1..], true)?).await,
        name @ ("flushdb" | "flushall") => {
            flush_mode(&command.words[1..])?;
            for prefix in if name == "flushall" {
                all_prefixes(session)
            } else {
                vec![session.prefix.clone()]
            } {
                flush(session, prefix).await?;
            }
            Ok(Reply::OK)
        }
        name => {
            let mut walk = Walk::new(session, &session.prefix, b"").await?;
            let mut count = 0;
            while let Some(pairs) = walk.page(PAGE_KEYS).await? {
                count += pairs.len();
                if name == "randomkey" && count > 0 {
                    return Ok((&pairs[rand::random_range(0..count)].key).into());
                }
            }
            Ok((name == "dbsize").then_some(count).into())
        }
    }
}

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
        if bytes > LISTED_BYTES_MAX {
            return Err(Failure::too_large(
                Reason::ResultTooLarge,
                "reply",
                bytes,
                LISTED_BYTES_MAX,
            )
            .into());
        }
        session.backend().reserve(&mut reservation, bytes)?;
    }
    Ok(Reply::Array(found))
}

async fn names_that_match(session: &Session, pairs: &[KeyValuePair], glob: &[u8]) -> Vec<Bytes> {
    let keys = pairs
        .iter()
        .map(|pair| Bytes::copy_from_slice(&pair.key[session.prefix.len()..]))
        .collect();
    let glob = Bytes::copy_from_slice(glob);
    matching(session.backend(), keys, |key| [glob.clone(), key]).await
}

/// A scan keeps the slots with which it began, since its client may be done with their new master
/// already.
async fn scan(session: &Session, options: ScanOptions<'_>) -> Result<Reply, Error> {
    let mut walk = Walk::new(session, b"", options.pattern).await?;
    let cursors = &session.service.cursors;
    if let Some((next, slots)) = cursors.lock().get(options.cursor, &walk.prefix) {
        walk.next = Some(next);
        walk.slots = slots;
    }
    let mut pairs = walk
        .page(options.count.min(PAGE_KEYS))
        .await?
        .unwrap_or_default();
    pairs.retain(|pair| options.wants(pair.value_type()));
    let backend = session.backend();
    let cursor = walk.next.map_or(0, |next| {
        cursors
            .lock()
            .add(backend.tenant(), &next, walk.slots, backend.now_ms())
    });
    Ok(Reply::pair(
        cursor.to_string(),
        Reply::array(names_that_match(session, &pairs, options.pattern).await),
    ))
}

fn all_prefixes(session: &Session) -> Vec<Bytes> {
    match names::database_of(&session.prefix) {
        Some(_) => (0..names::DATABASES).map(names::database_prefix).collect(),
        None => vec![session.prefix.clone()],
    }
}

/// Returns the lines of INFO's section "Keyspace".
pub(crate) async fn describe(session: &Session) -> Result<String, Error> {
    let mut lines = Vec::new();
    for (index, prefix) in all_prefixes(session).iter().enumerate() {
        let mut walk = Walk::new(session, prefix, b"").await?;
        let mut keys = 0;
        let mut expires = 0;
        while let Some(pairs) = walk.page(PAGE_KEYS).await? {
            keys += pairs.len();
            expires += pairs.iter().filter(|pair| pair.expires_at_ms != 0).count();
        }
        lines.extend(
            (keys > 0).then(|| format!("db{index}:keys={keys},expires={expires},avg_ttl=0")),
        );
    }
    Ok(lines.join("\n"))
}

async fn flush(session: &Session, prefix: Bytes) -> Result<(), Error> {
    let mut walk = Walk::new(session, &prefix, b"").await?;
    while let Some(pairs) = walk.page(DELETED_AT_ONCE).await? {
        let mut by_shard = BTreeMap::<_, Vec<Bytes>>::new();
        for KeyValuePair { key, .. } in pairs {
            let shard = walk.slots.iter().position(|slots| slots.has_key(&key));
            by_shard.entry(shard).or_default().push(key);
        }
        for keys in by_shard.into_values() {
            delete(session, &keys).await?;
        }
    }
    Ok(())
}

/// Deletes keys of one shard. Each has a unit of its own, since many large values together would
/// exceed a unit's limits.
async fn delete(session: &Session, mut keys: &[Bytes]) -> Result<(), Error> {
    let unit = |key: &Bytes| RedisUnit {
        commands: request::to_bytes(&["DEL".into(), key.clone()]),
        ..Default::default()
    };
    while let Some(first) = keys.first() {
        let units = keys
            .iter()
            .take(session.backend().limits().operations)
            .map(unit)
            .collect();
        let request = RedisExecuteRequest {
            key: first.clone(),
            units,
            needs_no_space: true,
            ..Default::default()
        };
        let results = session.backend().execute(request, true).await?.results;

        for reply in results.iter().flat_map(|result| &result.replies) {
            if let Some((Reply::Error(text), _)) = Reply::decode(reply) {
                return Err(Error::Reply(text.into()));
            }
        }
        keys = &keys[results.len()..];
    }
    Ok(())
}
