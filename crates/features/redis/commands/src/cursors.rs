//! The cursors of SCAN. Clients take them for numbers, so they cannot contain a key.

use std::ops::Range;

use bytes::Bytes;
use cirrus_limiter::{FairCache, Tenant};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::SlotRange;

/// The memory for all positions.
const BYTES_MAX: usize = 4 << 20;
/// What a position counts besides its key and its slots.
const ENTRY_BYTES: usize = 256;
/// The numbers that cursors are drawn from. JavaScript and Lua 5.1 print 14 digits exactly, and 0
/// begins and ends a scan.
const CURSORS: Range<u64> = 1..100_000_000_000_000;

/// Where a scan goes on.
struct Position {
    next_key: Bytes,
    /// The scan's slots, in a Redis Cluster.
    slots: Vec<SlotRange>,
}

impl Position {
    fn size_bytes(&self) -> usize {
        self.next_key.len() + size_of_val(self.slots.as_slice()) + ENTRY_BYTES
    }
}

/// The keys at which recent scans go on. A scan whose cursor is forgotten begins again, which SCAN
/// allows: it may repeat keys.
#[derive(Default)]
pub struct Cursors {
    positions: FairCache<Position, BYTES_MAX>,
}

impl Cursors {
    /// Remembers where a scan goes on, and returns a cursor for it that cannot be guessed.
    pub fn add(
        &mut self,
        tenant: Tenant,
        next_key: &[u8],
        slots: Vec<SlotRange>,
        now_ms: u64,
    ) -> u64 {
        let cursor = rand::random_range(CURSORS);
        let position = Position {
            next_key: Bytes::copy_from_slice(next_key),
            slots,
        };

        let size_bytes = position.size_bytes();
        self.positions
            .insert(tenant, cursor, position, size_bytes, now_ms);
        cursor
    }

    /// Returns the next key and the slots of a scan of a prefix, if they are known.
    pub fn get(&self, cursor: u64, prefix: &[u8]) -> Option<(Bytes, Vec<SlotRange>)> {
        let position = self.positions.get(cursor)?;
        if !position.next_key.starts_with(prefix) {
            return None;
        }
        Some((position.next_key.clone(), position.slots.clone()))
    }

    /// Drops the cursors that hold the name of an erased user's key.
    pub fn forget_users(&mut self, is_erased: &dyn Fn(&[u8]) -> bool) {
        self.positions
            .remove_if(|position| is_erased(routing_key(&position.next_key)));
    }
}
