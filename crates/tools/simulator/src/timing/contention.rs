//! Checks that everybody gets a turn in a healthy cluster.

use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Result, ensure};
use cirrus_client::ClientConfig;

use super::cluster::{Cluster, NODES};
use crate::contention::{Contention, connect_patiently, open_transaction, overtaking};
use crate::network::{CLIENTS, address};
use crate::time;

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let config = ClientConfig {
        connector: cluster.network().connector(CLIENTS),
        clock: time::clock(Arc::default()),
        ..ClientConfig::new(NODES.map(address))
    };
    let prepare =
        async move { Contention::prepare(connect_patiently(config).await?, "healthy").await };
    let contention = Rc::new(cluster.block_on(prepare)??);

    // Each kind comes alone first, so that the report blames none for being stuck behind another.
    let mut violations = Vec::new();
    for writer in contention.draw_writers() {
        let shared = contention.clone();
        violations.extend(
            cluster.block_on(async move { overtaking::run_round(&shared, &[writer]).await })??,
        );
    }
    if violations.is_empty() {
        for group in overtaking::draw_groups(&contention) {
            let shared = contention.clone();
            violations.extend(
                cluster.block_on(async move { overtaking::run_round(&shared, &group).await })??,
            );
        }
    }

    let shared = contention.clone();
    violations.extend(cluster.block_on(async move { open_transaction::run(&shared).await })??);

    cluster.block_on(async move { contention.check_exactly_once().await })??;
    ensure!(
        violations.is_empty(),
        "not everybody got a turn: {}",
        violations.join("; ")
    );
    Ok(())
}
