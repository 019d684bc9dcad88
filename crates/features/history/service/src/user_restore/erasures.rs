//! Notices the users who are erased while their restore runs. Their past is unreadable, so
//! restoring them would only delete the data of their names' next holders.

use std::collections::BTreeMap;

use cirrus_encryption::KeyRing;
use cirrus_proto::v1::UserToRestore;

/// Returns how often a user had been erased according to a key ring; 0 without encryption.
pub(super) fn erasure_count(ring: Option<&KeyRing>, user: &[u8]) -> u32 {
    ring.map_or(0, |ring| ring.generation(ring.leaf(user)))
}

/// Returns how often these users had been erased, in the form that a plan stores.
pub(super) fn counts_of(ring: Option<&KeyRing>, users: &[UserToRestore]) -> BTreeMap<u64, u32> {
    let mut counts = BTreeMap::new();
    let Some(ring) = ring else {
        return counts;
    };
    for name in users.iter().flat_map(|user| [&user.user, user.target()]) {
        let leaf = ring.leaf(name);
        let count = ring.generation(leaf);
        if count > 0 {
            counts.insert(leaf, count);
        }
    }
    counts
}

/// Whether a key ring has erased a restore's source or its target since it had these counts.
pub(super) fn was_erased_since(
    counts: &BTreeMap<u64, u32>,
    ring: Option<&KeyRing>,
    user: &UserToRestore,
) -> bool {
    let present = counts_of(ring, std::slice::from_ref(user));
    let mut present_counts = present.iter();
    present_counts.any(|(leaf, count)| counts.get(leaf).is_none_or(|planned| planned < count))
}
