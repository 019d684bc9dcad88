//! Checks that no client notices a stop, the return of leaders to a restarted node, or a split,
//! unless it keeps a transaction open for long.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_client::sql::Database;
use cirrus_proto::v1::SplitShardsRequest;
use cirrus_tests::node_client::NodeClient;
use futures::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, NODES};
use super::{HANDOVER_OUTAGE_MAX, SHARD, STOPS_WITHIN, keys, others};
use crate::progress::PATIENCE;
use crate::time;

/// There are enough users that some are in each half of the shard.
const USERS: usize = 8;
/// How long a client waits within a transaction. With its requests, that is just under a second.
const THINK_TIME: Duration = Duration::from_millis(800);
/// Several clients write to each database, so that some always wait for its lock. A read-only
/// transaction has no lock by which a leader could find it.
const BEGIN_STATEMENTS: [&str; 4] = ["BEGIN", "BEGIN DEFERRED", "SAVEPOINT outermost", READ_ONLY];
const READ_ONLY: &str = "BEGIN TRANSACTION READONLY";
const PUT_PAUSE: Duration = Duration::from_millis(20);
/// How much longer a stop may take while transactions are open.
const STOP_DELAY_MAX: Duration = Duration::from_millis(1500);
/// How long the clients go on after each change.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// What the clients have seen so far.
#[derive(Default)]
struct Tally {
    is_over: Cell<bool>,
    have_ended: Cell<bool>,
    commits: Cell<i64>,
    longest_put: Cell<Duration>,
    errors: RefCell<Vec<String>>,
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader_of(SHARD)?;
    let client = cluster.connect()?;
    let databases = create_databases(cluster, &client)?;
    let tally = Rc::new(Tally::default());
    start_clients(cluster, &databases, others(leader)[0], &tally)?;
    cluster.run_for(SETTLE_TIME)?;

    stop(cluster, leader)?;
    check_unnoticed(cluster, &tally, "a stop")?;

    cluster.switch_on(&[leader])?;
    let has_returned = |cluster: &Cluster| cluster.leads(leader, SHARD);
    while_ready(
        cluster,
        &others(leader),
        "the leader has returned",
        has_returned,
    )?;
    check_unnoticed(cluster, &tally, "the return of the leader")?;

    split(cluster, &client)?;
    check_unnoticed(cluster, &tally, "a split")?;

    tally.is_over.set(true);
    cluster.within(PATIENCE, "the clients have ended", |_| {
        tally.have_ended.get()
    })?;
    check_unnoticed(cluster, &tally, "the end")?;
    check_rows(cluster, databases, tally.commits.get())?;

    // A transaction that never ends delays a stop only for a moment.
    let database = client.database(keys(cluster, "user", 1)?.concat(), "log");
    let _open = cluster.block_on(async move { database.begin().await })??;
    stop(cluster, cluster.leader_of(SHARD)?)
}

/// Creates a database for each of some users of [`SHARD`].
fn create_databases(cluster: &mut Cluster, client: &Client) -> Result<Vec<Database>> {
    let mut databases = Vec::new();
    for user in keys(cluster, "user", USERS)? {
        let database = client.database(user, "log");
        databases.push(database.clone());
        cluster
            .block_on(async move { database.execute("CREATE TABLE log (entry)", ()).await })??;
    }
    Ok(databases)
}

/// Starts the transactions, and writes without request ids through the node `entry_id`.
fn start_clients(
    cluster: &mut Cluster,
    databases: &[Database],
    entry_id: usize,
    tally: &Rc<Tally>,
) -> Result<()> {
    let key = keys(cluster, "key", 1)?.concat();
    let entry = cluster.client(entry_id, PATIENCE)?;
    let databases = databases.to_vec();
    let tally = tally.clone();

    let clients = async move {
        let mut transactions = Vec::new();
        for database in &databases {
            for begin in BEGIN_STATEMENTS {
                transactions.push(keep_transacting(database, begin, &tally));
            }
        }
        join(join_all(transactions), keep_putting(&entry, &key, &tally)).await;
        tally.have_ended.set(true);
    };
    cluster.block_on(async move { drop(tokio::task::spawn_local(clients)) })
}

async fn keep_transacting(database: &Database, begin: &str, tally: &Tally) {
    while !tally.is_over.get() {
        if let Err(error) = transact(database, begin, tally).await {
            tally
                .errors
                .borrow_mut()
                .push(format!("{begin}: {error:#}"));
            return;
        }
    }
}

/// Runs one transaction. Like an ORM, it does not begin again after a failure.
async fn transact(database: &Database, begin: &str, tally: &Tally) -> Result<()> {
    let writes = begin != READ_ONLY;
    let statement = if writes {
        "INSERT INTO log VALUES (1)"
    } else {
        "SELECT count(*) FROM log"
    };

    let mut connection = database.connect();
    connection.execute(begin, ()).await.context("BEGIN")?;
    sleep(THINK_TIME).await;
    connection.execute(statement, ()).await.context(statement)?;
    connection.execute("COMMIT", ()).await.context("COMMIT")?;

    tally.commits.set(tally.commits.get() + i64::from(writes));
    Ok(())
}

async fn keep_putting(entry: &NodeClient, key: &str, tally: &Tally) {
    while !tally.is_over.get() {
        let began = Instant::now();
        if let Err(status) = entry.put(key, "value").await {
            tally.errors.borrow_mut().push(format!("a put: {status}"));
            return;
        }
        let longest = tally.longest_put.get().max(began.elapsed());
        tally.longest_put.set(longest);
        sleep(PUT_PAUSE).await;
    }
}

/// Lets time pass until the condition holds. Fails if one of these nodes is ever not ready.
fn while_ready(
    cluster: &mut Cluster,
    ids: &[usize],
    what: &str,
    holds: impl Fn(&Cluster) -> bool,
) -> Result<()> {
    let mut reason = None;
    cluster.within(PATIENCE, what, |cluster| {
        reason = ids.iter().find_map(|id| cluster.not_ready(*id));
        reason.is_some() || holds(cluster)
    })?;
    ensure!(
        reason.is_none(),
        "before {what}, a node was not ready: {reason:?}"
    );
    Ok(())
}

fn stop(cluster: &mut Cluster, id: usize) -> Result<()> {
    let began = time::now();
    cluster.host(id).terminate();
    let is_off = |cluster: &Cluster| cluster.host(id).process.is_none();
    while_ready(cluster, &others(id), "the node is off", is_off)?;
    cluster.check(
        "it has stopped despite open transactions",
        time::now() - began,
        STOPS_WITHIN + STOP_DELAY_MAX,
    )
}

pub(super) fn split(cluster: &mut Cluster, client: &Client) -> Result<()> {
    // The cluster begins with one shard for each node.
    let request = SplitShardsRequest {
        shard_id: SHARD,
        shard_count: NODES.len() as u32 + 1,
        ..Default::default()
    };
    let client = client.clone();
    cluster.block_on(async move { client.admin().split_shards(request).await })??;

    let is_complete = |cluster: &Cluster| {
        NODES.into_iter().all(|id| {
            let layout = cluster.node(id).map(|node| node.cluster().layout());
            layout.is_some_and(|layout| !layout.splits.is_empty())
        })
    };
    while_ready(cluster, &NODES, "the split is complete", is_complete)
}

/// Splits shards until the client sees this many.
pub(super) async fn split_into(client: Client, shard_count: u32) -> Result<()> {
    let request = SplitShardsRequest {
        shard_count,
        ..Default::default()
    };
    client.admin().split_shards(request).await?;
    while client.raw().shard_count() < shard_count {
        tokio::time::sleep(Duration::from_millis(100)).await;
        client.raw().refresh().await?;
    }
    Ok(())
}

/// Checks that no request has failed, and that the wait for transactions has held up no put.
fn check_unnoticed(cluster: &mut Cluster, tally: &Tally, change: &str) -> Result<()> {
    cluster.run_for(SETTLE_TIME)?;
    let errors = tally.errors.take();
    ensure!(errors.is_empty(), "clients noticed {change}: {errors:#?}");
    cluster.check(
        &format!("the slowest put during {change} was answered"),
        tally.longest_put.take(),
        HANDOVER_OUTAGE_MAX,
    )
}

/// Checks that each transaction has taken effect once.
fn check_rows(cluster: &mut Cluster, databases: Vec<Database>, commits: i64) -> Result<()> {
    let mut rows = 0;
    for database in databases {
        let counting = async move { database.query("SELECT count(*) FROM log", ()).await };
        rows += cluster.block_on(counting)??[0].get_at::<i64>(0)?;
    }
    ensure!(
        commits > 0 && rows == commits,
        "{commits} transactions have left {rows} rows"
    );
    Ok(())
}
