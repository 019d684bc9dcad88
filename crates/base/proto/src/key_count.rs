//! Adds up the keys of several shards.

use std::ops::AddAssign;

use crate::internal::v1::KeyCount;

impl AddAssign for KeyCount {
    fn add_assign(&mut self, other: KeyCount) {
        self.keys += other.keys;
        self.expiring_keys += other.expiring_keys;
        self.total_ttl_ms += other.total_ttl_ms;
    }
}
