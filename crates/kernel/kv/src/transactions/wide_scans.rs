//! Divides a scan of all users' keys among the shards, so that what it fetches depends on what it
//! visits, and not on their number.
//!
//! At first, each shard sends its *share* of one page, and says at which key it has stopped. A run
//! gets as far as the nearest of these boundaries. If it wants more, the nearer half of the shards
//! go on from theirs:
//!
//! ```text
//!                              the run stops here   the horizon
//! shard 3  ════════════════════╡ up to 512 KiB ····┊
//! shard 1  ════════════════════════════╡ 256 KiB ··┊
//! shard 4  ════════════════════════════════════════╡ not asked
//! shard 2  ══════════════════════════════════════════════╡ not asked
//! ```
//!
//! Keys that are spread by their hash need about a share from each shard. Neighbouring keys with
//! one hash tag are all in one shard, and so is a large value. So a shard may send the more, the
//! nearer it is. The next run cannot pass the *horizon*, so only the share applies beyond it.
//!
//! Invariant: each round moves the nearest boundary, whatever the sizes of the values.

use bytes::Bytes;
use cirrus_proto::internal::v1::{RemoteRead, ScanAllowance};
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::SlotRange;

/// The shares of all slots add up to 1 MiB, which is a page of a scan.
const SHARE_BYTES_PER_SLOT: usize = 64;
/// What the nearest shard may send. The second nearest may send a half of it, the next a third, and
/// so on.
const NEAREST_BYTES_MAX: u64 = 512 << 10;

/// The boundary from which on a transaction does not know the keys of some slots.
pub(super) struct Unread {
    pub(super) slots: SlotRange,
    pub(super) boundary: Bytes,
}

/// What to ask the shards with some slots for.
pub(super) struct NextRead {
    pub(super) unread: Unread,
    pub(super) allowance: ScanAllowance,
}

/// Plans the next round of a scan that begins at the boundary `start`. The nearest boundary is
/// always part of it.
pub(super) fn next_reads(
    direction: Direction,
    start: &[u8],
    mut unread: Vec<Unread>,
) -> Vec<NextRead> {
    let has_not_begun = |unread: &Unread| unread.boundary == start;
    if unread.iter().any(has_not_begun) {
        return unread
            .into_iter()
            .filter(has_not_begun)
            .map(begin)
            .collect();
    }

    unread.sort_by(|one, other| direction.compare_boundaries(&one.boundary, &other.boundary));
    let asked_count = unread.len().div_ceil(2);
    let horizon = match unread.get(asked_count) {
        Some(first_not_asked) => first_not_asked.boundary.clone(),
        None => Bytes::new(),
    };
    unread.truncate(asked_count);

    let mut reads = Vec::with_capacity(asked_count);
    for (rank, unread) in (1..).zip(unread) {
        let allowance = ScanAllowance {
            needs_first_pair: rank == 1,
            bytes_max: NEAREST_BYTES_MAX / rank,
            horizon: horizon.clone(),
        };
        reads.push(NextRead { unread, allowance });
    }
    reads
}

/// Returns the first read of some slots, in which each shard sends its share.
fn begin(unread: Unread) -> NextRead {
    // Only one shard can have the key at the beginning of the range.
    let allowance = ScanAllowance {
        needs_first_pair: true,
        ..ScanAllowance::default()
    };
    NextRead { unread, allowance }
}

/// Whether a shard sends the pair with this key, with which its answer to `read` would have
/// `total_bytes`.
pub(super) fn allows(
    allowance: &ScanAllowance,
    read: &RemoteRead,
    key: &[u8],
    total_bytes: usize,
) -> bool {
    let slots = read.slots.unwrap_or(SlotRange::ALL);
    let slot_count = slots.last.saturating_sub(slots.first) as usize + 1;
    if total_bytes <= slot_count * SHARE_BYTES_PER_SLOT {
        return true;
    }

    let direction = Direction::from_reverse(read.reverse);
    let boundary = direction.boundary_before(key);
    let is_first_pair = boundary == direction.first_boundary(&read.key, read.end.as_deref());
    if is_first_pair && allowance.needs_first_pair {
        return true;
    }

    let horizon = &allowance.horizon;
    let is_before_horizon =
        horizon.is_empty() || direction.compare_boundaries(&boundary, horizon).is_lt();
    is_before_horizon && total_bytes as u64 <= allowance.bytes_max
}
