//! Checks that a cluster with one shard splits by itself when that helps, and only then. Meanwhile,
//! clients call a script in the style of Tokyo Tyrant's, and no call may fail or lose a count.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_platform::threads;
use cirrus_tests::node_client::call_request;
use cirrus_tests::placement::set;
use futures::future::join_all;

use super::cluster::{Cluster, NODES};
use crate::progress::PATIENCE;

/// The nodes that join in [`in_nodes`].
pub(super) const LATE_NODES: [usize; 3] = [4, 5, 6];

/// Each client has a user of its own. Half of them are in each half of the slots.
const CLIENTS: usize = 4;
const CALL_PAUSE: Duration = Duration::from_millis(100);
/// With this time for each call, the clients keep the executor busy.
const COMMAND_TIME: Duration = Duration::from_millis(100);
/// How soon a split is complete once the shard is too large, or the nodes have started.
const SPLITS_WITHIN: Duration = Duration::from_secs(20);
/// The same once the shard is busy, which it must be for 30 s.
const BUSY_SPLITS_WITHIN: Duration = Duration::from_secs(50);
/// How soon after the split each node has a replica.
const SPREADS_WITHIN: Duration = Duration::from_secs(30);
/// How long the clients work before a change, and after it.
const SETTLE_TIME: Duration = Duration::from_secs(3);

const LIBRARY: &str = "
function count_all(user)
    local count = (tonumber(_stashget('calls')) or 0) + 1
    _stashput('calls', count)
    return count
end

function count_own(user) return kv.incr(user) end";

/// What the clients call.
#[derive(Clone, Copy, Default)]
enum Work {
    /// Counts in the stash, which is in the other half of the slots for half of the users.
    #[default]
    Shared,
    /// Counts in a key of the client's own user.
    Separate,
}

/// What the clients do, and what they have seen so far.
#[derive(Default)]
struct Calls {
    work: Cell<Work>,
    is_over: Cell<bool>,
    have_ended: Cell<bool>,
    /// The results of [`Work::Shared`].
    counts: RefCell<Vec<usize>>,
    errors: RefCell<Vec<String>>,
}

pub(super) fn in_size(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    let calls = start_calls(cluster, &client)?;

    // This is 1.5 MiB, so each half stays below the limit.
    cluster.block_on(async move {
        set(&client, "split_mib", 1).await?;
        for number in 0..96 {
            let value = vec![7_u8; 16 << 10];
            client.put(format!("large-{number}"), value).await?;
        }
        anyhow::Ok(())
    })??;
    cluster.within(SPLITS_WITHIN, "the large shard is split", has_split)?;
    finish_calls(cluster, &calls)
}

pub(super) fn in_load(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    let calls = start_calls(cluster, &client)?;

    threads::simulate_command_time(Some(COMMAND_TIME));
    cluster.run_for(BUSY_SPLITS_WITHIN)?;
    ensure!(
        !has_split(cluster),
        "a split has made half of all calls transactions across shards"
    );

    calls.work.set(Work::Separate);
    cluster.within(BUSY_SPLITS_WITHIN, "the busy shard is split", has_split)?;

    threads::simulate_command_time(None);
    calls.work.set(Work::Shared);
    finish_calls(cluster, &calls)
}

pub(super) fn in_nodes(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    let calls = start_calls(cluster, &client)?;

    cluster.switch_on(&LATE_NODES)?;
    cluster.within(SPLITS_WITHIN, "the shard is split for the nodes", has_split)?;
    cluster.within(SPREADS_WITHIN, "each node has one replica", |cluster| {
        cluster.ids().all(|id| data_replicas(cluster, id) == 1)
    })?;
    finish_calls(cluster, &calls)
}

/// Whether the first nodes know that the shard has been split.
pub(super) fn has_split(cluster: &Cluster) -> bool {
    NODES.into_iter().all(|id| {
        let layout = cluster.node(id).map(|node| node.cluster().layout());
        layout.is_some_and(|layout| !layout.splits.is_empty())
    })
}

fn data_replicas(cluster: &Cluster, id: usize) -> usize {
    let Some(node) = cluster.node(id) else {
        return 0;
    };
    // One of the replicas is the catalog's.
    node.replication().shards().len().saturating_sub(1)
}

/// Starts the clients, and lets them work on the only shard for a while.
fn start_calls(cluster: &mut Cluster, client: &Client) -> Result<Rc<Calls>> {
    let uploader = client.clone();
    cluster.block_on(async move { uploader.admin().upload_library("old", LIBRARY).await })??;

    let calls = Rc::new(Calls::default());
    let shared = calls.clone();
    let client = client.clone();
    let clients = async move {
        let users = (0..CLIENTS).map(|number| format!("user{number}"));
        join_all(users.map(|user| keep_calling(&client, user, &shared))).await;
        shared.have_ended.set(true);
    };
    cluster.block_on(async move { drop(tokio::task::spawn_local(clients)) })?;

    cluster.run_for(SETTLE_TIME)?;
    ensure!(!has_split(cluster), "the shard was split without a reason");
    Ok(calls)
}

async fn keep_calling(client: &Client, user: String, calls: &Calls) {
    while !calls.is_over.get() {
        if let Err(error) = call(client, &user, calls).await {
            calls.errors.borrow_mut().push(format!("{user}: {error:#}"));
            return;
        }
        tokio::time::sleep(CALL_PAUSE).await;
    }
}

async fn call(client: &Client, user: &str, calls: &Calls) -> Result<()> {
    match calls.work.get() {
        Work::Shared => {
            let request = call_request("old.count_all", user, &[]);
            let response = client.raw().send(request).await?;
            let count = std::str::from_utf8(&response.result)?.parse()?;
            calls.counts.borrow_mut().push(count);
        }
        Work::Separate => {
            let request = call_request("old.count_own", user, &[]);
            client.raw().send(request).await?;
        }
    }
    Ok(())
}

/// Lets the clients work a little longer. Checks that no call has failed, and that each has got the
/// next count from the stash.
fn finish_calls(cluster: &mut Cluster, calls: &Calls) -> Result<()> {
    let counted_before = calls.counts.borrow().len();
    cluster.run_for(SETTLE_TIME)?;
    calls.is_over.set(true);
    cluster.within(PATIENCE, "the clients have ended", |_| {
        calls.have_ended.get()
    })?;

    let errors = calls.errors.take();
    ensure!(errors.is_empty(), "calls have failed: {errors:#?}");

    let mut counts = calls.counts.take();
    counts.sort_unstable();
    ensure!(counts.len() > counted_before, "no call followed the split");
    ensure!(
        counts.iter().copied().eq(1..=counts.len()),
        "the stash has lost or repeated counts: {counts:?}"
    );
    Ok(())
}
