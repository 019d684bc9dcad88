//! Each node stops in turn, while clients of all simulated protocols use only that node.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_tests::pinned_clients::{PinnedClients, Ports};

use super::cluster::{Cluster, NODES};
use super::{STOPS_WITHIN, others};
use crate::network::{CLIENTS, address};
use crate::progress::PATIENCE;
use crate::time;

/// The pause for load balancers in the second round. The first has none.
const PAUSE: Duration = Duration::from_secs(5);

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    // Each node learns of the pause when it starts again in the first round.
    cluster.set_stop_pause(PAUSE);
    for pause in [Duration::ZERO, PAUSE] {
        for id in NODES {
            stop_under_load(cluster, id, pause)?;
            cluster.start_again(&[id])?;
        }
    }
    Ok(())
}

/// Stops a node. Fails if a write lacks its reply, or a pipeline or a transaction is cut short.
fn stop_under_load(cluster: &mut Cluster, id: usize, pause: Duration) -> Result<()> {
    let name = format!("drain{}", time::now().as_millis());
    let node = ports(cluster, id);
    let witness = ports(cluster, others(id)[0]);
    let clients = cluster.block_on(async move { PinnedClients::start(&name, &node, &witness) })?;
    cluster.within(PATIENCE, "the clients write", |_| clients.have_begun())?;

    let began = time::now();
    cluster.stop(&[id], pause + STOPS_WITHIN)?;
    ensure!(time::now() - began >= pause, "node {id} made no pause");

    let cut_short = cluster.block_on(clients.finish())??;
    ensure!(cut_short.is_empty(), "node {id} cut short: {cut_short:?}");
    Ok(())
}

fn ports(cluster: &Cluster, id: usize) -> Ports {
    Ports {
        connector: cluster.network().connector(CLIENTS),
        grpc: address(id),
        redis: address(id),
        memcached: address(id),
    }
}
