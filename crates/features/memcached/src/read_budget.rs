//! Bounds the memory for the values that a node's gets read ahead.
//!
//! A value's size is only known once it is in memory, and the values from another node or from the
//! disk arrive at the same time. So each read reserves room for the largest value before it begins.

use cirrus_limiter::{Limiter, Reservation, Tenant};

/// The room for all of a node's reads ahead, in bytes. It is separate from the room for buffers,
/// so that a reservation, which is mostly left unused, never gets a request refused.
pub(crate) struct ReadBudget {
    limiter: Limiter,
}

/// The part of a [`ReadBudget`] that one get holds, until this is dropped.
#[derive(Default)]
pub(crate) struct ReadRoom {
    pub(crate) read_count: usize,
    reservation: Reservation,
}

impl ReadBudget {
    pub(crate) fn new(capacity_bytes: usize) -> ReadBudget {
        let limiter = Limiter::of_reserved_bytes(
            "memcached_reads",
            "bytes in memcached reads",
            capacity_bytes,
        );
        ReadBudget { limiter }
    }

    /// Reserves room for as many of the wanted reads as the node and the tenant's share allow,
    /// perhaps for none.
    pub(crate) fn reserve(&self, tenant: Tenant, wanted: usize, bytes_per_read: usize) -> ReadRoom {
        // One read at a time, since a limiter grants any weight while it has some room left.
        let mut room = ReadRoom::default();
        for read_count in 1..=wanted {
            let bytes = read_count * bytes_per_read;
            match room.reservation.try_resize(&self.limiter, tenant, bytes) {
                Ok(()) => room.read_count = read_count,
                Err(_no_room) => break,
            }
        }
        room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn all_gets_together_stay_within_the_budget() {
        let budget = ReadBudget::new(128 * MIB);
        let reserve = || budget.reserve(Tenant::NONE, 100, MIB);

        let first = reserve();
        let second = reserve();
        assert_eq!(first.read_count, 100);
        assert_eq!(second.read_count, 28);
        assert_eq!(reserve().read_count, 0);

        drop(first);
        assert_eq!(reserve().read_count, 100);
    }

    #[test]
    fn one_tenants_gets_leave_room_for_another() {
        let budget = ReadBudget::new(128 * MIB);
        let ada = budget.reserve(Tenant::of_user(b"ada"), 128, MIB);
        let bob = budget.reserve(Tenant::of_user(b"bob"), 128, MIB);
        assert!(ada.read_count > 0);
        assert!(bob.read_count > 0);
    }
}
