//! Shares the node's slots for clients among its ports, so that an unused port keeps few of them
//! from the others.

use std::sync::Arc;

use parking_lot::Mutex;

/// The numbers of slots in a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolSize {
    /// The slots of all shares together.
    pub total: usize,
    /// What each share can have, whatever the others use.
    pub share_min: usize,
    /// What no share can exceed.
    pub share_max: usize,
}

/// The slots of several ports. Clones share them.
#[derive(Clone)]
pub struct SlotPool(Arc<Mutex<State>>);

struct State {
    size: PoolSize,
    /// The number of slots that each share uses.
    used: Vec<usize>,
}

/// One port's part of a pool. Clones refer to the same part.
#[derive(Clone)]
pub struct SlotShare {
    pool: SlotPool,
    index: usize,
}

impl SlotPool {
    /// Creates a pool without shares.
    pub fn new(size: PoolSize) -> SlotPool {
        let used = Vec::new();
        SlotPool(Arc::new(Mutex::new(State { size, used })))
    }

    /// Changes the size. Each share gives up its excess at its next [`SlotShare::claim`].
    pub fn resize(&self, size: PoolSize) {
        self.0.lock().size = size;
    }

    /// Adds a share, which lasts as long as the pool.
    pub fn add_share(&self) -> SlotShare {
        let mut state = self.0.lock();
        let index = state.used.len();
        state.used.push(0);
        SlotShare {
            pool: self.clone(),
            index,
        }
    }
}

impl State {
    /// Returns the most that a share could use now.
    fn available_to(&self, index: usize) -> usize {
        let size = self.size;
        let mut left = size.total;
        for (other, &used) in self.used.iter().enumerate() {
            if other != index {
                left = left.saturating_sub(used.max(size.share_min));
            }
        }
        left.min(size.share_max).max(size.share_min)
    }
}

impl SlotShare {
    /// Takes or gives back slots, so that the share has `wanted` of them if it can. Returns how
    /// many it may use until its next claim.
    pub fn claim(&self, wanted: usize) -> usize {
        let mut state = self.pool.0.lock();
        let granted = wanted.min(state.available_to(self.index));
        state.used[self.index] = granted;
        granted.max(state.size.share_min)
    }

    /// Returns the most that a claim would get now.
    pub fn available(&self) -> usize {
        self.pool.0.lock().available_to(self.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: PoolSize = PoolSize {
        total: 12,
        share_min: 2,
        share_max: 7,
    };

    #[test]
    fn shares_get_their_minimum_and_never_more_than_the_pool_has() {
        const WISHES: [usize; 4] = [0, 3, 6, 20];
        const CHOICES: usize = 3 * WISHES.len();
        const CLAIMS: u32 = 4;

        // The digits of each number describe one of all possible sequences of claims.
        for sequence in 0..CHOICES.pow(CLAIMS) {
            let pool = SlotPool::new(SIZE);
            let shares = [pool.add_share(), pool.add_share(), pool.add_share()];
            let mut allowed = [SIZE.share_min; 3];
            for position in 0..CLAIMS {
                let choice = sequence / CHOICES.pow(position) % CHOICES;
                let index = choice / WISHES.len();
                allowed[index] = shares[index].claim(WISHES[choice % WISHES.len()]);

                assert!((SIZE.share_min..=SIZE.share_max).contains(&allowed[index]));
                assert!(allowed.iter().sum::<usize>() <= SIZE.total, "{allowed:?}");
            }
        }
    }

    #[test]
    fn a_share_gets_what_another_gives_back_and_shrinks_with_the_pool() {
        let pool = SlotPool::new(SIZE);
        let first = pool.add_share();
        let second = pool.add_share();
        assert_eq!(first.claim(20), 7);
        assert_eq!(second.claim(20), 5);

        first.claim(0);
        assert_eq!(second.claim(20), 7);

        pool.resize(PoolSize { total: 6, ..SIZE });
        assert_eq!(second.claim(7), 4);
    }
}
