//! A semaphore for short work, such as a read on another thread, which should wait for its turn
//! instead of being refused.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use cirrus_proto::Failure;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A pool's permits. Anybody may take the first half of them. Beyond that, each user gets one at a
/// time, so that no user takes all.
pub struct FairSemaphore {
    all: Arc<Semaphore>,
    reserved: usize,
    /// A user's slot is its right to a reserved permit.
    rights: UserSlots,
}

/// One of the permits of a [`FairSemaphore`]. Dropping it gives it back.
pub struct FairPermit {
    _permit: OwnedSemaphorePermit,
    _right: Option<OwnedSemaphorePermit>,
}

impl FairSemaphore {
    /// Creates a semaphore with this many permits.
    pub fn new(count: usize) -> Self {
        FairSemaphore {
            all: Arc::new(Semaphore::new(count)),
            reserved: count / 2,
            rights: UserSlots::default(),
        }
    }

    /// Waits for a permit. Drop the future instead of leaving it unpolled, since it would keep the
    /// permit that it is given.
    ///
    /// # Errors
    /// INTERNAL if a semaphore was closed, which nothing does.
    pub async fn acquire(&self, user: &[u8]) -> Result<FairPermit, Failure> {
        // If only reserved permits are left, the user first waits for its right to one of them.
        let mut right = None;
        if self.all.available_permits() <= self.reserved {
            right = Some(self.rights.acquire(user).await?);
        }

        let acquired = self.all.clone().acquire_owned().await;
        Ok(FairPermit {
            _permit: acquired.map_err(Failure::internal)?,
            _right: right,
        })
    }
}

/// One slot for each user, for which that user's work waits in the order of its arrival.
#[derive(Default)]
pub struct UserSlots {
    users: Mutex<BTreeMap<Vec<u8>, Weak<Semaphore>>>,
}

impl UserSlots {
    /// Waits for the user's slot.
    ///
    /// # Errors
    /// Like [`FairSemaphore::acquire`].
    pub async fn acquire(&self, user: &[u8]) -> Result<OwnedSemaphorePermit, Failure> {
        let acquired = self.slot_of(user).acquire_owned().await;
        acquired.map_err(Failure::internal)
    }

    fn slot_of(&self, user: &[u8]) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        if let Some(slot) = users.get(user).and_then(Weak::upgrade) {
            return slot;
        }

        // Forget the users who neither have their slot nor wait for it.
        users.retain(|_, slot| slot.strong_count() > 0);

        let slot = Arc::new(Semaphore::new(1));
        users.insert(user.to_vec(), Arc::downgrade(&slot));
        slot
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn one_user_does_not_take_all_permits() {
        let permits = FairSemaphore::new(4);
        let ada: Vec<_> = (0..10)
            .filter_map(|_| permits.acquire(b"ada").now_or_never())
            .collect();
        assert_eq!(ada.len(), 3);
        assert!(permits.acquire(b"bob").now_or_never().is_some());
    }
}
