//! Converts expiry times between the clocks of the home shard and of the other shards.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, Table};
use cirrus_proto::routing::routing_key;

use super::Isolation;
use crate::effect;
use crate::state::encoding::convert_expiry;
use crate::transactions::{Clocks, RemoteData};

impl<'v> Isolation<'v> {
    /// Returns the time of the shard that has a key, if its values do not expire by this shard's.
    fn separate_clock_ms(&self, table: Table, key: &[u8]) -> Option<u64> {
        let remote = self.remote?;
        if self.clocks == Clocks::Shared || table != Table::Data {
            return None;
        }

        let user = routing_key(key);
        if !self.is_remote_user(user) {
            return None;
        }
        remote.locked_at_ms(user)
    }

    /// Converts the expiry of another shard's value to this shard's clock, so that the command need
    /// only know that one. Returns `None` if there is nothing to convert.
    pub(super) fn on_home_clock(&self, table: Table, key: &[u8], stored: &[u8]) -> Option<Bytes> {
        let owners_ms = self.separate_clock_ms(table, key)?;
        convert_expiry(stored, owners_ms, self.now_ms)
    }

    /// The inverse of [`Self::on_home_clock`], for a write.
    pub(super) fn on_owners_clock(&self, write: &Effect) -> Option<Effect> {
        let owners_ms = self.separate_clock_ms(write.table(), &write.key)?;
        let converted = convert_expiry(effect::value_after(write)?, self.now_ms, owners_ms)?;
        Some(effect::put(write.table(), write.key.clone(), converted))
    }

    /// Returns the transaction's data if its shards' clocks may be too far apart to read the time.
    pub(super) fn remote_with_separate_clocks(&self) -> Option<&'v RemoteData> {
        let remote = self.remote?;
        let must_check = self.clocks == Clocks::Separate && !remote.ignores_clock_gaps;
        must_check.then_some(remote)
    }

    /// Discards a run that has read the time across a gap: see [`clocks`](super::clocks).
    pub(super) fn check_clock_gap(&self) {
        let Some(remote) = self.remote_with_separate_clocks() else {
            return;
        };
        // After a miss, the run may do what no complete one would.
        if !self.has_read_time.get() || self.is_discarded.get() {
            return;
        }

        // This shard has already followed the locks' clocks as far as it can.
        let lag_ms = remote.latest_lock_ms().saturating_sub(self.now_ms);
        let gap_ms = lag_ms.max(self.lead_ms.get());
        if gap_ms > 0 {
            self.is_discarded.set(true);
            self.notes.borrow_mut().needs.clock_gap = Some(Duration::from_millis(gap_ms));
        }
    }
}
