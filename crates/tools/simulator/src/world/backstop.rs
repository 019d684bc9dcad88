//! Restarts the nodes that poison has hit, and checks that all end up with the same incidents.
//!
//! The number of restarts is not checked here: a node that is cut off warns nobody, and a crash may
//! destroy an incident's only copy.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;

use super::{PATIENCE, World};
use crate::host::{NodeHost, agreed_incidents};
use crate::time;

/// How long poison that a fault has held back may still take to reach its shard.
const LATE_POISON_TIME: Duration = Duration::from_secs(10);
/// Nodes exchange their incidents every 10 s. Messages and disks may still be slow.
const AGREES_WITHIN: Duration = Duration::from_secs(60);

impl World {
    /// Replaces the process of a node that has stopped itself. A paused process only gets that far
    /// once it resumes.
    pub(super) fn restart(&mut self, id: usize) -> Result<()> {
        if self.paused.contains(&id) {
            return Ok(());
        }
        self.observer.line(&format!("node {id} restarts itself"));
        self.crash(id, false);
        self.start(id)
    }

    /// Ends the poison, and waits for its last restart, since the checks that follow rely on a
    /// cluster that is well.
    pub(super) fn recover_from_poison(&mut self) -> Result<()> {
        self.progress
            .is_poison_forbidden
            .store(true, Ordering::Relaxed);
        self.run_until("the poison is answered", PATIENCE, |world| {
            !world.progress.is_poison_under_way.load(Ordering::Relaxed)
        })?;

        let disks_work_at = self
            .hosts()
            .map(|host| host.disk.hangs_until())
            .fold(time::now(), Duration::max);
        let arrived_at = disks_work_at + time::STALL_MAX + LATE_POISON_TIME;
        self.run_until("late poison has arrived", PATIENCE, |_| {
            time::now() >= arrived_at
        })?;

        self.run_until("all poisoned nodes have restarted", PATIENCE, |world| {
            world.are_all_ready() && !world.hosts().any(NodeHost::is_tainted)
        })?;
        self.run_until("all nodes agree on the incidents", AGREES_WITHIN, |world| {
            agreed_incidents(world.hosts()).is_some()
        })
    }
}
