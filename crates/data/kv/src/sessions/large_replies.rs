//! Bounds the large replies that a shard keeps for each user.
//!
//! Anybody can make up client ids, so a limit for each session bounds nothing. The shard therefore
//! lists each user's large replies, and drops the oldest ones to make room. Their sessions still
//! know that the requests took effect, so a retry fails with `REQUEST_ID_EXPIRED` and never runs
//! again. Refusing new requests instead would shut out a user whose clients are too short-lived to
//! acknowledge anything.
//!
//! | key in `TABLE_SESSIONS` | value |
//! | --- | --- |
//! | `04` · hash of the user | the list |
//! | `05` · minute · hash of the user | empty: the index by which idle lists are found |
//!
//! A list may name replies that are gone already. Version 0.1 ignores these keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, Table};
use prost::Message;
use sha2::{Digest, Sha256};

use super::{layout, put, remove};
use crate::sweep::{Budget, first_keys};
use crate::{Transaction, effect};

/// Smaller replies are not listed, so that everyday requests pay nothing for the lists.
pub(super) const LARGE_FROM_BYTES: usize = 2048;
/// Maximum number of replies in one list.
const REPLIES_MAX: usize = 1024;
/// One list has room for this many times `call_reply_bytes`.
const FULL_REPLIES_MAX: u64 = 4;
const USER_HASH_BYTES: usize = 12;

#[derive(Clone, PartialEq, Message)]
struct List {
    /// When the last reply was added.
    #[prost(uint64, tag = "1")]
    minute: u64,
    /// From the oldest to the newest.
    #[prost(message, repeated, tag = "2")]
    replies: Vec<Listed>,
}

#[derive(Clone, PartialEq, Message)]
struct Listed {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(uint64, tag = "2")]
    bytes: u64,
}

fn load(tx: &Transaction<'_>, user_hash: &[u8]) -> Result<Option<List>, Failure> {
    tx.read(Table::Sessions, &layout::list_key(user_hash))?
        .map(decode)
        .transpose()
}

fn decode(stored: Bytes) -> Result<List, Failure> {
    List::decode(stored)
        .map_err(|error| Failure::internal(format!("a list of large replies: {error}")))
}

/// Returns the effects that give an empty shard the lists in these `TABLE_SESSIONS`.
pub(super) fn merge(tables: &[&BTreeMap<Bytes, Bytes>]) -> Result<Vec<Effect>, Failure> {
    let mut lists = BTreeMap::<&[u8], List>::new();
    let prefix = layout::list_key(&[]);
    for (key, stored) in tables.iter().copied().flatten() {
        let Some(user_hash) = key.strip_prefix(&prefix[..]) else {
            continue;
        };
        let List {
            minute,
            mut replies,
        } = decode(stored.clone())?;
        let merged = lists.entry(user_hash).or_default();
        // Both halves of a split have the lists from before it.
        replies.retain(|listed| !merged.replies.contains(listed));
        merged.replies.append(&mut replies);
        merged.minute = merged.minute.max(minute);
    }
    let effects = lists.into_iter().flat_map(|(user_hash, list)| {
        let index = effect::put(
            Table::Sessions,
            layout::idle_list_key(list.minute, user_hash),
            Bytes::new(),
        );
        [
            index,
            effect::put(
                Table::Sessions,
                layout::list_key(user_hash),
                list.encode_to_vec().into(),
            ),
        ]
    });
    Ok(effects.collect())
}

/// Lists a reply that was just stored under `key`, and drops as many of the user's earlier ones as
/// necessary. The replies with keys from `acknowledged.0` up to `acknowledged.1` are no longer
/// needed.
pub(super) fn add(
    tx: &mut Transaction<'_>,
    user: &[u8],
    (key, bytes): (Bytes, usize),
    acknowledged: (Bytes, Bytes),
) -> Result<(), Failure> {
    let hash = Sha256::digest(user);
    let minute = layout::minute(tx.now_ms());
    let user_hash = &hash[..USER_HASH_BYTES];
    let earlier = load(tx, user_hash)?;
    if earlier.as_ref().is_none_or(|list| list.minute != minute) {
        if let Some(list) = &earlier {
            remove(tx, layout::idle_list_key(list.minute, user_hash));
        }
        tx.write_unlimited(
            Table::Sessions,
            layout::idle_list_key(minute, user_hash),
            Some(Bytes::new()),
        );
    }
    let mut replies = earlier.unwrap_or_default().replies;
    replies.retain(|listed| listed.key != key);
    let acknowledged = acknowledged.0..acknowledged.1;
    // The session removes only a few acknowledged replies at a time, and the others must not stay
    // without being listed.
    replies
        .extract_if(.., |listed| acknowledged.contains(&listed.key))
        .for_each(|listed| remove(tx, listed.key));

    let limit = FULL_REPLIES_MAX * tx.limits().call_reply_bytes as u64;
    let mut total = bytes as u64;
    let fits = |listed: &&Listed| {
        total += listed.bytes;
        total <= limit
    };
    let dropped = replies.len()
        - replies
            .iter()
            .rev()
            .take(REPLIES_MAX - 1)
            .take_while(fits)
            .count();
    replies
        .drain(..dropped)
        .for_each(|listed| remove(tx, listed.key));
    replies.push(Listed {
        key,
        bytes: bytes as u64,
    });
    put(tx, layout::list_key(user_hash), &List { minute, replies });
    Ok(())
}

/// Removes the lists to which nothing was added since before a minute, with their replies, as far
/// as the budget allows. Returns whether some are left.
pub(super) fn sweep(
    tx: &mut Transaction<'_>,
    budget: &mut Budget,
    first_busy_minute: u64,
) -> Result<bool, Failure> {
    let start = layout::idle_list_key(0, &[]);
    let end = layout::idle_list_key(first_busy_minute, &[]);
    for index_key in first_keys(tx, Table::Sessions, &start, Some(&end), budget.candidates())? {
        if !budget.allows(tx) {
            return Ok(true);
        }
        let user_hash = index_key.slice(start.len()..);
        for listed in load(tx, &user_hash)?.unwrap_or_default().replies {
            remove(tx, listed.key);
        }
        remove(tx, layout::list_key(&user_hash));
        remove(tx, index_key);
        budget.spend();
    }
    Ok(false)
}
