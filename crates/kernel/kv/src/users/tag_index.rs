//! The tag index lists each user's keys that have their hash tag after their first byte, such as
//! `orders/{ada}`, and its databases outside dbfile 0. [`tag_keys`] has its layout.
//!
//! Invariants:
//! - Each entry names a stored key, which may have expired or been erased. The [`Transaction`] that
//!   removes the key also removes the entry.
//! - Once the head calls the index complete, each readable key of that form has an entry.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::internal::v1::{BackfillTagIndex, Done, Table, TagIndexState};
use cirrus_proto::{Failure, Reason};

use crate::tables::tag_keys;
use crate::{ShardHead, Transaction, View, ViewError};

/// Spares a shard the backfill if it has nothing to index.
#[inline]
pub fn begin_if_empty(head: &mut ShardHead, view: &dyn View) {
    let may_be_empty = head.revision == 0 && head.tag_index == TagIndexState::Unspecified;
    if may_be_empty {
        head.tag_index = match is_complete(view, head) {
            Ok(true) => TagIndexState::Complete,
            // The backfill reads the same entries, and reports the failure.
            Ok(false) | Err(_) => TagIndexState::Building,
        };
    }
}

/// Whether the index lacks no key and no database.
///
/// # Errors
/// If the state is unreadable.
pub fn is_complete(view: &dyn View, head: &ShardHead) -> Result<bool, ViewError> {
    if head.tag_index == TagIndexState::Complete {
        return Ok(true);
    }
    if head.revision > 0 {
        return Ok(false);
    }

    // Databases leave no trace in the head.
    let range = tag_keys::indexed_databases();
    let mut is_empty = true;
    view.scan(Table::Objects, &range.start, range.end(), &mut |_, _| {
        is_empty = false;
        ControlFlow::Break(())
    })?;
    Ok(is_empty)
}

/// Fails with NOT_READY unless the index is complete.
pub(super) fn require(view: &dyn View, head: &ShardHead) -> Result<(), Failure> {
    if is_complete(view, head)? {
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
        // The key may have been deleted or given up since the sender has read it.
        let is_given_up = transaction.head().has_given_up(command.table(), key);
        if !is_given_up && transaction.read(command.table(), key)?.is_some() {
            transaction.write_tag_entry(command.table(), key, Some(Bytes::new()));
        }
    }

    if command.is_last {
        transaction.head_mut().tag_index = TagIndexState::Complete;
    }
    Ok(Done {})
}
