//! What differs between `./scripts/test` and `./scripts/test --all`: the size of loads, and the
//! seed of random choices.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

/// Whether `CIRRUS_TEST_FULL` is set, as `./scripts/test --all` does.
pub fn is_full() -> bool {
    std::env::var_os("CIRRUS_TEST_FULL").is_some()
}

/// Returns the size of a load in this tier. Both sizes must reach the same assertions.
pub fn size<T>(quick: T, full: T) -> T {
    if is_full() { full } else { quick }
}

/// Returns a generator that depends only on `CIRRUS_TEST_SEED` and on `part`, which tells the
/// generators of one test apart.
pub fn seeded(part: impl Hash) -> StdRng {
    let mut hasher = DefaultHasher::new();
    (std::env::var_os("CIRRUS_TEST_SEED"), part).hash(&mut hasher);
    StdRng::seed_from_u64(hasher.finish())
}
