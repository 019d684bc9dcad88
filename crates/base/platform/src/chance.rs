//! The random numbers that users' code draws.
//!
//! A request may run several times before it takes effect. If each run drew new numbers, an outcome
//! that needs another run would be less likely than one that does not. So a request gets one
//! [`Seed`], from which each run derives the same [`Generator`]s.
//!
//! The seed must not derive from the request id, which the client chooses. A request that is sent
//! again has had no effect, and gets a new seed.

use std::cell::Cell;
use std::convert::Infallible;
use std::fmt;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _, TryRng};
use sha2::{Digest as _, Sha256};

thread_local! {
    /// In a simulation that chooses the seeds, returns the next one.
    static SIMULATED: Cell<Option<fn() -> Seed>> = const { Cell::new(None) };
}

/// Makes [`Seed::draw`] on this thread return what `next_seed` does. Only the simulator calls this.
pub fn simulate(next_seed: fn() -> Seed) {
    SIMULATED.set(Some(next_seed));
}

/// 256 bits that determine all random numbers of one request. Procedures make tokens from those, so
/// a seed is a secret: no client may choose it or learn it, and no two requests may share one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Seed([u8; 32]);

impl Seed {
    /// Returns a new seed that nobody can predict.
    pub fn draw() -> Seed {
        if let Some(next_seed) = SIMULATED.get() {
            return next_seed();
        }

        // Each call pays for this. `rand::random` would draw a whole word for each of the bytes.
        let mut bytes = [0; 32];
        rand::rng().fill_bytes(&mut bytes);
        Seed(bytes)
    }

    /// Returns the seed with these bits.
    pub fn from_bytes(bytes: [u8; 32]) -> Seed {
        Seed(bytes)
    }

    /// Reads what [`Seed::to_bytes`] has returned; `None` if the length is wrong.
    pub fn from_slice(bytes: &[u8]) -> Option<Seed> {
        bytes.try_into().ok().map(Seed)
    }

    /// Returns its bits, for the node that continues the request.
    pub fn to_bytes(self) -> [u8; 32] {
        self.0
    }
}

impl fmt::Debug for Seed {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Seed(secret)")
    }
}

/// What draws random numbers. Each source has generators of its own, so what one of them has drawn
/// neither changes nor reveals the numbers of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// Lua's `math.random`.
    Math,
    /// Lua's `uuid`.
    Uuid,
    /// SQLite's `random()`, `randomblob()` and random rowids.
    Sql,
    /// Redis's commands, such as SPOP.
    Redis,
}

impl Source {
    /// The number of variants.
    pub const COUNT: usize = Source::Redis as usize + 1;
}

/// What determines a generator's numbers.
struct Origin {
    seed: Seed,
    source: Source,
    index: u32,
}

impl Origin {
    fn key(&self) -> [u8; 32] {
        Sha256::new()
            .chain_update(self.seed.0)
            .chain_update([self.source as u8])
            .chain_update(self.index.to_be_bytes())
            .finalize()
            .into()
    }
}

/// A cryptographically secure generator. It costs next to nothing until it is first used. The
/// default one has no seed, and gives other numbers each time.
#[derive(Default)]
pub struct Generator {
    origin: Option<Origin>,
    state: Option<Box<StdRng>>,
}

impl Generator {
    /// Returns the generator with this index, counted from 0, among those that a request's seed has
    /// for a source. Without a seed, returns the default one.
    #[inline]
    pub fn new(seed: Option<Seed>, source: Source, index: u32) -> Generator {
        let origin = seed.map(|seed| Origin {
            seed,
            source,
            index,
        });
        Generator {
            origin,
            state: None,
        }
    }

    fn state(&mut self) -> &mut StdRng {
        self.state.get_or_insert_with(|| {
            let key = match &self.origin {
                Some(origin) => origin.key(),
                None => rand::random(),
            };
            Box::new(StdRng::from_seed(key))
        })
    }
}

impl TryRng for Generator {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        self.state().try_next_u32()
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        self.state().try_next_u64()
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        self.state().try_fill_bytes(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn first_number(seed: Option<Seed>, source: Source, index: u32) -> u64 {
        Generator::new(seed, source, index).next_u64()
    }

    #[test]
    fn a_seed_repeats_its_numbers_and_no_seed_does_not() {
        let seed = Some(Seed::draw());
        assert_eq!(
            first_number(seed, Source::Sql, 0),
            first_number(seed, Source::Sql, 0)
        );
        assert_ne!(
            first_number(None, Source::Sql, 0),
            first_number(None, Source::Sql, 0)
        );
    }

    #[test]
    fn each_bit_of_a_seed_and_each_source_and_index_gives_other_numbers() {
        let mut numbers = BTreeSet::new();
        for bit in 0..256 {
            let mut bytes = [0; 32];
            bytes[bit / 8] = 1 << (bit % 8);
            let seed = Some(Seed::from_bytes(bytes));
            for source in [Source::Math, Source::Uuid, Source::Sql, Source::Redis] {
                numbers.insert(first_number(seed, source, 0));
                numbers.insert(first_number(seed, source, 1));
            }
        }
        assert_eq!(numbers.len(), 256 * Source::COUNT * 2);
    }
}
