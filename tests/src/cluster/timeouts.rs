//! How long the nodes and clients of a test cluster wait for each other.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::ClientConfig;

use crate::tier;

/// The test group in `.config/nextest.toml` of which only few tests run at the same time.
const FAILOVER_GROUP: &str = "failover";

/// The timeouts of a test cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeouts {
    /// Long enough that a node which waits for a processor does not count as failed, and it never
    /// counts as slow. A leader that is killed is still replaced at once, since its machine refuses
    /// connections.
    Patient,
    /// The defaults of Cirrus, for tests of failover. Such a test must tolerate an election at any
    /// time.
    Production,
}

impl Timeouts {
    /// Returns the environment variables for a node.
    pub(super) fn of_nodes(self) -> Result<Vec<(&'static str, &'static str)>> {
        if self == Timeouts::Patient {
            let mut variables = vec![
                ("CIRRUS_REPLICATION_HEARTBEAT_MS", "200"),
                ("CIRRUS_REPLICATION_ELECTION_MIN_MS", "1200"),
                ("CIRRUS_REPLICATION_ELECTION_MAX_MS", "1600"),
                ("CIRRUS_REPLICATION_AVOID_SLOW_NODES", "false"),
            ];
            // A node that polls for work takes processor time from other tests. Those with the
            // timeouts of production still poll.
            if !tier::is_full() {
                variables.push(("CIRRUS_IDLE_POLL_US", "0"));
            }
            return Ok(variables);
        }
        let is_in_group = std::env::var("NEXTEST_TEST_GROUP")
            .ok()
            .is_none_or(|group| group == FAILOVER_GROUP);
        ensure!(
            is_in_group,
            "add this test to the group `{FAILOVER_GROUP}` in .config/nextest.toml"
        );
        Ok(Vec::new())
    }

    /// Sets a client's timeouts.
    pub(super) fn of_client(self, config: ClientConfig) -> ClientConfig {
        match self {
            Timeouts::Patient => ClientConfig {
                attempt_timeout: Duration::from_secs(10),
                connect_timeout: Duration::from_secs(5),
                keepalive_timeout: Duration::from_secs(5),
                ..config
            },
            Timeouts::Production => config,
        }
    }
}
