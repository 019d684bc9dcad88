//! Checks that a connected majority serves while a broken link lasts. The cluster must be otherwise
//! well, so this follows the faults.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;

use super::{LOOK_INTERVAL, PATIENCE, World};
use crate::broken_links::{Breakage, check_all_serve};
use crate::network::CLIENTS;
use crate::randomness::Dice;
use crate::time;

/// How long the nodes may take to serve again. They need about 5 s, but messages and disks may be
/// slow here, and a hand-over may fail.
const SERVES_WITHIN: Duration = Duration::from_secs(20);
/// How long to wait for disks that still hang, and replicas that are still being filled.
const SETTLES_WITHIN: Duration = Duration::from_secs(15);

impl World {
    /// In every second run whose shards have three replicas, breaks links until the spared nodes
    /// serve all shards and are ready.
    pub(super) fn check_lasting_breakage(&mut self, seed: u64) -> Result<()> {
        let mut dice = Dice::new(seed, "lasting breakage");
        if dice.once_in(2) || self.in_service.len() < 3 {
            return Ok(());
        }
        if !self.wait_until_settled()? {
            self.observer
                .line("no links break, since the cluster has not settled");
            return Ok(());
        }

        let mut ids: Vec<usize> = self.in_service.iter().copied().collect();
        let breakage = Breakage::draw(&mut dice, &ids);
        let rejects = dice.once_in(3);
        self.observer.line(&format!(
            "links break until the others serve: {breakage:?}, rejects: {rejects}"
        ));
        self.network
            .block(breakage.blocked(self.settings.nodes), rejects);
        ids.retain(|id| breakage.spares(*id));

        let verdict = self.check_nodes_serve(&ids)?;
        verdict.with_context(|| format!("during {breakage:?}"))?;
        self.run_until("the connected nodes are ready", SERVES_WITHIN, |world| {
            ids.iter()
                .all(|id| world.nodes[id - 1].not_ready().is_none())
        })?;

        self.observer.line("the links work again");
        self.network.block(Default::default(), false);
        self.run_until("all nodes are ready", PATIENCE, World::are_all_ready)
    }

    /// Waits until no disk hangs and all replicas have their data. Returns false if that takes
    /// longer than [`SETTLES_WITHIN`].
    pub(super) fn wait_until_settled(&mut self) -> Result<bool> {
        let gives_up_at = time::now() + SETTLES_WITHIN;
        loop {
            let now = time::now();
            let has_hung_disk = self.hosts().any(|host| host.disk.hangs_until() > now);
            if !has_hung_disk && self.survives_lost_disk() {
                return Ok(true);
            }
            if now > gives_up_at {
                return Ok(false);
            }

            let next_look = now + LOOK_INTERVAL;
            self.run_until("the next look", PATIENCE, |_| time::now() >= next_look)?;
        }
    }

    /// Runs [`check_all_serve`] on the clients' host, and returns its verdict. The outer error is
    /// any other failure of the run in the meantime.
    fn check_nodes_serve(&mut self, ids: &[usize]) -> Result<Result<()>> {
        let ended = Arc::new(Mutex::new(None));
        let token = self.progress.token.lock().clone();
        let checking = check_all_serve(
            self.network.connector(CLIENTS),
            token,
            ids.to_vec(),
            SERVES_WITHIN,
        );
        let result = ended.clone();
        self.clients.spawn(async move {
            let checked = checking.await;
            metrics::counter!("lasting_breakages").increment(1);
            *result.lock() = Some(checked);
        });
        self.run_until("the connected nodes serve", PATIENCE, |_| {
            ended.lock().is_some()
        })?;

        let verdict = ended.lock().take();
        verdict.context("no result")
    }
}
