//! The time and the random numbers that a command sees, which must stay the same in all its runs.

use cirrus_platform::chance::{Generator, Seed, Source};

use super::Transaction;

/// A time in microseconds follows the node's clock this far into its command's millisecond. The
/// rest is room for the later times of the same batch.
const MEASURED_US_MAX: u64 = 900;

impl<'v> Transaction<'v> {
    /// Sets the latest time that all shards of a read have stored, in Unix milliseconds. A command
    /// needs no such limit, since it stores its own time.
    pub fn set_durable_clock(&mut self, clock_ms: u64) {
        self.durable_clock_ms = clock_ms;
    }

    /// Whether a value has counted as expired after the durable clock. A later leader could bring
    /// it back, so the read must run again once its time is stored.
    #[inline]
    pub fn relies_on_clock(&self) -> bool {
        self.expiry.latest_ms() > self.durable_clock_ms
    }

    /// Sets the seed of the request's random numbers. All its runs must get the same one, before
    /// they draw any.
    #[inline]
    pub fn set_seed(&mut self, seed: Option<Seed>) {
        self.seed = seed;
    }

    /// Returns the request's seed. Without one, each run draws other numbers.
    #[inline]
    pub fn seed(&self) -> Option<Seed> {
        self.seed
    }

    /// Returns a generator whose numbers this run has not drawn yet. Each run of the request gets
    /// the same generators, in the same order.
    #[inline]
    pub fn next_generator(&self, source: Source) -> Generator {
        let count = &self.generator_counts[source as usize];
        let index = count.get();
        count.set(index + 1);
        Generator::new(self.seed, source, index)
    }

    /// Returns the time of an earlier run, in Unix milliseconds, if users' code must see that one
    /// again: see [`Settling`](crate::transactions::Settling).
    #[inline]
    pub fn fixed_time_ms(&self) -> Option<u64> {
        self.fixed_time_ms
            .or_else(|| self.isolation?.fixed_time_ms())
    }

    /// Makes all clocks that users' code can read stand still at this time, in Unix milliseconds.
    pub fn fix_time(&mut self, time_ms: u64) {
        self.fixed_time_ms = Some(time_ms);
    }

    /// Returns the time that users' code sees, in Unix milliseconds. Expiry never uses it, since it
    /// may be earlier than [`now_ms`](Self::now_ms). Whoever shows it to such code must call
    /// [`note_time_read`](Self::note_time_read).
    #[inline]
    pub fn request_time_ms(&self) -> u64 {
        self.fixed_time_ms().unwrap_or(self.head.clock_ms)
    }

    /// Returns the [request's time](Self::request_time_ms) in Unix microseconds, and notes that it
    /// was read. Unless the time is fixed, the result is above all earlier ones that the head has
    /// recorded.
    pub fn next_time_us(&mut self) -> u64 {
        self.note_time_read();
        let start_us = self.request_time_ms().saturating_mul(1000);

        let time_us = if self.fixed_time_ms().is_some() {
            // Each run must see the same times, whatever other commands have seen in between.
            let earlier_reads = self.fixed_time_reads;
            self.fixed_time_reads = earlier_reads.saturating_add(1);
            start_us.saturating_add(earlier_reads.into())
        } else {
            let measured_us = start_us.saturating_add(self.microseconds_since(start_us));
            measured_us.max(self.head.shown_time_us.saturating_add(1))
        };

        self.head.shown_time_us = self.head.shown_time_us.max(time_us);
        time_us
    }

    /// Returns how far the node's clock is into the millisecond that begins at `start_us`.
    fn microseconds_since(&self, start_us: u64) -> u64 {
        match self.scheduling.node_time_us() {
            // A run across shards may have to be repeated with its time, which is only remembered
            // in milliseconds.
            Some(node_us) if !self.is_across_shards() => {
                node_us.saturating_sub(start_us).min(MEASURED_US_MAX)
            }
            _ => 0,
        }
    }

    /// Notes that users' code has read the time. That discards a run across shards whose clocks are
    /// too far apart.
    #[inline]
    pub fn note_time_read(&self) {
        self.note_time_dependence();
        if let Some(isolation) = self.isolation {
            isolation.note_time_read();
        }
    }

    /// Notes that users' code has got something that changes as time passes, such as a TTL.
    #[inline]
    pub fn note_time_dependence(&self) {
        self.depends_on_time.set(true);
    }

    /// Whether users' code may give another result later, even if no data changes.
    pub fn depends_on_time(&self) -> bool {
        self.depends_on_time.get()
    }
}
