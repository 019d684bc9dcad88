//! Interferes with transactions across shards, and checks that they leave nothing behind.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_kv::ShardHead;
use tokio::time::Instant;

use super::{PATIENCE, World};
use crate::host::{Focus, Started};
use crate::interference::Action;
use crate::time;
use crate::wiretap::Overheard;

/// How long locks and commit records may outlast a fault, on machines that are never overloaded.
const UNLOCKED_WITHIN: Duration = Duration::from_secs(5);
/// How long a late copy may wait in its shard.
const COPY_TIMEOUT: Duration = Duration::from_secs(1);

impl World {
    pub(super) fn interfere(&mut self) {
        let overheard = self.network.take_overheard();
        for action in self.interference.step(time::now(), overheard) {
            match action {
                Action::Strike(fault) => {
                    self.observer.line(&format!("an ambush strikes: {fault}"));
                    let has_struck = self.inflict(fault);
                    metrics::counter!("ambushes").increment(has_struck.into());
                }
                Action::Deliver(copy) => self.deliver(*copy),
            }
        }
    }

    /// Hands a late copy of a command to its receiver, if that runs.
    fn deliver(&self, copy: Overheard) {
        let Overheard {
            message,
            transaction_id,
            receiver,
            shard_id,
            command,
            ..
        } = copy;
        let host = &self.nodes[receiver - 1];
        let (Some(process), Started::Runs(node)) = (&host.process, host.started()) else {
            return;
        };
        self.observer.line(&format!(
            "a copy of {message:?} of transaction {transaction_id:016x} reaches node {receiver}"
        ));
        process.spawn(async move {
            // Its sender has stopped waiting for the answer.
            let answer = node
                .router()
                .command(shard_id, command, Instant::now() + COPY_TIMEOUT, false)
                .await;
            metrics::counter!("late_copies").increment(answer.is_ok().into());
        });
    }

    /// Waits until no shard has a lock or a commit record. The faults must have ended, and the
    /// clients must begin no further requests.
    pub(super) fn wait_unlocked(&mut self) -> Result<()> {
        let bound = if self.settings.focus == Focus::Bank {
            UNLOCKED_WITHIN
        } else {
            PATIENCE
        };
        let waited = self.run_until("nothing is locked", bound, |world| {
            world.check_unlocked().is_ok()
        });
        waited.map_err(|error| match self.check_unlocked() {
            Ok(()) => error,
            Err(reason) => anyhow::anyhow!("{error:#}; {reason:#}"),
        })
    }

    /// Checks that each shard has a leader, which has no lock and no commit record.
    fn check_unlocked(&self) -> Result<()> {
        let mut known = BTreeSet::new();
        let mut led = BTreeSet::new();
        for host in self.hosts() {
            let Started::Runs(node) = host.started() else {
                continue;
            };
            known.extend(node.replication().stored_shards());
            for (shard_id, shard) in node.replication().shards() {
                if !shard.leads() {
                    continue;
                }
                let head = ShardHead::load(&shard.view())
                    .map_err(|failure| anyhow::anyhow!("{failure}"))?;
                ensure!(
                    head.lock_buckets == 0 && head.commit_records == 0,
                    "shard {shard_id} has {head:?}"
                );
                led.insert(shard_id);
            }
        }

        // The ids of the shards begin at 0, and have no gaps.
        let last = known.last().context("no node runs")?;
        ensure!(
            led.len() > *last as usize,
            "only shards {led:?} have leaders"
        );
        Ok(())
    }
}
