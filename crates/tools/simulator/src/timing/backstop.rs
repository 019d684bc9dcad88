//! Checks that code which crashes costs a healthy cluster one restart, and other users nothing.
//!
//! [`Cluster`] itself checks that no two nodes restart at the same time.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::{Client, ClientError};
use cirrus_platform::Connector;
use cirrus_proto::Reason;
use cirrus_proto::v1::{ReadConsistency, ScheduleProcedureRequest, SqlQueryRequest};
use cirrus_quarantine::Incidents;
use cirrus_tests::node_client::{NodeClient, reason};
use cirrus_tests::redis::{RedisClient, show};
use cirrus_tests::sql::{database, statement};
use cirrus_tests::wait::eventually;
use futures::future::try_join_all;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use super::cluster::{Cluster, NODES};
use crate::host::{NodeHost, RESTARTS_COUNTER, agreed_incidents};
use crate::network::{CLIENTS, address};
use crate::workloads::poison::{self, DBNAME, QUERY, SCRIPT, STALLING_QUERY, USER};

/// Less than the 30 s after which a node restarts without its turn.
const RECOVERS_WITHIN: Duration = Duration::from_secs(25);
/// A simulated node has no alarm thread, so it stores and spreads an incident only after the
/// request has failed.
const GOSSIP_TIME: Duration = Duration::from_millis(500);
/// Enough to send poison before, during and after its node's restart.
const REPETITIONS: usize = 6;
/// Longer than a node waits for its turn after a crash.
const OUTAGE_TIME: Duration = Duration::from_secs(35);
const STALL_EXPIRY_MS: i64 = 15 * 60_000;
/// A node follows a jump of all clocks only after it has compared them, which it does every second.
const EXPIRES_WITHIN: Duration = Duration::from_secs(5);
const VOLLEYS_MAX: usize = 8;
const TICK_INTERVAL_MS: u64 = 500;
const BYSTANDER_PAUSE: Duration = Duration::from_millis(50);

/// How poison gets to run.
#[derive(Clone, Copy, Debug)]
enum Carrier {
    Call,
    Query,
    Script,
    Timer,
    Schedule,
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    let preparing = client.clone();
    cluster.block_on(async move { poison::prepare(&preparing).await })??;

    check_absent_node_learns(cluster, &client)?;
    // That the same call then crashes a node again shows that it was lifted.
    lift_latest(cluster, &client)?;

    let bystander = Bystander::start(cluster)?;
    for carrier in [
        Carrier::Call,
        Carrier::Timer,
        Carrier::Schedule,
        Carrier::Script,
        Carrier::Query,
    ] {
        check_one_restart(cluster, &client, carrier)
            .with_context(|| format!("with poison in a {carrier:?}"))?;
    }
    check_nodes_take_turns(cluster, &client)?;
    bystander.stop(cluster)?;

    check_survives_power_cut(cluster, &client)?;

    lift_latest(cluster, &client)?;
    check_stall_spares_majority(cluster, &client)?;
    check_stall_expires(cluster, &client)
}

fn check_absent_node_learns(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let absent = rand::random_range(1..=NODES.len());
    cluster.kill(absent, false);
    send(cluster, client, Carrier::Call)?;
    cluster.within(
        RECOVERS_WITHIN,
        "the poisoned node has stopped",
        |cluster| cluster.counter(RESTARTS_COUNTER) > 0,
    )?;

    cluster.switch_on(&[absent])?;
    let incidents = settle(cluster)?;
    ensure!(
        incidents.active().count() == 1,
        "one call has caused {incidents:?}"
    );
    Ok(())
}

fn check_one_restart(cluster: &mut Cluster, client: &Client, carrier: Carrier) -> Result<()> {
    let before = cluster.counter(RESTARTS_COUNTER);
    for _ in 0..REPETITIONS {
        send(cluster, client, carrier)?;
    }
    cluster.within(RECOVERS_WITHIN, "a node has stopped", |cluster| {
        cluster.counter(RESTARTS_COUNTER) > before
    })?;
    settle(cluster)?;

    send(cluster, client, carrier)?;
    let incidents = settle(cluster)?;
    let restarts = cluster.counter(RESTARTS_COUNTER) - before;
    ensure!(
        restarts == 1,
        "there were {restarts} restarts instead of one: {incidents:?}"
    );
    Ok(())
}

/// The latest incident must be the query's. One node's warning may outrun the queries to the
/// others, so this can take several volleys.
fn check_nodes_take_turns(cluster: &mut Cluster, client: &Client) -> Result<()> {
    for _ in 0..VOLLEYS_MAX {
        lift_latest(cluster, client)?;
        let before = cluster.counter(RESTARTS_COUNTER);

        let nodes = NODES
            .into_iter()
            .map(|id| cluster.client(id, RECOVERS_WITHIN))
            .collect::<Result<_>>()?;
        cluster.block_on(send_volley(nodes))??;
        settle(cluster)?;

        if cluster.counter(RESTARTS_COUNTER) - before > 1 {
            return Ok(());
        }
    }
    bail!("none of {VOLLEYS_MAX} volleys of stale queries has hit more than one node")
}

fn check_survives_power_cut(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let before = settle(cluster)?;
    for id in NODES {
        cluster.kill(id, true);
    }
    cluster.switch_on(&NODES)?;
    settle(cluster)?;

    for carrier in [
        Carrier::Query,
        Carrier::Timer,
        Carrier::Call,
        Carrier::Script,
    ] {
        send(cluster, client, carrier)?;
    }
    let after = settle(cluster)?;
    ensure!(
        after == before,
        "a power cut has turned {before:?} into {after:?}"
    );
    Ok(())
}

fn check_stall_spares_majority(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let before = cluster.counter(RESTARTS_COUNTER);
    let absent = rand::random_range(1..=NODES.len());
    cluster.kill(absent, false);

    check_quarantined(query(cluster, client, STALLING_QUERY)?)?;
    cluster.run_for(OUTAGE_TIME)?;
    ensure!(
        cluster.counter(RESTARTS_COUNTER) == before,
        "a stall has restarted a node while node {absent} was down"
    );

    cluster.switch_on(&[absent])?;
    settle(cluster)?;
    ensure!(
        cluster.counter(RESTARTS_COUNTER) == before + 1,
        "the restart has not followed the return of node {absent}"
    );
    Ok(())
}

fn check_stall_expires(cluster: &mut Cluster, client: &Client) -> Result<()> {
    check_quarantined(query(cluster, client, "SELECT 1")?)?;
    let active_before = settle(cluster)?.active().count();

    for host in cluster.hosts() {
        host.clock_ahead_ms
            .store(STALL_EXPIRY_MS, Ordering::Relaxed);
    }
    cluster.within(
        EXPIRES_WITHIN,
        "all nodes have lifted the stall",
        |cluster| {
            let incidents = agreed_incidents(cluster.hosts());
            incidents.is_some_and(|incidents| incidents.active().count() < active_before)
        },
    )?;
    query(cluster, client, "SELECT 1")?.context("the stall has not expired")
}

/// Returns the answer to a query of the poisoned database.
fn query(
    cluster: &mut Cluster,
    client: &Client,
    sql: &'static str,
) -> Result<Result<(), ClientError>> {
    let client = client.clone();
    cluster.block_on(async move { client.database(USER, DBNAME).query(sql, ()).await.map(drop) })
}

fn lift_latest(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let incidents = settle(cluster)?;
    let id = incidents
        .all()
        .last()
        .context("there is no incident")?
        .id
        .clone();

    let client = client.clone();
    cluster.block_on(async move { client.admin().lift_quarantine(id).await })??;
    let incidents = settle(cluster)?;
    ensure!(
        incidents
            .all()
            .last()
            .is_some_and(|latest| latest.is_lifted),
        "the latest is not lifted: {incidents:?}"
    );
    Ok(())
}

/// Waits until all restarts are over, and returns the incidents. Each must have caused exactly one
/// restart.
fn settle(cluster: &mut Cluster) -> Result<Incidents> {
    let is_well = |host: &NodeHost| host.not_ready().is_none() && !host.is_tainted();
    cluster.within(
        RECOVERS_WITHIN,
        "all nodes are well, and agree on the incidents",
        |cluster| cluster.hosts().all(is_well) && agreed_incidents(cluster.hosts()).is_some(),
    )?;

    let incidents = agreed_incidents(cluster.hosts()).context("the nodes have just agreed")?;
    let restarts = cluster.counter(RESTARTS_COUNTER);
    ensure!(
        restarts == incidents.all().len() as u64,
        "there were {restarts} restarts for {incidents:?}"
    );
    Ok(incidents)
}

/// Sends poison, and checks the answer. A timer or a schedule is accepted, and crashes later.
fn send(cluster: &mut Cluster, client: &Client, carrier: Carrier) -> Result<()> {
    let client = client.clone();
    let connector = cluster.network().connector(CLIENTS);
    cluster.block_on(async move {
        match carrier {
            Carrier::Call => check_quarantined(poison::call(&client).await),
            Carrier::Query => check_quarantined(poison::query(&client).await),
            Carrier::Script => send_script(&connector).await,
            Carrier::Timer => Ok(client.call("poison.arm", USER, ()).await.map(drop)?),
            Carrier::Schedule => create_schedule(&client).await,
        }
    })??;
    cluster.run_for(GOSSIP_TIME)
}

fn check_quarantined(answer: Result<(), ClientError>) -> Result<()> {
    let error = answer.err().context("poison has run without supervision")?;
    ensure!(
        error.reason() == Some(Reason::Quarantined),
        "poison was answered with {error}"
    );
    Ok(())
}

/// Tries other nodes, too, since this client does not avoid one that restarts.
async fn send_script(connector: &Connector) -> Result<()> {
    eventually("a script is refused", async || {
        let stream = connector
            .connect(&address(rand::random_range(1..=NODES.len())))
            .await?;
        let mut client = RedisClient::new(Box::new(stream));
        let reply = show(&client.call(&format!("EVAL \"{SCRIPT}\" 1 {USER}")).await?);
        ensure!(
            reply.contains("is quarantined"),
            "it was answered with {reply}"
        );
        Ok(())
    })
    .await
}

async fn create_schedule(client: &Client) -> Result<()> {
    let request = ScheduleProcedureRequest {
        name: "poison".to_owned(),
        procedure: "poison.crash_in_tick".to_owned(),
        key: USER.into(),
        every_ms: TICK_INTERVAL_MS,
        ..Default::default()
    };
    client.admin().schedule_procedure(request).await?;
    Ok(())
}

/// Sends a stale query to all nodes at once, over connections that are already open.
async fn send_volley(nodes: Vec<NodeClient>) -> Result<()> {
    try_join_all(nodes.iter().map(NodeClient::status)).await?;
    try_join_all(nodes.into_iter().map(send_stale_query)).await?;
    Ok(())
}

async fn send_stale_query(mut node: NodeClient) -> Result<()> {
    let request = SqlQueryRequest {
        database: Some(database(USER, DBNAME)),
        statements: vec![statement(QUERY, [])],
        consistency: ReadConsistency::Stale.into(),
    };
    let refusal = node
        .sql
        .query(request)
        .await
        .err()
        .context("poison has run without supervision")?;
    ensure!(
        reason(&refusal) == Some(Reason::Quarantined),
        "a stale query was answered with {refusal:?}"
    );
    Ok(())
}

/// A client with default settings, which uses other users' keys and SQL. None of its requests may
/// fail.
struct Bystander {
    goes_on: Rc<Cell<bool>>,
    task: JoinHandle<Result<()>>,
}

impl Bystander {
    fn start(cluster: &mut Cluster) -> Result<Bystander> {
        let client = cluster.connect()?;
        let goes_on = Rc::new(Cell::new(true));
        let work = Bystander::work(client, goes_on.clone());
        cluster.block_on(async move {
            Bystander {
                goes_on,
                task: spawn_local(work),
            }
        })
    }

    async fn work(client: Client, goes_on: Rc<Cell<bool>>) -> Result<()> {
        while goes_on.get() {
            let user = format!("bystander-{}", rand::random_range(0..12));
            client.put(&user, "value").await?;

            let notes = client.database(&user, "notes");
            notes
                .execute("CREATE TABLE IF NOT EXISTS notes (id)", ())
                .await?;
            notes.query("SELECT count(*) FROM notes", ()).await?;
            sleep(BYSTANDER_PAUSE).await;
        }
        Ok(())
    }

    fn stop(self, cluster: &mut Cluster) -> Result<()> {
        self.goes_on.set(false);
        cluster
            .block_on(self.task)??
            .context("a bystander's request has failed")
    }
}
