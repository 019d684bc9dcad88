//! The commit records of the transactions whose home this shard is, in `TABLE_META`.
//!
//! | key | value |
//! | --- | --- |
//! | `commit/` + the transaction's id, big-endian | `StoredCommit` |
//!
//! A shard that is split off inherits its parent's records. Their home slot shows that they are not
//! its own.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    CommandRecord, Done, ForgetCommit, Release, Resolution, Resolve, StoredCommit, Table,
};
use cirrus_proto::v1::SlotRange;
use prost::Message as _;

use crate::tables::database_keys::past;
use crate::tables::slot_of;
use crate::{Transaction, View};

/// What all keys begin with.
pub const PREFIX: &[u8] = b"commit/";

fn key(transaction_id: u64) -> Bytes {
    [PREFIX, &transaction_id.to_be_bytes()].concat().into()
}

/// Decodes a record.
pub fn decode(stored: Bytes) -> Result<StoredCommit, Failure> {
    StoredCommit::decode(stored)
        .map_err(|error| Failure::internal(format!("a commit record: {error}")))
}

/// Returns all records.
pub fn all(view: &dyn View) -> Result<Vec<StoredCommit>, Failure> {
    let mut found = Vec::new();
    view.scan(
        Table::Meta,
        PREFIX,
        Some(&past(PREFIX)),
        &mut |_, stored| {
            found.push(Bytes::copy_from_slice(stored));
            ControlFlow::Continue(())
        },
    )?;
    found.into_iter().map(decode).collect()
}

/// Stores the decision to commit.
pub fn store(commit: &StoredCommit, tx: &mut Transaction<'_>) {
    tx.write_unlimited(
        Table::Meta,
        key(commit.transaction_id),
        Some(commit.encode_to_vec().into()),
    );
    tx.head_mut().commit_records += 1;
}

/// Returns the command that finishes a committed transaction in the shard with these slots.
pub fn release_of(commit: &StoredCommit, slots: SlotRange) -> Release {
    let is_there = |write: &&_| slot_of_write(write).is_some_and(|slot| slots.covers(slot));
    Release {
        transaction_id: commit.transaction_id,
        slots: Some(slots),
        tokens: commit
            .receipts
            .iter()
            .map(|receipt| receipt.token)
            .collect(),
        buckets: commit
            .receipts
            .iter()
            .fold(0, |buckets, receipt| buckets | receipt.buckets),
        writes: commit.writes.iter().filter(is_there).cloned().collect(),
        origin: commit.origin.clone().map(|origin| CommandRecord {
            committed_at_ms: commit.committed_at_ms,
            home_slot: commit.home_slot,
            ..origin
        }),
        clock_ms: commit.committed_at_ms,
    }
}

fn slot_of_write(write: &cirrus_proto::internal::v1::Effect) -> Option<SlotRange> {
    slot_of(write.table(), &write.key)
}

/// Looks a record up. Only the executor knows whether a transaction without one is still open.
pub(crate) fn resolve(command: &Resolve, tx: &Transaction<'_>) -> Result<Resolution, Failure> {
    let commit = tx
        .read(Table::Meta, &key(command.transaction_id))?
        .map(decode)
        .transpose()?;
    Ok(Resolution {
        is_open: false,
        commit,
        clock_ms: tx.now_ms(),
    })
}

pub(crate) fn forget(command: &ForgetCommit, tx: &mut Transaction<'_>) -> Result<Done, Failure> {
    let key = key(command.transaction_id);
    if tx.read(Table::Meta, &key)?.is_some() {
        tx.write_unlimited(Table::Meta, key, None);
        tx.head_mut().commit_records = tx.head().commit_records.saturating_sub(1);
    }
    Ok(Done {})
}
