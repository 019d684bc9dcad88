//! Bounds the large replies that a shard keeps for each user.
//!
//! Anybody can make up client ids, so a limit for each session bounds nothing. The shard therefore
//! lists each user's large replies, and drops the oldest ones to make room. Their sessions still
//! know that the requests have run, so a retry fails with `REQUEST_ID_EXPIRED` and never runs
//! again. Refusing new requests instead would shut out a user whose clients are too short-lived to
//! acknowledge anything. So would counting these replies towards the user's quota.
//!
//! | key in `TABLE_SESSIONS` | value |
//! | --- | --- |
//! | `04` · hash of the user | the list |
//! | `05` · minute · hash of the user | empty: the index by which idle lists are found |
//!
//! A list may name replies that are gone already.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, Table};
use prost::Message;
use sha2::{Digest, Sha256};

use super::{layout, put, remove};
use crate::state::encoding::decode_message;
use crate::sweep::{Budget, first_keys};
use crate::{Transaction, effect};

/// Smaller replies are not listed, so that everyday requests pay nothing for the lists.
pub(super) const LARGE_FROM_BYTES: usize = 2048;
/// Maximum number of replies in one list.
const REPLIES_MAX: usize = 1024;
/// One list has room for this many times `call_reply_bytes`.
const FULL_REPLIES_MAX: u64 = 4;
const USER_HASH_BYTES: usize = 12;

/// One user's large replies.
#[derive(Clone, PartialEq, Message)]
struct List {
    /// When the last reply was added.
    #[prost(uint64, tag = "1")]
    minute: u64,
    /// From the oldest to the newest.
    #[prost(message, repeated, tag = "2")]
    replies: Vec<Listed>,
}

/// The key and the size of a large reply.
#[derive(Clone, PartialEq, Message)]
struct Listed {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(uint64, tag = "2")]
    bytes: u64,
}

fn load(transaction: &Transaction<'_>, user_hash: &[u8]) -> Result<Option<List>, Failure> {
    let stored = transaction.read(Table::Sessions, &layout::list_key(user_hash))?;
    stored.map(decode).transpose()
}

fn decode(stored: Bytes) -> Result<List, Failure> {
    decode_message(stored, "a stored list of large responses")
}

/// Returns the effects that give an empty shard the lists in these `TABLE_SESSIONS`.
pub(super) fn merge(tables: &[&BTreeMap<Bytes, Bytes>]) -> Result<Vec<Effect>, Failure> {
    let mut lists = BTreeMap::<&[u8], List>::new();
    let prefix = layout::list_key(&[]);
    for (key, stored) in tables.iter().copied().flatten() {
        let Some(user_hash) = key.strip_prefix(&prefix[..]) else {
            continue;
        };
        let mut list = decode(stored.clone())?;
        let merged = lists.entry(user_hash).or_default();
        // Both halves of a split have the lists from before it.
        list.replies
            .retain(|listed| !merged.replies.contains(listed));
        merged.replies.append(&mut list.replies);
        merged.minute = merged.minute.max(list.minute);
    }

    let mut effects = Vec::new();
    for (user_hash, list) in lists {
        let index_key = layout::idle_list_key(list.minute, user_hash);
        effects.push(effect::put(Table::Sessions, index_key, Bytes::new()));

        let list_key = layout::list_key(user_hash);
        let encoded = list.encode_to_vec().into();
        effects.push(effect::put(Table::Sessions, list_key, encoded));
    }
    Ok(effects)
}

/// Lists a reply of `bytes` that was just stored under `key`, and drops as many of the user's
/// earlier ones as necessary. The replies with keys in `acknowledged` are no longer needed.
pub(super) fn add(
    transaction: &mut Transaction<'_>,
    user: &[u8],
    key: Bytes,
    bytes: usize,
    acknowledged: Range<Bytes>,
) -> Result<(), Failure> {
    let user_hash = &Sha256::digest(user)[..USER_HASH_BYTES];
    let minute = layout::minute(transaction.now_ms());
    let earlier = load(transaction, user_hash)?;

    let previous_minute = earlier.as_ref().map(|list| list.minute);
    if previous_minute != Some(minute) {
        if let Some(previous_minute) = previous_minute {
            remove(
                transaction,
                layout::idle_list_key(previous_minute, user_hash),
            );
        }
        let index_key = layout::idle_list_key(minute, user_hash);
        transaction.write_unlimited(Table::Sessions, index_key, Some(Bytes::new()));
    }

    let mut replies = earlier.unwrap_or_default().replies;
    replies.retain(|listed| listed.key != key);

    // The session removes only a few acknowledged replies at a time, and the others must not stay
    // without being listed.
    for listed in replies.extract_if(.., |listed| acknowledged.contains(&listed.key)) {
        remove(transaction, listed.key);
    }

    let added = Listed {
        key,
        bytes: bytes as u64,
    };
    let limit_bytes = FULL_REPLIES_MAX * transaction.limits().call_reply_bytes as u64;
    let dropped = replies.len() - count_fitting(&replies, &added, limit_bytes);
    for listed in replies.drain(..dropped) {
        remove(transaction, listed.key);
    }

    replies.push(added);
    put(
        transaction,
        layout::list_key(user_hash),
        &List { minute, replies },
    );
    Ok(())
}

/// Returns how many of the newest replies fit into a list together with `added`.
fn count_fitting(replies: &[Listed], added: &Listed, limit_bytes: u64) -> usize {
    let mut total_bytes = added.bytes;
    let mut count = 0;
    for listed in replies.iter().rev().take(REPLIES_MAX - 1) {
        total_bytes += listed.bytes;
        if total_bytes > limit_bytes {
            break;
        }
        count += 1;
    }
    count
}

/// Removes the lists to which nothing was added since before a minute, with their replies, as far
/// as the budget allows. Returns whether some are left.
pub(super) fn sweep(
    transaction: &mut Transaction<'_>,
    budget: &mut Budget,
    first_busy_minute: u64,
) -> Result<bool, Failure> {
    let start = layout::idle_list_key(0, &[]);
    let end = layout::idle_list_key(first_busy_minute, &[]);
    let candidates = budget.candidates();
    let index_keys = first_keys(transaction, Table::Sessions, &start, &end, candidates)?;

    for index_key in index_keys {
        if !budget.allows(transaction) {
            return Ok(true);
        }

        // `start` is a key without a hash, so the hash begins at its length.
        let user_hash = index_key.slice(start.len()..);
        let list = load(transaction, &user_hash)?.unwrap_or_default();
        for listed in list.replies {
            remove(transaction, listed.key);
        }
        remove(transaction, layout::list_key(&user_hash));
        remove(transaction, index_key);
        budget.spend();
    }
    Ok(false)
}
