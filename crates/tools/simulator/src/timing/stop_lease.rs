//! Nodes that are told to stop wait until the cluster can spare them, but not forever.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{RestartNodeRequest, StatusScope};
use futures::future::try_join_all;
use tokio::time::sleep;

use super::cluster::{Cluster, NODES};
use super::{STOPS_WITHIN, check_outage, health, load};
use crate::network::address;

const STOP_WAIT: Duration = Duration::from_secs(40);
/// How long a node stays off. That is longer than an election, so two absent nodes would show.
const OFF_TIME: Duration = Duration::from_secs(4);
/// The longest pause of the writes. It is well below [`OFF_TIME`].
const OUTAGE_MAX: Duration = Duration::from_secs(2);
/// The time until the next node has the lease, and has stopped.
const TURN_WITHIN: Duration = Duration::from_secs(10);
/// A node that has noticed that it has no majority waits for ten seconds.
const UNREADY_STOPS_WITHIN: Duration = Duration::from_secs(14);
const REQUEST_PAUSE: Duration = Duration::from_millis(100);

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    cluster.set_stop_wait(STOP_WAIT);
    cluster.stop(&NODES, STOPS_WITHIN)?;
    cluster.start_again(&NODES)?;

    let running = load(cluster, &NODES)?;
    restart_all_at_once(cluster)?;
    request_all_restarts_at_once(cluster)?;
    check_outage(cluster, running, OUTAGE_MAX)?;

    check_waits_for_absent_node(cluster)?;
    check_wait_is_bounded(cluster)
}

fn is_off(cluster: &Cluster, id: usize) -> bool {
    cluster.host(id).process.is_none()
}

fn off_ids(cluster: &Cluster) -> Vec<usize> {
    NODES
        .into_iter()
        .filter(|id| is_off(cluster, *id))
        .collect()
}

/// Does what `systemctl restart` does on all machines at the same moment.
fn restart_all_at_once(cluster: &mut Cluster) -> Result<()> {
    for id in NODES {
        cluster.host(id).terminate();
    }

    let mut restarted = BTreeSet::new();
    while restarted.len() < NODES.len() {
        let has_stopped = |cluster: &Cluster| !off_ids(cluster).is_empty();
        cluster.within(TURN_WITHIN, "the next node has stopped", has_stopped)?;
        cluster.run_for(OFF_TIME)?;

        let off = off_ids(cluster);
        ensure!(off.len() == 1, "nodes {off:?} are off at the same time");
        let is_first_stop = restarted.insert(off[0]);
        ensure!(is_first_stop, "node {} has stopped twice", off[0]);
        cluster.switch_on(&off)?;
    }
    cluster.start_again(&[])
}

/// Three operators ask for three restarts. [`Cluster`] checks that they do not overlap.
fn request_all_restarts_at_once(cluster: &mut Cluster) -> Result<()> {
    let starts_of = |cluster: &Cluster| {
        NODES.map(|id| {
            cluster
                .node(id)
                .map(|node| node.replication().node().starts)
        })
    };
    let expected = starts_of(cluster).map(|starts| Some(starts? + 1));

    let client = cluster.connect()?;
    cluster.block_on(async move {
        try_join_all(NODES.map(|id| request_restart(&client, id))).await
    })??;
    let have_restarted = |cluster: &Cluster| starts_of(cluster) == expected;
    cluster.within(TURN_WITHIN, "each node has restarted once", have_restarted)?;
    cluster.start_again(&[])
}

/// Repeats the request until the node has begun to restart.
async fn request_restart(client: &Client, id: usize) -> Result<()> {
    let address = address(id);
    let admin = client.admin();
    let status = admin.status_in(&address, StatusScope::Node).await?;
    let request = RestartNodeRequest {
        node_id: id as u64,
        starts: status.own_details().starts,
        dry_run: false,
    };

    loop {
        let answer = admin.restart_node(&address, request).await?;
        if answer.obstacles.is_empty() {
            return Ok(());
        }
        sleep(REQUEST_PAUSE).await;
    }
}

fn check_waits_for_absent_node(cluster: &mut Cluster) -> Result<()> {
    let [absent, stopping, _] = NODES;
    cluster.kill(absent, false);
    cluster.host(stopping).terminate();
    cluster.run_for(STOP_WAIT / 2)?;
    ensure!(
        !is_off(cluster, stopping) && cluster.not_ready(stopping).is_none(),
        "node {stopping} does not serve while it should wait"
    );

    cluster.switch_on(&[absent])?;
    let has_stopped = |cluster: &Cluster| is_off(cluster, stopping);
    cluster.within(TURN_WITHIN, "the waiting node has stopped", has_stopped)?;
    cluster.start_again(&[stopping])
}

fn check_wait_is_bounded(cluster: &mut Cluster) -> Result<()> {
    let [absent, stopping, last] = NODES;
    cluster.kill(absent, false);
    cluster.stop(&[stopping], STOP_WAIT + STOPS_WITHIN)?;
    health::check_raises_no_leader(cluster, last)?;
    cluster.stop(&[last], UNREADY_STOPS_WITHIN)
}
