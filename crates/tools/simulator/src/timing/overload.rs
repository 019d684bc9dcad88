//! Checks that a cluster goes on giving useful answers while it gets more requests than it can
//! serve. Here, evaluating a command takes time, which gives each shard a capacity.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::ClientError;
use cirrus_platform::threads;
use cirrus_tests::node_client::NodeClient;
use futures::future::try_join_all;
use tokio::time::Instant;
use tonic::Status;

use super::cluster::{Cluster, NODES};
use super::{SHARD, keys};
use crate::open_loop::{self, Ended, Fate, count};
use crate::progress::PATIENCE;

const COMMAND_TIME: Duration = Duration::from_millis(8);
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long each load lasts, and how much of its beginning is not measured.
const LOAD_TIME: Duration = Duration::from_secs(6);
const WARM_UP: Duration = Duration::from_secs(2);
const TIMES_CAPACITY: [u32; 3] = [2, 5, 10];
/// The part of the best rate of useful answers that must remain.
const USEFUL_PART_MIN: f64 = 0.7;
/// Half of the refusals must come sooner than this.
const REFUSAL_TIME_MAX: Duration = Duration::from_millis(100);

const USERS: usize = 500;
/// The clients that measure the capacity. Each waits for its answer, with the default timeout.
const PATIENT_CLIENTS: usize = 64;
const PATIENT_TIMEOUT: Duration = Duration::from_secs(5);

const LIBRARY: &str = "
function add(key) return kv.incr(key) end
function transfer(from, to) kv.incr(from, -1) return kv.incr(to, 1) end
";

/// What the clients send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Put,
    Call,
    Transfer,
}

/// Sends requests for random users to all nodes in turn, so that most are forwarded.
struct Senders {
    request: Request,
    nodes: Vec<NodeClient>,
    users: Vec<String>,
}

impl Senders {
    fn new(
        cluster: &mut Cluster,
        request: Request,
        users: &[String],
        timeout: Duration,
    ) -> Result<Rc<Senders>> {
        let mut nodes = Vec::new();
        for id in NODES {
            nodes.push(cluster.client(id, timeout)?);
        }
        Ok(Rc::new(Senders {
            request,
            nodes,
            users: users.to_vec(),
        }))
    }

    fn draw_user(&self) -> &str {
        &self.users[rand::random_range(0..self.users.len())]
    }

    async fn send(self: Rc<Self>, number: usize) -> Result<(), Status> {
        let node = &self.nodes[number % self.nodes.len()];
        let user = self.draw_user();
        match self.request {
            Request::Put => node.put(user, "1").await.map(drop),
            Request::Call => node.call("overload.add", user, &[]).await.map(drop),
            Request::Transfer => {
                let receiver = [self.draw_user()];
                let answer = node.call("overload.transfer", user, &receiver).await;
                answer.map(drop)
            }
        }
    }

    async fn send_at(self: Rc<Self>, per_second: u32) -> Result<Vec<Ended>> {
        open_loop::run(per_second, LOAD_TIME, |number| self.clone().send(number)).await
    }

    /// Returns the answers a second that patient clients get. Fails if one of them gets an error.
    async fn measure_capacity(self: Rc<Self>) -> Result<f64> {
        let began = Instant::now();
        let clients = (0..PATIENT_CLIENTS).map(|number| {
            let senders = self.clone();
            async move {
                let mut answers = 0_u32;
                while began.elapsed() < LOAD_TIME {
                    senders.clone().send(number).await?;
                    answers += 1;
                }
                anyhow::Ok(answers)
            }
        });

        let answers: u32 = try_join_all(clients).await?.into_iter().sum();
        Ok(f64::from(answers) / began.elapsed().as_secs_f64())
    }
}

/// Uploads the procedures, and gives the shards their capacity. Returns the users. Only those of
/// transfers are in more than one shard.
fn prepare(cluster: &mut Cluster, request: Request) -> Result<Vec<String>> {
    let client = cluster.client(1, PATIENCE)?;
    cluster.block_on(async move { client.upload("overload", LIBRARY).await })??;
    threads::simulate_command_time(Some(COMMAND_TIME));

    if request == Request::Transfer {
        return Ok((0..USERS).map(|user| format!("user-{user}")).collect());
    }
    keys(cluster, "user", USERS)
}

/// Returns how many answers a second have come in time, after the warm-up.
fn useful_rate(ended: &[Ended]) -> f64 {
    let useful = ended.iter().filter(|request| {
        let is_measured = (WARM_UP..LOAD_TIME).contains(&(request.sent_at + request.took));
        is_measured && request.fate == Fate::Done && request.took <= TIMEOUT
    });
    useful.count() as f64 / (LOAD_TIME - WARM_UP).as_secs_f64()
}

/// Checks that most refusals after the warm-up have come at once.
fn check_refusals_are_early(cluster: &Cluster, ended: &[Ended]) -> Result<()> {
    let mut times: Vec<Duration> = ended
        .iter()
        .filter(|request| request.fate == Fate::Refused && request.sent_at >= WARM_UP)
        .map(|request| request.took)
        .collect();
    times.sort_unstable();

    let median = times.get(times.len() / 2).copied().unwrap_or_default();
    cluster.check("half of the refusals have come", median, REFUSAL_TIME_MAX)
}

pub(super) fn run(cluster: &mut Cluster, request: Request) -> Result<()> {
    let users = prepare(cluster, request)?;
    let terms = cluster.terms();

    let patient = Senders::new(cluster, request, &users, PATIENT_TIMEOUT)?;
    let capacity = cluster.block_on(patient.measure_capacity())??;
    cluster.note(&format!(
        "patient clients get {capacity:.0} answers a second"
    ));

    let senders = Senders::new(cluster, request, &users, TIMEOUT)?;
    let mut rates = vec![capacity];
    for times in TIMES_CAPACITY {
        let ended = cluster.block_on(senders.clone().send_at(capacity as u32 * times))??;
        let rate = useful_rate(&ended);
        cluster.note(&format!(
            "at {times} times that, {rate:.0} answers a second are useful; of {} requests, {} are \
             refused, and {} have an unknown outcome",
            ended.len(),
            count(&ended, Fate::Refused),
            count(&ended, Fate::Unknown)
        ));
        check_refusals_are_early(cluster, &ended)?;
        rates.push(rate);

        // Each load meets a cluster that has forgotten the last one.
        cluster.run_for(Duration::from_secs(3))?;
    }

    let best = rates.iter().copied().fold(0.0, f64::max);
    ensure!(
        rates[1..]
            .iter()
            .all(|rate| *rate >= best * USEFUL_PART_MIN),
        "the useful answers a second at 1 and {TIMES_CAPACITY:?} times the capacity are {rates:.0?}"
    );
    ensure!(cluster.terms() == terms, "there was an election");
    Ok(())
}

/// Sends ten times as many puts as [`SHARD`] can serve, through the Rust client. Real nodes spend
/// time on each refusal, so the flood must not reach them.
pub(super) fn through_our_client(cluster: &mut Cluster) -> Result<()> {
    const SHED: &str = "cirrus_requests_shed_total";

    let users = prepare(cluster, Request::Put)?;
    let client = cluster.connect()?.with_timeout(TIMEOUT);
    let put = move |number: usize| {
        let client = client.clone();
        let user = users[number % users.len()].clone();
        async move { client.put(user, "1").await.map(drop).map_err(status_of) }
    };

    let capacity = Duration::from_secs(1).div_duration_f64(COMMAND_TIME);
    let ended = cluster.block_on(open_loop::run(10 * capacity as u32, LOAD_TIME, put))??;

    let rate = useful_rate(&ended);
    let shed = cluster.counter(SHED);
    cluster.note(&format!(
        "{rate:.0} answers a second are useful, and the nodes have refused {shed} of {} requests",
        ended.len()
    ));
    ensure!(
        rate >= capacity * USEFUL_PART_MIN,
        "{rate:.0} answers a second are useful, of a capacity of {capacity:.0}"
    );
    ensure!(
        shed as usize <= ended.len() / 20,
        "the nodes had to refuse {shed} of {} requests",
        ended.len()
    );
    Ok(())
}

/// Returns the status that says the same about a request's effect.
fn status_of(error: ClientError) -> Status {
    match error.failure {
        Some(failure) if !error.outcome_unknown => Status::from(failure),
        _ => Status::unknown(error.message),
    }
}

/// One user sends calls far beyond the capacity of [`SHARD`], and the others send a few.
pub(super) fn flood(cluster: &mut Cluster) -> Result<()> {
    const FLOOD_PER_SECOND: u32 = 500;
    const OTHERS_PER_SECOND: u32 = 5;

    let users = prepare(cluster, Request::Call)?;
    let (flooder, others) = users.split_at(1);
    let flooder = Senders::new(cluster, Request::Call, flooder, TIMEOUT)?;
    // The others' timeout is the default, since a queue that began before the shedding delays them.
    let others = Senders::new(cluster, Request::Call, others, PATIENT_TIMEOUT)?;

    let (flooded, others) = cluster.block_on(async move {
        tokio::try_join!(
            flooder.send_at(FLOOD_PER_SECOND),
            others.send_at(OTHERS_PER_SECOND)
        )
    })??;

    let failed = others.len() - count(&others, Fate::Done);
    ensure!(
        failed == 0,
        "{failed} calls of other users of shard {SHARD} have failed"
    );
    ensure!(
        count(&flooded, Fate::Refused) > 0,
        "the flood was not refused"
    );
    check_refusals_are_early(cluster, &flooded)
}
