//! A shard's locks, in `TABLE_META`.
//!
//! | key | value |
//! | --- | --- |
//! | `locks/` + 0 to 62 | `StoredLocks`: the locks on users whose slot leaves this remainder |
//! | `locks/` + 63 | `StoredLocks`: the locks on ranges |
//!
//! [`ShardHead::lock_buckets`](crate::ShardHead::lock_buckets) has a bit for each bucket that
//! exists. Most keys therefore need no lookup even while the shard has locks, and all locks can be
//! listed without a scan.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredLock, StoredLocks, Table};
use cirrus_proto::routing::slot;
use prost::Message as _;

use super::Footprint;
use crate::{Transaction, View};

/// What all keys begin with.
pub const PREFIX: &[u8] = b"locks/";
pub(super) const RANGES: u8 = 63;

/// Returns the bucket of a user's lock.
pub(super) fn bucket_of(user: &[u8]) -> u8 {
    (slot(user) % u16::from(RANGES)) as u8
}

/// Whether one of these buckets is the one that would hold a user's lock.
pub(crate) fn may_be_locked(user: &[u8], buckets: u64) -> bool {
    buckets >> bucket_of(user) & 1 == 1
}

fn key(bucket: u8) -> Bytes {
    [PREFIX, &[bucket]].concat().into()
}

fn each(buckets: u64) -> impl Iterator<Item = u8> {
    (0..=RANGES).filter(move |bucket| buckets >> bucket & 1 == 1)
}

/// Decodes a bucket.
pub fn decode(stored: Bytes) -> Result<Vec<StoredLock>, Failure> {
    Ok(StoredLocks::decode(stored)
        .map_err(|error| Failure::internal(format!("the stored locks: {error}")))?
        .locks)
}

pub(super) fn load(view: &dyn View, bucket: u8) -> Result<Vec<StoredLock>, Failure> {
    decode(view.get(Table::Meta, &key(bucket))?.unwrap_or_default())
}

/// Returns the locks in these buckets. A lock on several users may come in several parts.
pub fn all(view: &dyn View, buckets: u64) -> Result<Vec<StoredLock>, Failure> {
    let mut locks = Vec::new();
    for bucket in each(buckets) {
        locks.append(&mut load(view, bucket)?);
    }
    Ok(locks)
}

/// Returns the locks whose holders may have written something in this footprint.
pub fn against_read(
    view: &dyn View,
    buckets: u64,
    footprint: &Footprint,
) -> Result<Vec<StoredLock>, Failure> {
    let of_users = || {
        footprint
            .users
            .iter()
            .fold(0, |buckets, user| buckets | 1 << bucket_of(user))
    };
    let mut locks = all(
        view,
        buckets
            & if footprint.has_range {
                !(1 << RANGES)
            } else {
                of_users()
            },
    )?;
    locks.retain(|lock| {
        footprint.has_range || lock.users.iter().any(|user| footprint.users.contains(user))
    });
    Ok(locks)
}

/// Returns the locks of other transactions that keep this one from locking a footprint.
pub fn against_lock(
    view: &dyn View,
    buckets: u64,
    transaction_id: u64,
    footprint: &Footprint,
) -> Result<Vec<StoredLock>, Failure> {
    let mut locks = against_read(view, buckets, footprint)?;
    if !footprint.users.is_empty() {
        locks.append(&mut all(view, buckets & 1 << RANGES)?);
    }
    locks.retain(|lock| lock.transaction_id != transaction_id);
    Ok(locks)
}

fn change(
    tx: &mut Transaction<'_>,
    bucket: u8,
    change: impl FnOnce(&mut Vec<StoredLock>),
) -> Result<(), Failure> {
    let exists = tx.head().lock_buckets >> bucket & 1 == 1;
    let mut locks = decode(if exists {
        tx.read(Table::Meta, &key(bucket))?.unwrap_or_default()
    } else {
        Bytes::new()
    })?;
    let before = locks.len();
    change(&mut locks);
    if locks.len() != before {
        let buckets = &mut tx.head_mut().lock_buckets;
        *buckets = *buckets & !(1 << bucket) | u64::from(!locks.is_empty()) << bucket;
        let stored = (!locks.is_empty()).then(|| StoredLocks { locks }.encode_to_vec().into());
        tx.write_unlimited(Table::Meta, key(bucket), stored);
    }
    Ok(())
}

/// Stores a lock, and returns the buckets that have a part of it.
pub(super) fn add(tx: &mut Transaction<'_>, mut lock: StoredLock) -> Result<u64, Failure> {
    let mut parts = std::collections::BTreeMap::<u8, StoredLock>::new();
    let users = std::mem::take(&mut lock.users);
    let ranges = std::mem::take(&mut lock.ranges);
    for user in users {
        parts
            .entry(bucket_of(&user))
            .or_insert_with(|| lock.clone())
            .users
            .push(user);
    }
    if !ranges.is_empty() {
        parts.insert(RANGES, StoredLock { ranges, ..lock });
    }
    let buckets = parts
        .keys()
        .fold(0, |buckets, bucket| buckets | 1 << bucket);
    parts
        .into_iter()
        .try_for_each(|(bucket, part)| change(tx, bucket, |locks| locks.push(part)))?;
    Ok(buckets)
}

/// Drops a transaction's locks in these buckets, and returns their tokens.
pub(super) fn remove(
    tx: &mut Transaction<'_>,
    transaction_id: u64,
    buckets: u64,
) -> Result<Vec<u64>, Failure> {
    let mut tokens = Vec::new();
    for bucket in each(buckets & tx.head().lock_buckets) {
        change(tx, bucket, |locks| {
            tokens.extend(
                locks
                    .extract_if(.., |lock| lock.transaction_id == transaction_id)
                    .map(|lock| lock.token),
            );
        })?;
    }
    Ok(tokens)
}
