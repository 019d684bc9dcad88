//! Bounds the memory that a node's reads without locks need for other shards' data.
//!
//! Transactions that want the same data wait for each other's locks. These reads do not, so each
//! would hold a copy of its own. A small read is not counted. A larger one needs room before each
//! round, and becomes a transaction if there is none.

use cirrus_kv::transactions::answer_bytes_max;
use cirrus_limiter::{Limiter, Reservation, Tenant};
use cirrus_proto::Failure;

const MIB: usize = 1 << 20;
/// What the counted reads of a node may hold together.
const CAPACITY_MIB: usize = 256;
/// A read that is not counted yet asks for one part in this many of a transaction's round.
const SMALL_ROUND_DIVISOR: usize = 8;

/// The room for all of a node's reads, in MiB.
pub(super) struct FetchBudget {
    limiter: Limiter,
}

/// The part of a [`FetchBudget`] that one read holds, until this is dropped.
pub(super) struct FetchRoom<'b> {
    limiter: &'b Limiter,
    tenant: Tenant,
    reservation: Reservation,
}

impl FetchBudget {
    pub(super) fn new() -> Self {
        FetchBudget {
            limiter: Limiter::new("MiB of reads without locks", CAPACITY_MIB),
        }
    }

    /// Returns the room of a read that has fetched nothing yet.
    pub(super) fn room_for(&self, tenant: Tenant) -> FetchRoom<'_> {
        FetchRoom {
            limiter: &self.limiter,
            tenant,
            reservation: Reservation::default(),
        }
    }
}

impl FetchRoom<'_> {
    /// Makes room for the answers of this many shards, beside what the read holds. Returns the size
    /// at which each answer must be cut short, in bytes. Fails like [`Self::resize`].
    pub(super) fn reserve_round(
        &mut self,
        held_bytes: usize,
        shard_count: usize,
    ) -> Result<u64, Failure> {
        if held_bytes < MIB {
            return Ok(answer_bytes_max(shard_count * SMALL_ROUND_DIVISOR));
        }

        let answer_bytes = answer_bytes_max(shard_count);
        self.resize(held_bytes + shard_count * answer_bytes as usize)?;
        Ok(answer_bytes)
    }

    /// Counts this many bytes for the read, in whole MiB. Fails if that is more than before, and
    /// the node or the tenant has no room left.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<(), Failure> {
        self.reservation
            .try_resize(self.limiter, self.tenant, bytes / MIB)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_reads_share_a_bound_and_small_ones_need_no_room() {
        let budget = FetchBudget::new();
        let tenant = Tenant::of_user(b"ada");

        let mut rooms = Vec::new();
        for _ in 0..CAPACITY_MIB {
            let mut room = budget.room_for(tenant);
            if room.reserve_round(24 * MIB, 1).is_ok() {
                rooms.push(room);
            }
        }
        let count = rooms.len();
        assert!((1..=CAPACITY_MIB / 32).contains(&count), "{count} reads");

        let mut small = budget.room_for(tenant);
        assert_eq!(small.reserve_round(0, 1).ok(), Some(MIB as u64));
        assert!(small.resize(MIB - 1).is_ok());
        assert!(small.resize(MIB).is_err());

        drop(rooms);
        assert!(small.resize(MIB).is_ok());
    }
}
