//! The position in a stream of changes: a cursor for each shard, as text.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cirrus_proto::internal::v1::{FollowPosition, LogCursor};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason};
use cirrus_routing::check_cursor;
use prost::Message as _;

/// Enough for the maximum number of shards.
const TEXT_BYTES_MAX: usize = 64 * 1024;

pub(super) fn encode(
    branch: &str,
    cursors: impl Iterator<Item = LogCursor>,
    since_ms: u64,
) -> String {
    let position = FollowPosition {
        branch: branch.to_owned(),
        cursors: cursors.collect(),
        since_ms,
    };
    BASE64_URL_SAFE_NO_PAD.encode(position.encode_to_vec())
}

/// Reads a position of this branch. Its cursors must cover `needed` without overlapping, or changes
/// would be lost or doubled.
pub(super) fn decode(
    text: &str,
    branch: &str,
    needed: SlotRange,
) -> Result<FollowPosition, Failure> {
    let invalid = |problem: &str| Failure::invalid_field("position", problem);
    if text.len() > TEXT_BYTES_MAX {
        return Err(invalid(&format!(
            "has {} bytes, the limit is {TEXT_BYTES_MAX}",
            text.len()
        )));
    }
    let Some(mut position) = parse(text) else {
        return Err(invalid(
            "is not a position that a watch has returned; pass the position unchanged",
        ));
    };
    if position.branch != branch {
        let text = "the position belongs to another cluster, or predates a restore or a recovery; \
                    read the data again, and start a new watch";
        return Err(Failure::new(Reason::HistoryPurged, text));
    }
    position.cursors.iter().try_for_each(check_cursor)?;

    let overlaps = |slots: SlotRange| slots.first <= needed.last && needed.first <= slots.last;
    let cursors = &mut position.cursors;
    cursors.retain(|cursor| cursor.slots.is_some_and(overlaps));
    cursors.sort_by_key(|cursor| slots_of(cursor).first);
    if !cover_without_overlap(cursors, needed) {
        return Err(invalid(
            "comes from a watch with another prefix or user, and does not cover all required \
             shards; resume with the original prefix or user",
        ));
    }
    Ok(position)
}

/// Returns `None` if a text is no position. Every real one names its branch.
fn parse(text: &str) -> Option<FollowPosition> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
    let position = FollowPosition::decode(&bytes[..]).ok()?;
    (!position.branch.is_empty()).then_some(position)
}

fn slots_of(cursor: &LogCursor) -> SlotRange {
    cursor.slots.unwrap_or_default()
}

/// Whether cursors, sorted by their slots, have each needed slot exactly once.
fn cover_without_overlap(cursors: &[LogCursor], needed: SlotRange) -> bool {
    let (Some(first), Some(last)) = (cursors.first(), cursors.last()) else {
        return false;
    };
    let is_unbroken = cursors
        .windows(2)
        .all(|pair| slots_of(&pair[0]).last + 1 == slots_of(&pair[1]).first);
    let covered = SlotRange {
        first: slots_of(first).first,
        last: slots_of(last).last,
    };
    is_unbroken && covered.covers(needed)
}

/// A fuzz target (crates/tools/fuzz).
#[doc(hidden)]
pub fn fuzz_position(bytes: &[u8]) {
    let branch = FollowPosition::decode(bytes).unwrap_or_default().branch;
    drop(decode(
        &BASE64_URL_SAFE_NO_PAD.encode(bytes),
        &branch,
        SlotRange::ALL,
    ));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::SHARDS_MAX;
    use cirrus_proto::internal::v1::StoredFence;

    use super::*;

    #[test]
    fn a_position_in_the_largest_cluster_is_accepted() {
        // A shard that writes 10,000 entries a second takes over a century to get this far.
        const INDEX: u64 = 1 << 45;
        let cursor = |shard_id| LogCursor {
            shard_id,
            index: INDEX,
            fence: Some(StoredFence {
                term: 1 << 20,
                sequence: INDEX,
            }),
            slots: Some(SlotRange::at_founding(shard_id, SHARDS_MAX)),
            clock_ms: 4_000_000_000_000,
            commands_read: 0,
        };

        let text = encode("a", (1..=SHARDS_MAX).map(cursor), 0);
        let position = decode(&text, "a", SlotRange::ALL).unwrap();
        assert_eq!(position.cursors.len(), SHARDS_MAX as usize);
    }

    #[test]
    fn a_position_only_serves_its_own_branch_and_slots() {
        let cursor = |shard_id| LogCursor {
            shard_id,
            slots: Some(SlotRange::at_founding(shard_id, 3)),
            ..Default::default()
        };
        let text = |shard_ids: &[u32]| encode("a", shard_ids.iter().copied().map(cursor), 0);
        assert_eq!(
            decode(&text(&[3, 1, 2]), "a", SlotRange::ALL)
                .unwrap()
                .cursors
                .len(),
            3
        );
        assert_eq!(
            decode(&text(&[1, 2, 3]), "a", SlotRange { first: 9, last: 9 })
                .unwrap()
                .cursors,
            [cursor(1)]
        );
        assert_eq!(
            decode(&text(&[1, 2, 3]), "b", SlotRange::ALL)
                .unwrap_err()
                .reason,
            Reason::HistoryPurged
        );
        let endless = encode(
            "a",
            [LogCursor {
                index: u64::MAX,
                slots: Some(SlotRange::ALL),
                ..cursor(1)
            }]
            .into_iter(),
            0,
        );
        for wrong in [
            text(&[1, 3]),
            text(&[1, 2]),
            text(&[1, 2, 2, 3]),
            text(&[]),
            endless,
            "?".to_owned(),
            "A".repeat(70_000),
        ] {
            assert_eq!(
                decode(&wrong, "a", SlotRange::ALL).unwrap_err().reason,
                Reason::InvalidField
            );
        }
    }
}
