//! Finds the lines of Lua at which a call spends its time.
//!
//! Luau interrupts a call before each function call, return and repetition of a loop. If the
//! kernel's timer has ticked between two interrupts, that time is charged to the line of the first.
//! The second would be wrong after a slow native function, since it is already on a later line.

use std::cell::Cell;

/// Finding the line at every interrupt would slow tight loops down. After this many in one tick,
/// the line at the next tick is charged instead.
const INTERRUPTS_PER_TICK_MAX: u32 = 1000;

thread_local! {
    /// The first tick at which the running call wants to hear of an interrupt.
    static WANTED_FROM_TICK: Cell<u64> = const { Cell::new(u64::MAX) };
}

/// Whether an interrupt at this tick of the kernel should call
/// [`MonitorScope::sample`](crate::MonitorScope::sample).
#[inline]
pub fn wants_sample(tick: u64) -> bool {
    tick >= WANTED_FROM_TICK.get()
}

/// A line of users' code.
#[derive(Default)]
pub struct Line {
    /// The name of its library.
    pub source: Vec<u8>,
    /// Counted from 1. It is 0 until the call has reached users' code.
    pub number: u32,
}

/// The sampling of one call, on this thread.
pub(crate) struct Profile {
    line: Line,
    /// In milliseconds.
    tick: u64,
    interrupts_left: u32,
}

impl Profile {
    pub(crate) fn begin(tick: u64) -> Profile {
        WANTED_FROM_TICK.set(0);
        Profile {
            line: Line::default(),
            tick,
            interrupts_left: INTERRUPTS_PER_TICK_MAX,
        }
    }

    /// Handles an interrupt. `charge` gets a line and its milliseconds, if any have passed.
    pub(crate) fn sample(
        &mut self,
        tick: u64,
        locate: impl Fn(&mut Line),
        charge: impl FnOnce(&Line, u64),
    ) {
        if tick > self.tick {
            if self.interrupts_left == 0 {
                locate(&mut self.line);
            }
            if self.line.number > 0 {
                charge(&self.line, tick - self.tick);
            }
            self.tick = tick;
            self.interrupts_left = INTERRUPTS_PER_TICK_MAX;
        }

        locate(&mut self.line);
        self.interrupts_left = self.interrupts_left.saturating_sub(1);
        if self.interrupts_left == 0 {
            WANTED_FROM_TICK.set(tick + 1);
        }
    }
}

impl Drop for Profile {
    fn drop(&mut self) {
        WANTED_FROM_TICK.set(u64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_functions_and_tight_loops_are_charged_to_their_own_lines() {
        let mut profile = Profile::begin(0);
        let mut charged = Vec::new();
        let mut interrupt = |tick: u64, number: u32| {
            if wants_sample(tick) {
                profile.sample(
                    tick,
                    |line| line.number = number,
                    |line, ms| charged.push((line.number, ms)),
                );
            }
        };

        interrupt(0, 1);
        for _ in 0..INTERRUPTS_PER_TICK_MAX {
            interrupt(40, 2);
        }
        assert!(!wants_sample(40));
        interrupt(44, 3);
        assert_eq!(charged, [(1, 40), (3, 4)]);

        drop(profile);
        assert!(!wants_sample(48));
    }
}
