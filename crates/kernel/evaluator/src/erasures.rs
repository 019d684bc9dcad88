//! Notifies caches when users are erased. Destroying a user's key only makes the stored data
//! unreadable, so each cache must drop the unencrypted copies in its memory itself.

use std::time::Duration;

use cirrus_encryption::Keys;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the erasures in this node's key ring.
#[derive(Clone)]
pub struct Erasures {
    keys: Keys,
    /// The number of all erasures when [`Erasures::changed`] last returned.
    seen: u64,
}

impl Erasures {
    pub(crate) fn new(keys: &Keys) -> Erasures {
        Erasures {
            keys: keys.clone(),
            seen: 0,
        }
    }

    /// Returns how often a user has been erased, as far as this node knows.
    pub fn of_user(&self, user: &[u8]) -> u32 {
        let Some(ring) = self.keys.held() else {
            return 0;
        };

        // Hashing the name is needless while nobody has been erased.
        if ring.generations().next().is_none() {
            return 0;
        }
        ring.generation(ring.leaf(user))
    }

    /// Waits until somebody has been erased since this last returned.
    pub async fn changed(&mut self) {
        // A cluster that does not encrypt cannot erase.
        if !self.keys.encrypts() {
            return std::future::pending().await;
        }

        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let total = self.total();
            if total != self.seen {
                self.seen = total;
                return;
            }
        }
    }

    /// Returns the number of all erasures that this node knows of.
    fn total(&self) -> u64 {
        let Some(ring) = self.keys.held() else {
            return 0;
        };
        ring.generations().map(|(_, count)| u64::from(count)).sum()
    }
}
