//! Checks that a majority elects a leader on slow disks.
//!
//! Disks also become slow among the other faults. But there, it is rare that all of them are slow,
//! a leader goes, and the other nodes can still work. So this follows the faults.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{PATIENCE, World};
use crate::faults::{Fault, FaultKind};
use crate::host::NodeHost;
use crate::randomness::Dice;
use crate::time;

/// The check is made in one of this many runs, on average.
const CHECKED_ONCE_IN: u64 = 4;
/// With more nodes, the killed one would be replaced, and a change of members ends the check.
const NODE_COUNT: usize = 3;
/// Each fsync takes longer than the shortest timeout of an election.
const SYNC_DELAY_MS: RangeInclusive<u64> = 500..=1_000;
/// The shard whose leader is killed. Every cluster has it.
const SHARD_ID: u32 = 1;

impl World {
    /// In some runs, makes all disks slow and kills a leader, until the other nodes serve.
    pub(super) fn check_slow_election(&mut self, seed: u64) -> Result<()> {
        let mut dice = Dice::new(seed, "slow election");
        if !dice.once_in(CHECKED_ONCE_IN) || self.in_service.len() != NODE_COUNT {
            return Ok(());
        }
        if !self.wait_until_settled()? {
            return Ok(());
        }
        let Some(leader_id) = self.hosts().find(|host| leads(host)).map(|host| host.id) else {
            return Ok(());
        };

        let delay_ms = dice.within(SYNC_DELAY_MS);
        self.observer.line(&format!(
            "all fsyncs take {delay_ms} ms, and node {leader_id} is killed"
        ));
        let slow_disks = FaultKind::SlowDisks {
            nodes: self.in_service.clone(),
            delay_ms,
        };
        let kill = FaultKind::Kill { node: leader_id };
        for kind in [slow_disks, kill] {
            // The check holds the faults, and they end as soon as it is over.
            self.inflict(Fault {
                at: time::now(),
                kind,
                lasts: Duration::ZERO,
            });
        }

        self.check_majority_serves()
            .with_context(|| format!("with fsyncs of {delay_ms} ms"))?;
        self.run_until("all nodes are ready", PATIENCE, World::are_all_ready)
    }
}

/// Whether a node leads the shard [`SHARD_ID`].
fn leads(host: &NodeHost) -> bool {
    let Some(node) = host.running() else {
        return false;
    };
    let Some(shard) = node.replication().shard(SHARD_ID) else {
        return false;
    };
    let view = shard.leader().borrow().clone();
    view.is_here
}
