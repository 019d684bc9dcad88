//! What a script gets besides its arguments and its data: random numbers and the time.
//!
//! A virtual machine runs many requests, and a request may run several times. So both come from the
//! request's [`Transaction`]. Luau's own generator would not do: its seed has only 32 bits.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::Transaction;
use cirrus_platform::chance::{Generator, Source};
use mlua::{Buffer, Lua, Table};
use parking_lot::Mutex;
use rand::Rng as _;

use super::machine::run_prelude;
use crate::platform::Platform;

/// `math.random` gets this many numbers at once, since a call into Rust costs more than a number.
const BLOCK_NUMBERS: usize = 32;
const BLOCK_BYTES: usize = BLOCK_NUMBERS * size_of::<f64>();
/// The cursor of a request that has neither drawn a number nor chosen a seed.
const FRESH_CURSOR: [u8; 8] = [0; 8];
/// The position in the cursor of the word that tells whether the code has chosen a seed.
const HAS_OWN_SEED: usize = 4;

/// The time that `os.time` and `os.date` show, in Unix milliseconds.
#[derive(Clone, Copy)]
enum Time {
    /// No request is running: a library is being inspected, or a test file runs.
    OfPlatform,
    OfShard(u64),
    /// The time of an earlier run. Even `os.clock` stands still, since keys may be made from it.
    Fixed(u64),
}

struct State {
    numbers: Generator,
    uuids: Generator,
    time: Time,
    has_read_time: bool,
    /// Whether the code has got a random number, a UUID or any clock's time.
    is_used: bool,
}

/// The random numbers and the time of the code that a virtual machine runs.
pub(crate) struct Inputs {
    state: Arc<Mutex<State>>,
    /// What `inputs.luau` remembers during a request. It is a buffer, so that clearing it runs no
    /// Lua code, which an interrupt could stop.
    cursor: Buffer,
}

impl Inputs {
    /// Replaces the functions in `math` and `os`. Until the first request, they follow `platform`.
    pub(crate) fn install(lua: &Lua, globals: &Table, platform: Platform) -> mlua::Result<Inputs> {
        let seed = platform.simulated_seed();
        let state = Arc::new(Mutex::new(State {
            numbers: Generator::new(seed, Source::Math, 0),
            uuids: Generator::new(seed, Source::Uuid, 0),
            time: Time::OfPlatform,
            has_read_time: false,
            is_used: false,
        }));

        let shared = Arc::clone(&state);
        let fill = lua.create_function(move |_, block: Buffer| {
            let numbers = shared.lock().next_block();
            block.write_bytes(0, &numbers);
            Ok(())
        })?;

        let shared = Arc::clone(&state);
        let now =
            lua.create_function(move |_, ()| Ok(shared.lock().read_time(&platform).as_secs()))?;

        let shared = Arc::clone(&state);
        let fixed_now = lua.create_function(move |_, ()| Ok(shared.lock().fixed_seconds()))?;

        let block = lua.create_buffer([0_u8; BLOCK_BYTES])?;
        let cursor = lua.create_buffer(FRESH_CURSOR)?;
        let imports = (globals, block, fill, cursor.clone(), now, fixed_now);
        run_prelude::<()>(lua, include_str!("inputs.luau"), imports)?;
        Ok(Inputs { state, cursor })
    }

    /// Takes the random numbers and the time from a request, and drops what the last one has left.
    pub(crate) fn take_from(&self, transaction: &Transaction<'_>) {
        let time = match transaction.fixed_time_ms() {
            Some(fixed_ms) => Time::Fixed(fixed_ms),
            None => Time::OfShard(transaction.now_ms()),
        };
        *self.state.lock() = State {
            numbers: transaction.next_generator(Source::Math),
            uuids: transaction.next_generator(Source::Uuid),
            time,
            has_read_time: false,
            is_used: false,
        };
        self.cursor.write_bytes(0, &FRESH_CURSOR);
    }

    /// Makes `math.random` return to the request's numbers after `math.randomseed`.
    pub(crate) fn forget_seed(&self) {
        self.cursor.write_bytes(HAS_OWN_SEED, &0_u32.to_le_bytes());
    }

    /// Whether `os.time` or `os.date` has shown the running request's time.
    pub(crate) fn has_read_time(&self) -> bool {
        self.state.lock().has_read_time
    }

    /// Whether the running request has used its random numbers or the time, or has chosen a seed.
    pub(crate) fn is_used(&self) -> bool {
        let cursor: [u8; FRESH_CURSOR.len()] = self.cursor.read_bytes(0);
        cursor != FRESH_CURSOR || self.state.lock().is_used
    }

    /// Returns the random bytes for the next UUID. `math.randomseed` has no effect on them.
    pub(crate) fn next_uuid_bytes(&self) -> [u8; 16] {
        let mut bytes = [0; 16];
        let mut state = self.state.lock();
        state.is_used = true;
        state.uuids.fill_bytes(&mut bytes);
        bytes
    }
}

impl State {
    /// Returns the next numbers for `math.random`, as Luau's buffers store doubles.
    fn next_block(&mut self) -> [u8; BLOCK_BYTES] {
        self.is_used = true;

        let mut block = [0; BLOCK_BYTES];
        for number in block.as_chunks_mut().0 {
            let bits = self.numbers.next_u64();
            *number = fraction(bits).to_le_bytes();
        }
        block
    }

    /// Returns the time since 1970.
    fn read_time(&mut self, platform: &Platform) -> Duration {
        self.has_read_time = true;
        self.is_used = true;
        match self.time {
            Time::OfPlatform => platform.now(),
            Time::OfShard(now_ms) | Time::Fixed(now_ms) => Duration::from_millis(now_ms),
        }
    }

    /// Returns what `os.clock` shows, if it stands still.
    fn fixed_seconds(&mut self) -> Option<f64> {
        self.is_used = true;
        match self.time {
            Time::Fixed(now_ms) => Some(Duration::from_millis(now_ms).as_secs_f64()),
            Time::OfPlatform | Time::OfShard(_) => None,
        }
    }
}

/// Converts random bits to a number that is at least 0, and less than 1. It uses only as many bits
/// as a double holds, since more could be rounded up to 1.
fn fraction(bits: u64) -> f64 {
    let numerator = bits >> (u64::BITS - f64::MANTISSA_DIGITS);
    let denominator = 1_u64 << f64::MANTISSA_DIGITS;
    numerator as f64 / denominator as f64
}
