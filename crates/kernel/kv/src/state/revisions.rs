//! Keeps a shard from giving out versions again after a part of its history is lost.
//!
//! Nobody knows how far the lost writes have counted. But no shard writes `VERSIONS_PER_MS` values
//! in each millisecond, so no revision gets ahead of the time multiplied by that number. The new
//! history begins there.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, Table};

use crate::{ShardHead, View, effect};

/// Versions stay below this, so that the numbers of Lua and JSON hold them exactly.
pub(crate) const VERSIONS_END: u64 = 1 << 53;
const VERSIONS_PER_MS: u64 = 1000;
/// The year 2184. A clock that is wrong by centuries must leave versions for later writes.
const TIMED_MAX: u64 = VERSIONS_END / 4 * 3;
/// The least distance by which the revision leaps if the clock is behind it.
const LEAP: u64 = 1 << 32;
/// The key in `TABLE_META` of a revision that the shard's leaders must not stay below, big-endian.
const FLOOR_KEY: Bytes = Bytes::from_static(b"revision_floor");

/// Returns a revision above all that lost writes may have had, given the highest one that is known.
pub fn above_lost_writes(known: u64, now_ms: u64) -> u64 {
    let by_time = now_ms.saturating_mul(VERSIONS_PER_MS);
    let capped = by_time.min(TIMED_MAX);
    if capped > known {
        return capped;
    }

    // The clock is behind the known revision, so the revision leaps instead. The time still tells
    // two restores of one backup apart.
    known.saturating_add(LEAP + by_time % LEAP)
}

/// Returns the effect that makes later leaders count on from at least this revision. It is for a
/// log entry that is written without a leader, and so without knowing the head that the entries
/// before it store.
pub fn floor_effect(revision: u64) -> Effect {
    effect::put(
        Table::Meta,
        FLOOR_KEY,
        Bytes::copy_from_slice(&revision.to_be_bytes()),
    )
}

/// Loads the head with which a leader begins: the stored one, with its revision raised to that of
/// the last [`floor_effect`].
pub fn head_for_leader(view: &dyn View) -> Result<ShardHead, Failure> {
    let head = ShardHead::load(view)?;
    let Some(stored) = view.get(Table::Meta, &FLOOR_KEY)? else {
        return Ok(head);
    };
    let floor = stored[..]
        .try_into()
        .map_err(|_| Failure::corrupt("the shard's stored minimum key version is malformed"))?;
    Ok(ShardHead {
        revision: head.revision.max(u64::from_be_bytes(floor)),
        ..head
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON_MS: u64 = 1_767_268_800_000;

    #[test]
    fn each_new_history_begins_above_the_last_one_and_below_2_to_the_53() {
        let first = above_lost_writes(7, NOON_MS);
        assert!(
            above_lost_writes(7, NOON_MS + 1000) > first + 999_999,
            "the same backup again, after a busy second"
        );
        for now_ms in [0, NOON_MS - 86_400_000, NOON_MS, u64::MAX] {
            let second = above_lost_writes(first, now_ms);
            let third = above_lost_writes(second, now_ms);
            assert!(
                first + LEAP <= second && second + LEAP <= third && third < VERSIONS_END / 8 * 7,
                "at {now_ms}"
            );
        }
        assert_ne!(above_lost_writes(first, 5), above_lost_writes(first, 6));
    }
}
