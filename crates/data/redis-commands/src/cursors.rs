//! The cursors of SCAN. Clients take them for numbers, so they cannot contain a key.

use bytes::Bytes;
use cirrus_limiter::{FairCache, Tenant};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::SlotRange;

const BYTES_MAX: usize = 4 << 20;
const ENTRY_BYTES: usize = 256;

/// A scan's next key and, in a Redis Cluster, its slots.
type Position = (Bytes, Vec<SlotRange>);

/// The keys at which recent scans go on. A scan whose cursor is forgotten begins again, which SCAN
/// allows: it may repeat keys.
#[derive(Default)]
pub struct Cursors {
    positions: FairCache<Position, BYTES_MAX>,
}

fn size((next_key, slots): &Position) -> usize {
    next_key.len() + size_of_val(&slots[..]) + ENTRY_BYTES
}

impl Cursors {
    /// Returns a cursor. It cannot be guessed, and JavaScript's and Lua 5.1's numbers print it
    /// exactly.
    pub fn add(
        &mut self,
        tenant: Tenant,
        next_key: &[u8],
        slots: Vec<SlotRange>,
        now_ms: u64,
    ) -> u64 {
        let cursor = rand::random_range(1..100_000_000_000_000);
        let position = (Bytes::copy_from_slice(next_key), slots);
        let bytes = size(&position);
        self.positions
            .insert(tenant, cursor, position, bytes, now_ms);
        cursor
    }

    /// Drops the cursors that hold the name of an erased user's key.
    pub fn forget_users(&mut self, is_erased: &dyn Fn(&[u8]) -> bool) {
        self.positions
            .remove_if(|(next_key, _)| is_erased(routing_key(next_key)));
    }

    /// Returns where a scan of a prefix goes on, if that is known.
    pub fn get(&self, cursor: u64, prefix: &[u8]) -> Option<Position> {
        self.positions
            .get(cursor)
            .filter(|(next_key, _)| next_key.starts_with(prefix))
            .cloned()
    }
}
