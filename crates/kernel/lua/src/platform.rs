//! The clock for scripts, and the seeds of those that run in a test instead of on a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cirrus_platform::chance::Seed;

/// The operating system's clock or, for repeatable tests, a simulated clock and simulated seeds.
/// Clones share the same simulation.
#[derive(Clone, Debug, Default)]
pub struct Platform {
    /// `None` stands for the operating system.
    simulated: Option<Arc<Simulated>>,
}

#[derive(Debug)]
struct Simulated {
    now_ms: AtomicU64,
    random: AtomicU64,
}

impl Platform {
    /// Simulates a clock that only moves when it is set, and random numbers that depend only on the
    /// seed.
    pub fn simulated(now_ms: u64, seed: u64) -> Self {
        let simulated = Simulated {
            now_ms: AtomicU64::new(now_ms),
            random: AtomicU64::new(seed),
        };
        Platform {
            simulated: Some(Arc::new(simulated)),
        }
    }

    /// Returns the time since 1970.
    pub fn now(&self) -> Duration {
        match &self.simulated {
            None => SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default(),
            Some(simulated) => Duration::from_millis(simulated.now_ms.load(Relaxed)),
        }
    }

    /// Sets the simulated clock. Does nothing if the clock is the operating system's.
    pub fn set_now_ms(&self, now_ms: u64) {
        if let Some(simulated) = &self.simulated {
            simulated.now_ms.store(now_ms, Relaxed);
        }
    }

    /// Returns the seed for a test's next request; `None` on a node, whose requests bring theirs.
    #[inline]
    pub fn simulated_seed(&self) -> Option<Seed> {
        let simulated = self.simulated.as_ref()?;
        let mut bytes = [0; 32];
        for part in bytes.as_chunks_mut().0 {
            *part = split_mix_64(&simulated.random).to_le_bytes();
        }
        Some(Seed::from_bytes(bytes))
    }
}

/// Advances the state of SplitMix64, a random number generator, and returns its next number. The
/// constants are those of its reference implementation.
fn split_mix_64(state: &AtomicU64) -> u64 {
    /// The increment is odd, so that the state only repeats after all 2^64 values.
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

    let previous = state.fetch_add(STEP, Relaxed);
    let mut mixed = previous.wrapping_add(STEP);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_staged_repeats_and_stands_still() {
        let seeds = |seed| {
            let simulated = Platform::simulated(0, seed);
            [
                simulated.simulated_seed(),
                simulated.clone().simulated_seed(),
            ]
        };
        assert_eq!(seeds(1), seeds(1));
        assert_ne!(seeds(1), seeds(2));
        assert_ne!(seeds(1)[0], seeds(1)[1]);

        let simulated = Platform::simulated(1500, 0);
        assert_eq!(simulated.now(), Duration::from_millis(1500));
        simulated.set_now_ms(2000);
        assert_eq!(simulated.clone().now(), Duration::from_secs(2));
    }

    #[test]
    fn the_operating_systems_are_neither() {
        let real = Platform::default();
        real.set_now_ms(0);
        assert!(real.now() > Duration::from_secs(1_600_000_000));
        assert_eq!(real.simulated_seed(), None);
    }
}
