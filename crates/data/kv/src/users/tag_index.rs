//! The tag index lists each user's keys that have their hash tag after their first byte, such as
//! `orders/{ada}`. [`crate::tables::tag_keys`] has its layout.
//!
//! Invariants:
//! - Each entry names a stored key, which may have expired or been erased. The [`Transaction`] that
//!   removes the key also removes the entry.
//! - Once the head calls the index complete, each readable key of that form has an entry.
//! - A shard has no index before feature level 4, since version 0.3 would not maintain it.

use bytes::Bytes;
use cirrus_proto::feature_level::{ClusterLevel, KEYS_AND_CALLS};
use cirrus_proto::internal::v1::{BackfillTagIndex, Done, Table, TagIndexState};
use cirrus_proto::{Failure, Reason};

use crate::{ShardHead, Transaction};

/// Spares a shard the backfill if it has never had a key.
#[inline]
pub fn begin_if_empty(head: &mut ShardHead, level: impl FnOnce() -> ClusterLevel) {
    if head.revision == 0 && level().has_reached(KEYS_AND_CALLS) {
        head.tag_index = TagIndexState::Complete;
    }
}

/// Fails with NOT_READY unless the index lacks no key.
pub(super) fn require(head: &ShardHead) -> Result<(), Failure> {
    if head.has_tag_index() {
        return Ok(());
    }
    let message = "the shard is still indexing its users' keys after the upgrade; retry later";
    Err(Failure::new(Reason::NotReady, message))
}

/// Takes one step of the backfill.
pub(crate) fn backfill(
    command: &BackfillTagIndex,
    transaction: &mut Transaction<'_>,
) -> Result<Done, Failure> {
    if transaction.head().tag_index == TagIndexState::Unspecified {
        transaction.head_mut().tag_index = TagIndexState::Building;
    }

    for key in &command.keys {
        // The key may have been deleted since the sender has read it.
        if transaction.read(Table::Data, key)?.is_some() {
            transaction.write_tag_entry(key, Some(Bytes::new()));
        }
    }

    if command.is_last {
        transaction.head_mut().tag_index = TagIndexState::Complete;
    }
    Ok(Done {})
}
