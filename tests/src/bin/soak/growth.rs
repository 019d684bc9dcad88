//! Measures what a node uses, and decides whether that keeps growing.

use anyhow::{Result, ensure};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::disk_usage::bytes_in;

/// With fewer rounds, the caches are still filling after the first third of the run.
pub(crate) const ROUNDS_MIN: usize = 40;

/// The log's files grow in steps of 16 MiB, which can be an hour apart under a light load. So they
/// have a limit on their size instead of one on their growth.
const LOG_MIB_MAX: u64 = 256;

/// What a node uses at the end of a round.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// Anonymous memory. The binary's pages are left out, since the kernel may drop them.
    pub(crate) memory_mib: u64,
    pub(crate) threads: u64,
    pub(crate) open_files: u64,
    pub(crate) log_mib: u64,
    /// The data directory without the log.
    pub(crate) data_mib: u64,
}

impl Usage {
    pub(crate) fn measure(cluster: &TestCluster, node_id: u64) -> Result<Usage> {
        let directory = cluster.data_directory(node_id)?;
        let log_bytes = bytes_in(&directory.join("log"))?;
        Ok(Usage {
            memory_mib: cluster.anonymous_bytes(node_id)? >> 20,
            threads: cluster.threads(node_id)? as u64,
            open_files: cluster.open_files(node_id)? as u64,
            log_mib: log_bytes >> 20,
            data_mib: bytes_in(directory)?.saturating_sub(log_bytes) >> 20,
        })
    }
}

struct Resource {
    name: &'static str,
    amount: fn(&Usage) -> u64,
    /// It does not depend on the run's length, so a longer run finds a slower leak.
    growth_max: u64,
}

const RESOURCES: [Resource; 4] = [
    Resource {
        name: "MiB of memory",
        amount: |usage| usage.memory_mib,
        growth_max: 8,
    },
    Resource {
        name: "threads",
        amount: |usage| usage.threads,
        growth_max: 8,
    },
    Resource {
        name: "open files",
        amount: |usage| usage.open_files,
        growth_max: 32,
    },
    Resource {
        name: "MiB of data",
        amount: |usage| usage.data_mib,
        growth_max: 32,
    },
];

impl Resource {
    /// Unlike a maximum, a median ignores a round that happens to end during a compaction.
    fn median(&self, rounds: &[Usage]) -> u64 {
        let mut amounts: Vec<u64> = rounds.iter().map(self.amount).collect();
        amounts.sort_unstable();
        amounts[amounts.len() / 2]
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    Steady,
    TooFewRounds,
}

/// Compares the last third of the rounds with the middle third, and fails if something has grown.
pub(crate) fn check_growth(rounds: &[Usage]) -> Result<Growth> {
    for Usage { log_mib, .. } in rounds {
        ensure!(
            *log_mib <= LOG_MIB_MAX,
            "the log took {log_mib} MiB, and may take {LOG_MIB_MAX}"
        );
    }
    if rounds.len() < ROUNDS_MIN {
        return Ok(Growth::TooFewRounds);
    }

    let third = rounds.len() / 3;
    for resource in &RESOURCES {
        let before = resource.median(&rounds[third..2 * third]);
        let after = resource.median(&rounds[2 * third..]);
        ensure!(
            after <= before + resource.growth_max,
            "the node grew from {before} to {after} {}, and may grow by {}",
            resource.name,
            resource.growth_max
        );
    }
    Ok(Growth::Steady)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(minutes: u64, memory_mib: fn(u64) -> u64) -> Result<Growth> {
        let usage = |minute| Usage {
            memory_mib: memory_mib(minute),
            ..Usage::default()
        };
        let rounds: Vec<Usage> = (0..minutes).map(usage).collect();
        check_growth(&rounds)
    }

    #[test]
    fn a_slow_leak_fails_the_soak() {
        assert!(verdict(40, |minute| 500 + minute).is_err());
        assert!(verdict(120, |minute| 500 + minute / 4).is_err());
    }

    #[test]
    fn a_cache_that_fills_and_a_single_peak_pass_the_soak() {
        let cache = verdict(120, |minute| minute.min(40));
        assert_eq!(cache.unwrap(), Growth::Steady);

        let peak = verdict(120, |minute| if minute == 110 { 500 } else { 50 });
        assert_eq!(peak.unwrap(), Growth::Steady);
    }

    #[test]
    fn a_short_soak_claims_nothing_about_growth() {
        assert_eq!(verdict(10, |_| 50).unwrap(), Growth::TooFewRounds);
    }
}
