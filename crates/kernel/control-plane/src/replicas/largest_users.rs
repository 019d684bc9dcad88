//! Finds a shard's largest user in one pass over its entries, with little memory.
//!
//! This is the algorithm of Misra and Gries: if there are too many counters, all of them fall by
//! the smallest. So a counter never exceeds its user's size, and lacks at most a ninth of all
//! bytes.

use std::collections::BTreeMap;

const COUNTERS_MAX: usize = 8;

/// A user, and a lower bound of the size of its data.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LargeUser {
    pub(super) name: Vec<u8>,
    pub(super) bytes_min: u64,
}

/// The users who may be the largest.
#[derive(Default)]
pub(super) struct LargestUsers {
    counters: BTreeMap<Vec<u8>, u64>,
}

impl LargestUsers {
    /// Counts one of a user's entries.
    pub(super) fn add(&mut self, user: &[u8], bytes: u64) {
        if let Some(counter) = self.counters.get_mut(user) {
            *counter += bytes;
            return;
        }

        self.counters.insert(user.to_vec(), bytes);
        if self.counters.len() > COUNTERS_MAX {
            let smallest = self.counters.values().copied().min().unwrap_or(0);
            for counter in self.counters.values_mut() {
                *counter -= smallest;
            }
            self.counters.retain(|_, counter| *counter > 0);
        }
    }

    /// Returns the user with the highest counter.
    pub(super) fn into_largest(self) -> Option<LargeUser> {
        let (name, bytes_min) = self.counters.into_iter().max_by_key(|(_, bytes)| *bytes)?;
        Some(LargeUser { name, bytes_min })
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_user_with_a_third_of_the_data_is_found_in_any_order_and_never_overstated() {
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut entries: Vec<(String, u64)> = Vec::new();
            for number in 0..1000 {
                let bytes: u64 = random.random_range(1..=1000);
                entries.push((format!("user{number}"), 2 * bytes));
                entries.push(("db0".to_owned(), bytes));
            }
            let total_bytes: u64 = entries.iter().map(|(_, bytes)| bytes).sum();
            if random.random_bool(0.5) {
                entries.shuffle(&mut random);
            } else {
                entries.sort();
            }

            let mut users = LargestUsers::default();
            for (user, bytes) in &entries {
                users.add(user.as_bytes(), *bytes);
                assert!(users.counters.len() <= COUNTERS_MAX);
            }

            let largest = users.into_largest().unwrap();
            let true_bytes = total_bytes / 3;
            assert_eq!(largest.name, b"db0");
            assert!((true_bytes - total_bytes / 9..=true_bytes).contains(&largest.bytes_min));
        }
    }
}
