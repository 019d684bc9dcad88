//! Lets writers compete for busy databases. A fault may cost a waiter its place, so turns are only
//! checked in a calm phase afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Client, ClientConfig};
use cirrus_platform::threads;
use cirrus_tests::wait::eventually;
use futures::future::join_all;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep};

use super::Site;
use crate::contention::writers::Method;
use crate::contention::{Contention, connect_patiently, overtaking};
use crate::time;

/// During the faults, the contention comes in bursts, which keeps a run cheap.
const BURST_TIME: Duration = Duration::from_secs(2);
const BURST_PAUSE_MAX_MS: u64 = 8000;
const WRITERS_PER_BURST: usize = 5;
/// How long the nodes get to catch up after the last stall.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The writers that run beside the faults.
pub(super) struct Contenders {
    task: JoinHandle<Result<Contention>>,
    config: ClientConfig,
}

impl Contenders {
    pub(super) async fn start(
        client: &Client,
        config: &ClientConfig,
        site: &Site,
    ) -> Result<Contenders> {
        let contention = Contention::prepare(client.clone(), "faulty").await?;
        let schedule = contention
            .draw_writers()
            .into_iter()
            .find(|writer| writer.method == Method::Schedule);
        let schedule_id = contention
            .write(&schedule.context("no writer is a schedule")?)
            .await;

        let site = site.clone();
        let task = spawn_local(async move {
            while site.goes_on(BURST_PAUSE_MAX_MS).await {
                burst(&contention).await;
            }
            contention.delete_schedule(schedule_id).await?;
            Ok(contention)
        });
        Ok(Contenders {
            task,
            config: config.clone(),
        })
    }

    /// Checks the writes, and then runs the calm phase. All other workloads must have ended.
    pub(super) async fn check(self, site: &Site) -> Result<()> {
        self.task.await??.check_exactly_once().await?;

        calm_down(site).await;
        check_turns(connect_patiently(self.config).await?).await?;
        threads::simulate(time::of_blocking_work);
        Ok(())
    }
}

async fn burst(contention: &Contention) {
    // One schedule ticks all the time. A request for another one could be delayed until after its
    // deletion.
    let mut writers = contention.draw_writers();
    writers.retain(|writer| writer.method != Method::Schedule);

    let until = Instant::now() + BURST_TIME;
    let arrivals = writers.iter().take(WRITERS_PER_BURST).map(async |writer| {
        sleep(rand::random_range(Duration::ZERO..BURST_TIME)).await;
        contention.write(writer).await;
    });
    tokio::join!(
        contention.keep_busy(|| Instant::now() < until),
        join_all(arrivals)
    );
}

/// Ends the random stalls of threads, disks and messages, and waits for those that have begun.
async fn calm_down(site: &Site) {
    threads::simulate(time::of_steady_work);
    site.network.make_steady();
    for machine in &site.machines {
        machine.disk.make_steady();
    }

    let disks_work_at = site
        .machines
        .iter()
        .map(|machine| machine.disk.hangs_until())
        .max()
        .unwrap_or_default();
    sleep(disks_work_at.saturating_sub(time::now()) + time::STALL_MAX + SETTLE_TIME).await;
}

async fn check_turns(client: Client) -> Result<()> {
    // The users are new ones, so that they are spread over the shards that splits have added.
    let contention = Contention::prepare(client.clone(), "calm").await?;

    let mut violations = Vec::new();
    for group in overtaking::draw_groups(&contention) {
        let terms_before = terms(&client).await?;
        let found = overtaking::run_round(&contention, &group).await?;
        if terms(&client).await? == terms_before {
            metrics::counter!("contention_rounds").increment(1);
            violations.extend(found);
        } else {
            tracing::info!("this round of contention does not count, since a leader has changed");
        }
    }

    contention.check_exactly_once().await?;
    ensure!(
        violations.is_empty(),
        "not everybody got a turn: {}",
        violations.join("; ")
    );
    Ok(())
}

/// Returns each shard's term, once all have leaders.
async fn terms(client: &Client) -> Result<BTreeMap<u32, u64>> {
    eventually("all shards have leaders", async || {
        let shards = client.admin().status().await?.shards;
        ensure!(
            shards.iter().all(|shard| shard.leader_node_id != 0),
            "{shards:?}"
        );
        Ok(shards
            .iter()
            .map(|shard| (shard.shard_id, shard.term))
            .collect())
    })
    .await
}
