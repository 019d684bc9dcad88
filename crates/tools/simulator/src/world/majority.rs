//! Checks, while faults last, that a majority which can do any work serves.
//!
//! Faults follow each other so quickly that a cluster which never recovers from one of them would
//! be rescued by its end. So now and then the faults are held: none begins and none ends until
//! every shard has taken a write. The check knows nothing about kinds of faults. It only asks which
//! nodes can work, so a node that is slow or busy counts as one that must serve.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cirrus_server::ClusterNode;
use tokio::sync::oneshot;

use super::{LOOK_INTERVAL, PATIENCE, World};
use crate::broken_links::check_any_serves;
use crate::faults::FaultKind;
use crate::host::NodeHost;
use crate::network::CLIENTS;
use crate::randomness::Dice;
use crate::time;

/// How long a majority on healthy disks may take to serve. An election takes seconds, but a replica
/// may first need a snapshot, and blocking work may stall for [`time::STALL_MAX`] more than once.
const SERVES_WITHIN: Duration = Duration::from_secs(30);
/// How many fsyncs of the slowest disk the majority may take in addition.
const SERVES_WITHIN_FSYNCS: u32 = 20;
/// A node that waits longer for its processor answers no leader within its lease, and counts as
/// paused.
const PROCESSOR_WAIT_MAX: Duration = Duration::from_millis(300);
/// The faults are held after one in this many, on average.
const HELD_ONCE_IN: u64 = 6;

impl World {
    /// Whether to hold the faults after the one with this number.
    pub(super) fn holds_faults_after(&self, seed: u64, number: usize, kind: &FaultKind) -> bool {
        if self.settings.focus.is_narrow() {
            return false;
        }
        let is_kill = matches!(kind, FaultKind::Kill { .. });
        if is_kill && !self.longest_sync_delay().is_zero() {
            return true;
        }
        Dice::new(seed, &format!("hold after fault {number}")).once_in(HELD_ONCE_IN)
    }

    /// If every shard has a majority that can work, holds the faults until each has taken a write.
    pub(super) fn check_majority_serves(&mut self) -> Result<()> {
        let able = self.able_nodes();
        if !self.can_serve(&able) {
            return Ok(());
        }

        self.observer
            .line(&format!("the faults last until nodes {able:?} serve"));
        let mut held_steps = std::mem::take(&mut self.later);
        let verdict = self.wait_until_served(&able);
        self.later.append(&mut held_steps);
        verdict
    }

    /// Writes to every shard through these nodes. Ends without a verdict if one of them stops being
    /// able to work, for example because a fault that has been waiting for it strikes.
    fn wait_until_served(&mut self, able: &BTreeSet<usize>) -> Result<()> {
        let bound = SERVES_WITHIN + SERVES_WITHIN_FSYNCS * self.longest_sync_delay();
        let checking = check_any_serves(
            self.network.connector(CLIENTS),
            self.progress.token.lock().clone(),
            able.iter().copied().collect(),
            bound,
        );
        let (mut sender, mut receiver) = oneshot::channel();
        self.clients.spawn(async move {
            tokio::select! {
                verdict = checking => drop(sender.send(verdict)),
                () = sender.closed() => {}
            }
        });

        loop {
            let next_look = time::now() + LOOK_INTERVAL;
            self.run_until("the next look", PATIENCE, |_| time::now() >= next_look)?;

            if !self.able_nodes().is_superset(able) || !self.can_serve(able) {
                self.observer.line("the majority has changed meanwhile");
                return Ok(());
            }
            if let Ok(verdict) = receiver.try_recv() {
                verdict.with_context(|| {
                    format!(
                        "nodes {able:?} can work, and do not serve; {}",
                        self.describe()
                    )
                })?;
                self.observer.line("the majority serves");
                metrics::counter!("serving_majorities").increment(1);
                return Ok(());
            }
        }
    }

    fn longest_sync_delay(&self) -> Duration {
        let delays = self.hosts().map(|host| host.disk.sync_delay());
        delays.max().unwrap_or_default()
    }

    /// Returns nodes that can work, and that the clients and all the others among them reach.
    fn able_nodes(&self) -> BTreeSet<usize> {
        let mut able: BTreeSet<usize> = self
            .hosts()
            .filter(|host| self.can_work(host) && self.network.connects(CLIENTS, host.id))
            .map(|host| host.id)
            .collect();

        // Leave out the node with the most broken links, until no link is broken.
        loop {
            let broken_links = |id: &usize| {
                let is_cut_off = |other: &&usize| !self.network.connects(*id, **other);
                able.iter().filter(is_cut_off).count()
            };
            let cut_off = able.iter().copied().filter(|id| broken_links(id) > 0);
            let Some(worst) = cut_off.max_by_key(broken_links) else {
                return able;
            };
            able.remove(&worst);
        }
    }

    /// Whether a node runs, and can store something, however slowly.
    fn can_work(&self, host: &NodeHost) -> bool {
        let Some(node) = host.running() else {
            return false;
        };
        let has_failed = node.replication().failed().is_some() || host.is_tainted();
        // A follower that needs a snapshot cannot get one from a damaged leader.
        let is_damaged = self.damaged_block_on == Some(host.id);
        let is_paused =
            self.paused.contains(&host.id) || host.starvation.longest_wait() > PROCESSOR_WAIT_MAX;
        !has_failed && !is_damaged && !is_paused && host.disk.takes_writes()
    }

    /// Whether these nodes have all that they need to serve every shard.
    fn can_serve(&self, able: &BTreeSet<usize>) -> bool {
        // Holding a wrong clock would let it overlap with the next, which nothing has to survive.
        let is_wrong = |host: &NodeHost| host.clock_ahead_ms.load(Ordering::Relaxed) != 0;
        let has_wrong_clock = self.nodes.iter().any(is_wrong);
        // The delays of the slow network are longer than a leader's lease, so nothing can commit.
        if has_wrong_clock || self.network.is_slow() || !self.services.has_keys() {
            return false;
        }

        let nodes: Vec<Arc<ClusterNode>> = able
            .iter()
            .filter_map(|id| self.nodes[id - 1].running())
            .collect();
        let last_shard_id = self
            .hosts()
            .filter_map(NodeHost::running)
            .flat_map(|node| node.replication().stored_shards())
            .fold(self.settings.shards, u32::max);
        (0..=last_shard_id).all(|shard_id| has_majority(&nodes, shard_id))
    }
}

/// Whether the voters on these nodes are a majority of a shard, by the members that each of them
/// knows, and no change of the members is under way.
fn has_majority(nodes: &[Arc<ClusterNode>], shard_id: u32) -> bool {
    let mut voter_ids = BTreeSet::new();
    let mut reports = Vec::new();
    for node in nodes {
        if let Some(shard) = node.replication().shard(shard_id)
            && shard.is_established()
        {
            voter_ids.insert(node.replication().node().node_id);
            reports.push(shard.report());
        }
    }

    let Some(first) = reports.first() else {
        return false;
    };
    let all_agree = reports
        .iter()
        .all(|report| report.membership_index == first.membership_index && !report.is_changing);
    let is_majority = reports.iter().all(|report| {
        let working = report.voters.intersection(&voter_ids).count();
        working * 2 > report.voters.len() + report.lost_voters.len()
    });
    all_agree && is_majority
}
