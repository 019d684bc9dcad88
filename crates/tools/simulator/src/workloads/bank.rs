//! Runs the bank of `cirrus_tests` while the faults go on, and checks it in the cluster and in
//! restored ones.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use cirrus_client::Client;
use cirrus_tests::bank::{Bank, RunningBank};
use tokio::task::{JoinHandle, spawn_local};

use super::Site;
use crate::time::true_ms;

/// How soon the clients stop after the faults have ended.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// A bank whose clients have stopped.
pub(super) struct ClosedBank {
    bank: RunningBank,
    /// When its recorder started, in Unix milliseconds.
    opened_ms: u64,
}

/// Opens the accounts. The task ends after the faults.
pub(super) async fn start(client: &Client, site: &Site) -> Result<JoinHandle<Result<ClosedBank>>> {
    let is_alone = site.settings.focus.is_narrow();
    let (clients, pause_ms_max) = if is_alone {
        (rand::random_range(3..=6), 150)
    } else {
        (3, 1200)
    };
    let accounts = [3, 6, 12][rand::random_range(0..3)];
    let mut bank = Bank {
        accounts,
        clients,
        pause_max: Duration::from_millis(pause_ms_max),
    }
    .start(client)
    .await?;
    let opened_ms = true_ms() - bank.recorder().elapsed().as_millis() as u64;
    let progress = site.progress.clone();
    Ok(spawn_local(async move {
        while !progress.is_healed.load(Ordering::Relaxed) {
            tokio::time::sleep(LOOK_INTERVAL).await;
            if is_alone {
                progress
                    .operations
                    .store(bank.recorder().counts().answers, Ordering::Relaxed);
            }
        }
        bank.stop().await?;
        let counts = bank.recorder().counts();
        metrics::counter!("bank_transfers").increment(counts.transfers as u64);
        metrics::counter!("bank_totals").increment(counts.totals as u64);
        Ok(ClosedBank { bank, opened_ms })
    }))
}

impl ClosedBank {
    /// Checks the history, and the accounts in the cluster.
    pub(super) async fn check_present(&mut self) -> Result<()> {
        self.bank.check().await
    }

    /// Checks that a cluster has the accounts of a moment between two Unix times.
    pub(super) async fn check(
        &self,
        client: &Client,
        moment_ms: RangeInclusive<u64>,
    ) -> Result<()> {
        let since_opening =
            |at_ms: &u64| Duration::from_millis(at_ms.saturating_sub(self.opened_ms));
        self.bank
            .check_moment(
                client,
                since_opening(moment_ms.start())..=since_opening(moment_ms.end()),
            )
            .await
    }
}
