//! A shard's locks, in `TABLE_META`.
//!
//! They are spread over 64 buckets, each of which is one stored value:
//!
//! | key | value |
//! | --- | --- |
//! | `locks/` + 0 to 62 | `StoredLocks`: the locks on users whose slot leaves this remainder |
//! | `locks/` + 63 | `StoredLocks`: the locks on ranges |
//!
//! [`ShardHead::lock_buckets`](crate::ShardHead::lock_buckets) has a bit for each bucket that
//! exists. Most keys therefore need no lookup even while the shard has locks, and all locks can be
//! listed without a scan. Every `buckets` in this module is such a set of bits.
//!
//! # Example
//!
//! Transaction 7 locks the users `ada` and `max`, and gets the token 41. Then transaction 8 locks
//! `ned`, and gets the token 52. The first lock is stored in two parts, one for each bucket:
//!
//! ```text
//! user  slot  slot % 63      key            parts of locks
//! ada   5938  16             locks/ + 16    transaction 7, token 41, users [ada]
//! max   7870  58             locks/ + 58    transaction 7, token 41, users [max]
//! ned   6295  58                            transaction 8, token 52, users [ned]
//!
//! lock_buckets = 1 << 16 | 1 << 58
//! ```
//!
//! - A read of `{kim}name` (bucket 2) finds its bit clear, and looks nothing up.
//! - A read of `{ann}name` (bucket 58) loads the bucket, does not find its user, and goes on.
//! - A read of `{max}name` waits for transaction 7.
//! - A scan from `a` to `b` waits for both transactions, since they may have written `a{ada}` or
//!   `a{ned}`. A lock on that range, which would go into bucket 63, conflicts with both, too.
//! - The Unlock of transaction 7 names the buckets 16 and 58. It deletes the first, and leaves
//!   only `ned` in the second. Now `lock_buckets = 1 << 58`.
//!
//! # Invariants
//!
//! 1. A bucket is stored exactly if it has a lock, and exactly then is its bit set.
//! 2. A part in the buckets 0 to 62 has only users, and all of them belong to that bucket. A part
//!    in bucket 63 has only ranges. No part is empty.
//! 3. All parts of a lock have the same transaction and token, and lie in the buckets that its
//!    receipt names. So an Unlock need not look in any others.
//! 4. Adding a lock clears no bit. Removing one sets none, and clears only those that it names.
//! 5. No two transactions hold the same user, unless they share a grant. While one holds a range,
//!    no other holds any user. Several may hold ranges. One transaction may hold a user twice, with
//!    different tokens, if a copy of its Lock arrives late.
//!
//! The first four are asserted for what this module writes, but not for what it reads, since stored
//! bytes may be damaged. The fifth is up to the executor, which asks [`against_lock`] before it
//! evaluates a Lock.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{LockReceipt, StoredLock, StoredLocks, Table, Unlock};
use cirrus_proto::routing::slot;
use prost::Message as _;

use super::Footprint;
use crate::state::encoding::decode_message;
use crate::{Transaction, View};

/// What all keys begin with.
pub const PREFIX: &[u8] = b"locks/";
/// The bucket of the locks on ranges. All lower ones have locks on users.
pub(super) const RANGE_BUCKET: u8 = 63;

/// Returns the bucket of a user's lock.
pub(super) fn bucket_of(user: &[u8]) -> u8 {
    (slot(user) % u16::from(RANGE_BUCKET)) as u8
}

/// Whether one of these buckets is the one that would hold a user's lock.
pub fn may_be_locked(user: &[u8], buckets: u64) -> bool {
    has_bucket(buckets, bucket_of(user))
}

/// Whether a set of buckets has this one.
#[inline]
pub(super) fn has_bucket(buckets: u64, bucket: u8) -> bool {
    buckets & bit_of(bucket) != 0
}

/// Returns the buckets in which one of these locks has a part.
pub(super) fn buckets_of(receipts: &[LockReceipt]) -> u64 {
    let mut buckets = 0;
    for receipt in receipts {
        buckets |= receipt.buckets;
    }
    buckets
}

#[inline]
fn bit_of(bucket: u8) -> u64 {
    1 << bucket
}

fn each_bucket(buckets: u64) -> impl Iterator<Item = u8> {
    (0..=RANGE_BUCKET).filter(move |bucket| has_bucket(buckets, *bucket))
}

fn bucket_key(bucket: u8) -> Bytes {
    [PREFIX, &[bucket]].concat().into()
}

/// Decodes a bucket.
pub fn decode(stored: Bytes) -> Result<Vec<StoredLock>, Failure> {
    let bucket: StoredLocks = decode_message(stored, "the stored locks")?;
    Ok(bucket.locks)
}

/// Returns the locks in one bucket.
pub(super) fn load(view: &dyn View, bucket: u8) -> Result<Vec<StoredLock>, Failure> {
    let stored = view.get(Table::Meta, &bucket_key(bucket))?;
    decode(stored.unwrap_or_default())
}

/// Returns the locks in these buckets. A lock on several users may come in several parts.
pub fn all(view: &dyn View, buckets: u64) -> Result<Vec<StoredLock>, Failure> {
    let mut locks = Vec::new();
    for bucket in each_bucket(buckets) {
        locks.extend(load(view, bucket)?);
    }
    Ok(locks)
}

/// Returns the locks whose holders may have written something in this footprint.
pub fn against_read(
    view: &dyn View,
    buckets: u64,
    footprint: &Footprint,
) -> Result<Vec<StoredLock>, Failure> {
    // Any user may have keys in a range. Locks on ranges never matter to a read, since their
    // holders also lock each user that they write.
    if footprint.has_range {
        return all(view, buckets & !bit_of(RANGE_BUCKET));
    }

    let mut user_buckets = 0;
    for user in &footprint.users {
        user_buckets |= bit_of(bucket_of(user));
    }

    let mut locks = all(view, buckets & user_buckets)?;
    locks.retain(|lock| lock.users.iter().any(|user| footprint.users.contains(user)));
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

    // Whoever locks a user may write that user's keys, and those may lie in any range.
    if !footprint.users.is_empty() {
        locks.extend(all(view, buckets & bit_of(RANGE_BUCKET))?);
    }

    locks.retain(|lock| lock.transaction_id != transaction_id);
    Ok(locks)
}

/// Returns the locks of the transactions whose writes must be applied before those of an Unlock.
pub fn against_unlock(
    view: &dyn View,
    buckets: u64,
    unlock: &Unlock,
) -> Result<Vec<StoredLock>, Failure> {
    if unlock.predecessors.is_empty() {
        return Ok(Vec::new());
    }

    let mut locks = all(view, buckets & unlock.buckets)?;
    locks.retain(|lock| unlock.predecessors.contains(&lock.transaction_id));
    Ok(locks)
}

/// Stores a lock, and returns the buckets that have a part of it.
pub(super) fn add(transaction: &mut Transaction<'_>, lock: StoredLock) -> Result<u64, Failure> {
    let buckets_before = transaction.head().lock_buckets;
    let transaction_id = lock.transaction_id;
    let token = lock.token;

    let mut buckets = 0;
    for (bucket, part) in split_by_bucket(lock) {
        debug_assert!(
            belongs_in(&part, bucket),
            "a part of a lock has only what belongs in its bucket, and is not empty"
        );
        debug_assert!(
            part.transaction_id == transaction_id && part.token == token,
            "all parts of a lock have its transaction and its token"
        );

        let mut locks = read_bucket(transaction, bucket)?;
        locks.push(part);
        write_bucket(transaction, bucket, locks);
        buckets |= bit_of(bucket);
    }

    debug_assert_eq!(
        transaction.head().lock_buckets,
        buckets_before | buckets,
        "adding a lock sets the bits that its receipt names, and changes no others"
    );
    Ok(buckets)
}

/// Drops a transaction's locks in these buckets, and returns their tokens.
pub(super) fn remove(
    transaction: &mut Transaction<'_>,
    transaction_id: u64,
    buckets: u64,
) -> Result<Vec<u64>, Failure> {
    let buckets_before = transaction.head().lock_buckets;

    let mut tokens = Vec::new();
    for bucket in each_bucket(buckets & buckets_before) {
        let mut locks = read_bucket(transaction, bucket)?;
        let count_before = locks.len();
        for removed in locks.extract_if(.., |lock| lock.transaction_id == transaction_id) {
            tokens.push(removed.token);
        }
        if locks.len() < count_before {
            write_bucket(transaction, bucket, locks);
        }
    }

    let buckets_after = transaction.head().lock_buckets;
    debug_assert_eq!(
        buckets_after & !buckets_before,
        0,
        "removing a lock sets no bit"
    );
    debug_assert_eq!(
        buckets_after & !buckets,
        buckets_before & !buckets,
        "removing a lock changes only the buckets that are named"
    );
    Ok(tokens)
}

/// Returns the parts of a lock, by bucket.
fn split_by_bucket(mut lock: StoredLock) -> BTreeMap<u8, StoredLock> {
    // What remains of the lock is common to all its parts.
    let users = std::mem::take(&mut lock.users);
    let ranges = std::mem::take(&mut lock.ranges);

    let mut parts = BTreeMap::new();
    for user in users {
        let part = parts
            .entry(bucket_of(&user))
            .or_insert_with(|| lock.clone());
        part.users.push(user);
    }
    if !ranges.is_empty() {
        parts.insert(RANGE_BUCKET, StoredLock { ranges, ..lock });
    }
    parts
}

/// Whether a part of a lock may be stored in this bucket (invariant 2).
fn belongs_in(part: &StoredLock, bucket: u8) -> bool {
    if bucket == RANGE_BUCKET {
        return part.users.is_empty() && !part.ranges.is_empty();
    }
    part.ranges.is_empty()
        && !part.users.is_empty()
        && part.users.iter().all(|user| bucket_of(user) == bucket)
}

/// Like [`load`], but sees the transaction's own writes, and looks up only a bucket that exists.
fn read_bucket(transaction: &Transaction<'_>, bucket: u8) -> Result<Vec<StoredLock>, Failure> {
    if !has_bucket(transaction.head().lock_buckets, bucket) {
        return Ok(Vec::new());
    }
    let stored = transaction.read(Table::Meta, &bucket_key(bucket))?;
    decode(stored.unwrap_or_default())
}

/// Replaces a bucket's locks, and keeps its bit in step.
fn write_bucket(transaction: &mut Transaction<'_>, bucket: u8, locks: Vec<StoredLock>) {
    let stored = if locks.is_empty() {
        transaction.head_mut().lock_buckets &= !bit_of(bucket);
        None
    } else {
        transaction.head_mut().lock_buckets |= bit_of(bucket);
        Some(Bytes::from(StoredLocks { locks }.encode_to_vec()))
    };

    debug_assert_eq!(
        has_bucket(transaction.head().lock_buckets, bucket),
        stored.is_some(),
        "a bucket's bit is set exactly if the bucket is stored"
    );
    transaction.write_unlimited(Table::Meta, bucket_key(bucket), stored);
}

#[cfg(test)]
mod tests {
    use cirrus_proto::limits::Limits;

    use super::*;
    use crate::{MemoryView, ShardHead};

    fn lock(transaction_id: u64, token: u64, users: &[&'static str]) -> StoredLock {
        StoredLock {
            transaction_id,
            token,
            users: users.iter().copied().map(Bytes::from).collect(),
            ..StoredLock::default()
        }
    }

    #[test]
    fn the_example_in_the_module_comment_is_right() {
        let view = MemoryView::new();
        let mut transaction = Transaction::new(&view, ShardHead::default(), &Limits::DEFAULT);

        let buckets = add(&mut transaction, lock(7, 41, &["ada", "max"])).unwrap();
        add(&mut transaction, lock(8, 52, &["ned"])).unwrap();
        assert_eq!(transaction.head().lock_buckets, 1 << 16 | 1 << 58);
        assert_eq!(bucket_of(b"kim"), 2);
        assert_eq!(bucket_of(b"ann"), 58);

        let tokens = remove(&mut transaction, 7, buckets).unwrap();
        assert_eq!(tokens, [41, 41]);
        assert_eq!(transaction.head().lock_buckets, 1 << 58);
        assert_eq!(
            read_bucket(&transaction, 58).unwrap(),
            [lock(8, 52, &["ned"])]
        );
    }
}
