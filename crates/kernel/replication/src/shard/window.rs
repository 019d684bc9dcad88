//! Decides how many proposals a leader has in flight.
//!
//! Between near nodes, two are enough: while they are in flight, commands gather, so batches grow
//! with the load. The second one leaves only once it is as large as the first, since an entry costs
//! the replicas as much as several commands. Between distant nodes, a command would then wait up to
//! a whole round trip before it is even proposed. There, further proposals leave at even intervals.
//!
//! ```text
//!   2 in flight     ├─────── round trip ───────┼─────── round trip ───────┤
//!                   ▲▲    a command waits here ▲▲
//!   by distance     ▲▲  ▲  ▲  ▲  ▲  ▲  ▲  ▲  ▲  ▲  ▲
//! ```
//!
//! A small batch between near nodes also waits for the node's other shards: see [`Waves`].

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;

use crate::raft::group::Group;
use crate::shard::waves::{WaveMember, Waves};
use crate::transport::links::Links;

/// This many proposals may be in flight between near nodes.
pub(crate) const IN_FLIGHT_MIN: usize = 2;
/// Maximum number of further ones. Each needs up to two of a follower's `APPENDS_IN_FLIGHT`.
const FURTHER_MAX: u32 = 24;
/// No leader ever has more proposals in flight.
pub(super) const IN_FLIGHT_MAX: usize = IN_FLIGHT_MIN + FURTHER_MAX as usize;
/// No further proposal leaves while the effects in flight have this many bytes.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// Each proposal has a cost of its own on all replicas, so further ones leave at least this far
/// apart.
const INTERVAL_MIN: Duration = Duration::from_millis(2);
/// A shorter round trip may be nothing but the time for which a ping waits on a busy node. Further
/// proposals would make that worse.
const DISTANT_FROM: Duration = Duration::from_millis(5);
/// How long a round trip is used before it is looked up again.
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);
/// A batch of this many commands is worth an entry and an fsync of its own. It takes no part in
/// waves, so busy shards on many processors do not wait for each other.
const LARGE_BATCH_COMMANDS: usize = 16;
/// A shard waits for a wave until that has taken this many times as long as its own last commit.
const WAVE_PATIENCE_COMMITS: u32 = 2;
/// The limit of that time, however slow the commit was.
const WAVE_PATIENCE_MAX: Duration = Duration::from_millis(20);

/// When the next proposal may leave.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    Now,
    At(Instant),
    /// When one of those in flight has ended.
    AfterOne,
}

/// One leader's window.
pub(crate) struct Window {
    shard_id: u32,
    group: Group,
    links: Arc<Links>,
    waves: Arc<Waves>,
    measured: Option<Measurement>,
    last_proposed: Instant,
    /// Number of commands in the last proposal.
    last_commands: usize,
    /// How long they took to evaluate.
    last_evaluation: Duration,
    /// How long the last proposal that has ended was in flight.
    last_commit: Duration,
}

/// The round trip to a quorum, and when it was looked up.
#[derive(Clone, Copy)]
struct Measurement {
    round_trip: Duration,
    taken_at: Instant,
}

impl Window {
    pub(crate) fn new(shard_id: u32, group: Group, links: Arc<Links>, waves: Arc<Waves>) -> Window {
        Window {
            shard_id,
            group,
            links,
            waves,
            measured: None,
            last_proposed: Instant::now(),
            last_commands: 0,
            last_evaluation: Duration::ZERO,
            last_commit: Duration::ZERO,
        }
    }

    pub(crate) fn note_proposed(&mut self, commands: usize, evaluated_in: Duration) {
        self.last_proposed = Instant::now();
        self.last_commands = commands;
        self.last_evaluation = evaluated_in;
    }

    /// Records how long a proposal was in flight.
    pub(crate) fn note_commit(&mut self, took: Duration) {
        self.last_commit = took;
    }

    /// Waits until `waiting` commands can leave together with those of the node's other shards.
    pub(crate) async fn wait_for_wave(&mut self, waiting: usize) {
        if waiting > 0 && self.travels_in_waves(waiting) {
            self.waves.wait(self.shard_id, self.wave_patience()).await;
        }
    }

    /// Adds a proposal to the node's wave, unless it travels by itself.
    pub(crate) fn join_wave(&mut self, commands: usize) -> Option<WaveMember> {
        if !self.travels_in_waves(commands) {
            return None;
        }
        Some(
            self.waves
                .join(self.shard_id, commands, self.wave_patience()),
        )
    }

    fn travels_in_waves(&mut self, commands: usize) -> bool {
        // With two proposals in flight, such an executor is never idle. Any wait would be lost.
        let is_bound_by_evaluation = 2 * self.last_evaluation > self.last_commit;
        if commands >= LARGE_BATCH_COMMANDS || is_bound_by_evaluation {
            return false;
        }
        self.recent_round_trip(Instant::now()) < DISTANT_FROM
    }

    fn wave_patience(&self) -> Duration {
        (WAVE_PATIENCE_COMMITS * self.last_commit).min(WAVE_PATIENCE_MAX)
    }

    /// Returns when the next proposal may leave. `bytes` is the size of the effects in flight, and
    /// `waiting` the number of commands that could be proposed.
    pub(crate) fn departure(
        &mut self,
        in_flight: usize,
        bytes: usize,
        waiting: usize,
    ) -> Departure {
        if in_flight == 0 {
            return Departure::Now;
        }
        // An entry costs the replicas as much as several commands, so the second proposal waits
        // until it is as large as the first.
        if in_flight < IN_FLIGHT_MIN && waiting >= self.last_commands {
            return Departure::Now;
        }

        // Further proposals leave only between distant nodes, at even intervals.
        let now = Instant::now();
        let round_trip = self.recent_round_trip(now);
        let Some(interval) = interval(round_trip, in_flight) else {
            return Departure::AfterOne;
        };
        if bytes >= IN_FLIGHT_BYTES_MAX {
            return Departure::AfterOne;
        }

        let opens_at = self.last_proposed + interval;
        if opens_at <= now {
            Departure::Now
        } else {
            Departure::At(opens_at)
        }
    }

    /// Returns the round trip to a quorum, and looks it up again if the last one is too old.
    fn recent_round_trip(&mut self, now: Instant) -> Duration {
        if let Some(measured) = self.measured
            && now - measured.taken_at < MEASURE_INTERVAL
        {
            return measured.round_trip;
        }

        let round_trip = self.round_trip_to_quorum();
        self.measured = Some(Measurement {
            round_trip,
            taken_at: now,
        });
        round_trip
    }

    /// Returns the round-trip time to the farthest voter that a quorum needs; zero if none is
    /// known.
    fn round_trip_to_quorum(&self) -> Duration {
        let members = self
            .group
            .server_metrics()
            .borrow_watched()
            .membership_config
            .clone();
        let voters: Vec<u64> = members.voter_ids().collect();

        let mut distances = Vec::new();
        for voter in &voters {
            // `distance` is `None` for this node itself, and for nodes that are down or not
            // measured yet.
            if let Some(node) = members.membership().get_node(voter)
                && let Some(distance) = self.links.peers().distance(node.node_id)
            {
                distances.push(distance);
            }
        }

        // Together with this node, the nearest half of the voters is a quorum.
        distances.sort_unstable();
        distances.truncate(voters.len() / 2);
        distances.last().copied().unwrap_or_default()
    }
}

/// Returns how long after the last proposal a further one may leave; `None` if the window is full.
fn interval(round_trip: Duration, in_flight: usize) -> Option<Duration> {
    if round_trip < DISTANT_FROM {
        return None;
    }

    let intervals_per_round_trip = round_trip.as_micros() / INTERVAL_MIN.as_micros();
    let further = intervals_per_round_trip.min(FURTHER_MAX.into()) as u32;
    if in_flight >= IN_FLIGHT_MIN + further as usize {
        return None;
    }
    Some(round_trip / further)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_covers_the_round_trip_and_has_a_bound() {
        let of = |round_trip_ms, in_flight| {
            interval(Duration::from_millis(round_trip_ms), in_flight).map(|gap| gap.as_millis())
        };
        assert_eq!([of(0, 1), of(0, 2), of(4, 2)], [None; 3]);
        assert_eq!(
            of(20, 1),
            Some(2),
            "between distant nodes, a small batch does not wait for a round trip"
        );
        assert_eq!(
            [of(20, 2), of(20, 11), of(20, 12)],
            [Some(2), Some(2), None]
        );
        assert_eq!([of(240, 25), of(240, 26)], [Some(10), None]);
    }
}
