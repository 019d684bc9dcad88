//! Estimates how long elections take, from the measured disks and links.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cirrus_storage::NodeLog;

use crate::health::disk_reports::disks;
use crate::transport::peers::Peers;

/// A disk that is slower than this counts as hung, so nothing waits longer for it.
const SYNC_LATENCY_MAX: Duration = Duration::from_secs(3);
/// A ping that takes longer has waited on a busy node, which says little about the next message.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// The steps from a pre-vote or a transfer to a leader that serves: the pre-vote or the target's
/// last entries, the candidate's vote, the voters' votes, and the leader's first entry.
const ELECTION_STEPS: u32 = 4;

/// How quick the quickest majority of some voters is. A slow minority does not count, since an
/// election does not need it. Everything is zero if no majority runs: then nothing is worth a wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ElectionPace {
    pub(crate) sync_latency: Duration,
    pub(crate) round_trip: Duration,
}

impl ElectionPace {
    /// Returns the pace of the voters on these nodes.
    pub(crate) fn of_voters(log: &NodeLog, peers: &Peers, voters: &BTreeSet<u64>) -> Self {
        let mut running = running_nodes(log, peers);
        running.retain(|node_id, _| voters.contains(node_id));
        ElectionPace::of_majority(running.into_values().collect(), voters.len())
    }

    /// Returns the pace of all running nodes, for a shard whose voters this node does not know.
    pub(crate) fn of_cluster(log: &NodeLog, peers: &Peers) -> Self {
        let running = running_nodes(log, peers);
        let voter_count = running.len();
        ElectionPace::of_majority(running.into_values().collect(), voter_count)
    }

    /// Returns the pace of an election that the replica on this node must win. Unlike others, it
    /// cannot do without a slow node.
    pub(crate) fn with_candidate(self, log: &NodeLog, peers: &Peers, node_id: u64) -> Self {
        let candidate = running_nodes(log, peers)
            .remove(&node_id)
            .unwrap_or_default();
        let sync_latency = self.sync_latency.max(candidate.sync_latency);
        let round_trip = self.round_trip.max(candidate.round_trip);
        ElectionPace {
            sync_latency: sync_latency.min(SYNC_LATENCY_MAX),
            round_trip: round_trip.min(ROUND_TRIP_MAX),
        }
    }

    fn of_majority(running: Vec<ElectionPace>, voter_count: usize) -> Self {
        let slowest_of_majority = |measure: fn(&ElectionPace) -> Duration| {
            let mut durations: Vec<Duration> = running.iter().map(measure).collect();
            durations.sort_unstable();
            durations.get(voter_count / 2).copied().unwrap_or_default()
        };
        ElectionPace {
            sync_latency: slowest_of_majority(|node| node.sync_latency).min(SYNC_LATENCY_MAX),
            round_trip: slowest_of_majority(|node| node.round_trip).min(ROUND_TRIP_MAX),
        }
    }

    /// Returns how long a replica takes to store something and to tell another one. It may need two
    /// fsyncs, since all shards share the log, which may be busy with an earlier one.
    pub(crate) fn step(&self) -> Duration {
        2 * self.sync_latency + self.round_trip
    }

    /// Returns how long an election or a transfer of leadership takes, until the leader serves.
    pub(crate) fn election(&self) -> Duration {
        ELECTION_STEPS * self.step()
    }
}

/// Returns the measurements of each running node, including this one.
fn running_nodes(log: &NodeLog, peers: &Peers) -> BTreeMap<u64, ElectionPace> {
    let mut nodes = BTreeMap::new();
    for (node_id, disk) in disks(log, peers) {
        let pace = ElectionPace {
            sync_latency: disk.sync_latency,
            round_trip: peers.round_trip(node_id).unwrap_or_default(),
        };
        nodes.insert(node_id, pace);
    }
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sync_latency_ms(running_ms: &[u64], voter_count: usize) -> u128 {
        let running = running_ms.iter().map(|ms| ElectionPace {
            sync_latency: Duration::from_millis(*ms),
            round_trip: Duration::ZERO,
        });
        let pace = ElectionPace::of_majority(running.collect(), voter_count);
        pace.sync_latency.as_millis()
    }

    #[test]
    fn a_slow_voter_counts_only_if_the_majority_needs_it() {
        assert_eq!(sync_latency_ms(&[1500, 2, 3], 3), 3);
        assert_eq!(sync_latency_ms(&[1500, 2], 3), 1500);
        assert_eq!(sync_latency_ms(&[1500], 1), 1500);
    }

    #[test]
    fn nothing_waits_for_a_majority_that_is_down_or_without_bound() {
        assert_eq!(sync_latency_ms(&[1500], 3), 0);
        assert_eq!(sync_latency_ms(&[60_000, 60_000], 3), 3000);
    }
}
