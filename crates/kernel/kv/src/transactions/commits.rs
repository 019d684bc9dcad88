//! The commit records of the transactions whose home this shard is, in `TABLE_META`.
//!
//! | key | value |
//! | --- | --- |
//! | `commit/` + the transaction's id, big-endian | `StoredCommit` |
//!
//! A shard that is split off inherits its parent's records. Their home slot shows that they are not
//! its own.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    CommandRecord, Done, Effect, ForgetCommit, LockReceipt, Resolution, Resolve, StoredCommit,
    Table, Unlock,
};
use cirrus_proto::v1::SlotRange;
use prost::Message as _;

use super::locks;
use crate::state::encoding::decode_message;
use crate::tables::database_keys::past;
use crate::tables::{slot_of, written_users};
use crate::{Transaction, View};

/// What all keys begin with.
pub const PREFIX: &[u8] = b"commit/";

/// Maximum size of the names that each unlock of a transaction carries, and that all of them carry
/// together.
const NAMES_BYTES_MAX: usize = 64 << 10;
const ALL_NAMES_BYTES_MAX: usize = 4 << 20;

fn record_key(transaction_id: u64) -> Bytes {
    [PREFIX, &transaction_id.to_be_bytes()].concat().into()
}

/// Decodes a record.
pub fn decode(stored: Bytes) -> Result<StoredCommit, Failure> {
    decode_message(stored, "a commit record")
}

/// Returns all records.
pub fn all(view: &dyn View) -> Result<Vec<StoredCommit>, Failure> {
    let end = past(PREFIX);
    let mut records = Vec::new();
    view.scan(Table::Meta, PREFIX, Some(&end), &mut |_, stored| {
        records.push(Bytes::copy_from_slice(stored));
        ControlFlow::Continue(())
    })?;

    records.into_iter().map(decode).collect()
}

/// Returns the record with which the other shards log their parts of a transaction. It names the
/// users of all parts, unless their names are too large to be sent to each shard that has a lock.
pub fn origin_of(
    record: &CommandRecord,
    home_writes: &[Effect],
    remote_writes: &[Effect],
    receipts: &[LockReceipt],
) -> CommandRecord {
    let mut users = written_users(home_writes.iter().chain(remote_writes));
    let names_bytes: usize = users.iter().map(Bytes::len).sum();
    if names_bytes > NAMES_BYTES_MAX || names_bytes * shard_count(receipts) > ALL_NAMES_BYTES_MAX {
        users.clear();
    }

    CommandRecord {
        written_users: users.into_iter().collect(),
        ..record.clone()
    }
}

/// Returns the number of shards that have given these receipts.
fn shard_count(receipts: &[LockReceipt]) -> usize {
    let slots = receipts.iter().filter_map(|receipt| receipt.slots);
    let first_slots: BTreeSet<u32> = slots.map(|slots| slots.first).collect();
    first_slots.len()
}

/// Stores the decision to commit.
pub fn store(commit: &StoredCommit, transaction: &mut Transaction<'_>) {
    let key = record_key(commit.transaction_id);
    let stored = Bytes::from(commit.encode_to_vec());
    transaction.write_unlimited(Table::Meta, key, Some(stored));
    transaction.head_mut().commit_records += 1;
}

/// Returns the command that finishes a committed transaction in the shard with these slots.
pub fn unlock_of(commit: &StoredCommit, slots: SlotRange) -> Unlock {
    let receipts = commit.receipts.iter();
    let tokens = receipts
        .filter(|receipt| may_be_in(receipt, slots))
        .map(|receipt| receipt.token);
    let writes = commit.writes.iter().filter(|write| lies_in(write, slots));
    let origin = commit.origin.clone().map(|origin| CommandRecord {
        committed_at_ms: commit.committed_at_ms,
        home_slot: commit.home_slot,
        ..origin
    });

    Unlock {
        transaction_id: commit.transaction_id,
        slots: Some(slots),
        tokens: tokens.collect(),
        buckets: locks::buckets_of(&commit.receipts),
        writes: writes.cloned().collect(),
        origin,
        clock_ms: commit.committed_at_ms,
        may_ride: false,
        predecessors: commit.predecessors.clone(),
    }
}

/// Whether the shard with these slots may have a lock. Both halves of a split get its copy.
fn may_be_in(receipt: &LockReceipt, slots: SlotRange) -> bool {
    let locked = receipt.slots.unwrap_or(SlotRange::ALL);
    locked.first <= slots.last && slots.first <= locked.last
}

fn lies_in(write: &Effect, slots: SlotRange) -> bool {
    slot_of(write.table(), &write.key).is_some_and(|slot| slots.covers(slot))
}

/// Answers whether a transaction has committed, by looking up its commit record. `is_open` is
/// always false here: only the executor knows whether a transaction without a record is still open.
pub(crate) fn resolve(
    command: &Resolve,
    transaction: &Transaction<'_>,
) -> Result<Resolution, Failure> {
    let key = record_key(command.transaction_id);
    let commit = transaction
        .read(Table::Meta, &key)?
        .map(decode)
        .transpose()?;

    Ok(Resolution {
        is_open: false,
        commit,
        clock_ms: transaction.now_ms(),
    })
}

/// Deletes those of the records that still exist.
pub(crate) fn forget(
    command: &ForgetCommit,
    transaction: &mut Transaction<'_>,
) -> Result<Done, Failure> {
    for transaction_id in &command.transaction_ids {
        let key = record_key(*transaction_id);
        if transaction.read(Table::Meta, &key)?.is_none() {
            continue;
        }

        transaction.write_unlimited(Table::Meta, key, None);
        let head = transaction.head_mut();
        head.commit_records = head.commit_records.saturating_sub(1);
    }
    Ok(Done {})
}
