//! Nodes restart one after the other behind HAProxy, while clients of every protocol work. No write
//! takes effect without its reply, none takes effect twice, no job is lost, and no short
//! transaction is aborted.
//!
//! Each client counts: every reply must have the number after the previous one. No client has
//! request ids, and each simply sends a request again if it got no reply. So a write that took
//! effect without a reply shows as a gap, and so does a job that was popped for nobody.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::Client;
use cirrus_tests::cluster::{ClusterOptions, TestCluster, cirrus_binary};
use cirrus_tests::command_line::provided_by;
use cirrus_tests::haproxy::LoadBalancer;
use cirrus_tests::http::http_post;
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::node_js;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::redis::{RedisClient, show};
use cirrus_tests::wait::{PATIENCE, eventually, eventually_with_backoff};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::task::{JoinHandle, LocalSet};

use super::an_upgrade_goes_node_by_node::install_and_roll;

const RESTARTS: u64 = 10;
/// The number of clients of each kind, so that each node has one.
const CLIENTS: usize = 3;
/// The pause between two requests of a client.
const PAUSE: Duration = Duration::from_millis(5);
const ORMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/orms");
const JOB_QUEUES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/job_queues");

#[tokio::test]
#[ignore = "long: ten restarts, each with the pause for load balancers"]
async fn ten_rolling_restarts_behind_haproxy_lose_and_repeat_nothing() -> TestResult {
    LocalSet::new().run_until(restart_under_load()).await
}

#[tokio::test]
#[ignore = "long: builds the previous release"]
async fn an_upgrade_and_the_way_back_lose_and_repeat_nothing() -> TestResult {
    LocalSet::new().run_until(upgrade_under_load()).await
}

fn prepare_cluster() -> Result<TestCluster> {
    TestCluster::prepare(ClusterOptions {
        // Other tests make no pause for load balancers, and wait for no stop lease. These do both.
        environment: vec![
            ("CIRRUS_STOP_PAUSE_MS".to_owned(), "5000".to_owned()),
            ("CIRRUS_STOP_WAIT_MS".to_owned(), "60000".to_owned()),
        ],
        ..ClusterOptions::failover(4)
    })
}

async fn start_load(cluster: &TestCluster, balancer: &LoadBalancer) -> Result<Load> {
    node_js::install_modules(Path::new(ORMS)).await?;
    node_js::install_modules(Path::new(JOB_QUEUES)).await?;

    let mut load = Load::default();
    load.start_all(&cluster.client(true).await?, balancer)
        .await?;
    load.wait_for_progress().await?;
    Ok(load)
}

async fn upgrade_under_load() -> TestResult {
    let old = provided_by("build-previous").await?;
    let mut cluster = prepare_cluster()?;
    for node_id in cluster.node_ids() {
        cluster.install(node_id, &old)?;
    }
    cluster.start_all().await?;
    let balancer = LoadBalancer::start(&cluster).await?;
    let mut load = start_load(&cluster, &balancer).await?;

    for binary in [cirrus_binary()?, old] {
        install_and_roll(&mut cluster, &binary, async |_| {
            load.wait_for_progress().await
        })
        .await?;
    }

    load.finish().await?;
    Ok(())
}

async fn restart_under_load() -> TestResult {
    let mut cluster = prepare_cluster()?;
    cluster.start_all().await?;
    let balancer = LoadBalancer::start(&cluster).await?;
    let mut load = start_load(&cluster, &balancer).await?;

    for restart in 0..RESTARTS {
        let node_id = restart % 3 + 1;
        eventually_with_backoff("the next node may be stopped", async || {
            cluster.command_line().succeeds(&["upgrade", "check"]).await
        })
        .await?;

        let exit = cluster.stop(node_id).await?;
        assert!(exit.success(), "node {node_id} ended with {exit}");
        cluster.restart(node_id).await?;
        load.wait_for_progress().await?;
    }

    load.finish().await?;
    Ok(())
}

/// What a client has seen so far.
#[derive(Default)]
struct Tally {
    /// The number in the last reply.
    count: Cell<u64>,
    /// The errors of the attempts that got no reply.
    interruptions: RefCell<Vec<String>>,
    is_stopping: Cell<bool>,
}

impl Tally {
    fn count(&self) -> u64 {
        self.count.get()
    }

    fn goes_on(&self) -> bool {
        !self.is_stopping.get()
    }

    /// Records a reply, which must have the number after the previous one.
    fn record(&self, number: u64) -> Result<()> {
        let previous = self.count.replace(number);
        ensure!(
            number == previous + 1,
            "{number} came after {previous}; the last interruption was {:?}",
            self.interruptions.borrow().last()
        );
        Ok(())
    }

    /// Records an attempt without a reply, and pauses before the next.
    async fn interrupted(&self, error: anyhow::Error) {
        self.interruptions.borrow_mut().push(format!("{error:#}"));
        tokio::time::sleep(PAUSE).await;
    }
}

/// What a restart may do to a client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Interruptions {
    /// The load balancer sends each request to a node that serves it.
    Forbidden,
    /// The client's connection ends at a node, so it must connect again.
    Allowed,
}

struct RunningClient {
    name: String,
    tally: Rc<Tally>,
    interruptions: Interruptions,
    task: JoinHandle<Result<()>>,
}

/// All clients. A client that reads what another one writes comes after that one.
#[derive(Default)]
struct Load {
    clients: Vec<RunningClient>,
}

impl Load {
    async fn start_all(&mut self, client: &Client, balancer: &LoadBalancer) -> Result<()> {
        use Interruptions::{Allowed, Forbidden};
        let LoadBalancer {
            grpc,
            http,
            redis,
            memcached,
            ..
        } = *balancer;

        for index in 0..CLIENTS {
            let key = format!("grpc-{index}");
            self.start(&key, Forbidden, |tally| {
                count_over_grpc(grpc, key.clone(), tally)
            });

            let key = format!("http-{index}");
            // The watch starts from a position before the first increment.
            let position = client.watch(&key).await?.position().to_owned();
            let writer = self.start(&key, Forbidden, |tally| {
                count_over_http(http, key.clone(), tally)
            });
            self.start(&format!("watch-{index}"), Allowed, |tally| {
                watch(http, key, position, writer, tally)
            });

            let key = format!("redis-{index}");
            self.start(&key, Allowed, |tally| {
                count_over_redis(redis, key.clone(), tally)
            });

            let key = format!("memcached-{index}");
            client.put(&key, "0").await?;
            self.start(&key, Allowed, |tally| {
                count_over_memcached(memcached, key.clone(), tally)
            });

            let key = format!("rpush-{index}");
            let producer = self.start(&key, Allowed, |tally| push_jobs(redis, key.clone(), tally));
            self.start(&format!("blpop-{index}"), Allowed, |tally| {
                pop_jobs(redis, key, producer, tally)
            });

            let user = format!("drizzle-{index}");
            create_counters(client, &user).await?;
            let program = Path::new(ORMS).join("steady_transactions.js");
            let url = format!("http://{http}/v1/libsql/{user}/app/");
            let writer = self.start(&user, Forbidden, |tally| run(node(&program, &url), tally));
            self.start(&format!("live-{index}"), Allowed, |tally| {
                follow_live_query(http, user, writer, tally)
            });
        }

        let program = Path::new(JOB_QUEUES).join("bullmq_steady.js");
        self.start("bullmq", Forbidden, |tally| {
            run(node(&program, &redis.to_string()), tally)
        });
        Ok(())
    }

    fn start<F>(
        &mut self,
        name: &str,
        interruptions: Interruptions,
        work: impl FnOnce(Rc<Tally>) -> F,
    ) -> Rc<Tally>
    where
        F: Future<Output = Result<()>> + 'static,
    {
        let tally = Rc::new(Tally::default());
        self.clients.push(RunningClient {
            name: name.to_owned(),
            tally: Rc::clone(&tally),
            interruptions,
            task: tokio::task::spawn_local(work(Rc::clone(&tally))),
        });
        tally
    }

    /// Waits until each client has got another reply. Fails if one has ended.
    async fn wait_for_progress(&mut self) -> Result<()> {
        for client in &mut self.clients {
            let before = client.tally.count();
            eventually(&format!("{} goes on", client.name), async || {
                let count = client.tally.count();
                ensure!(
                    count > before || client.task.is_finished(),
                    "it is still at {count}; the last interruption was {:?}",
                    client.tally.interruptions.borrow().last()
                );
                Ok(())
            })
            .await?;

            if client.task.is_finished() {
                (&mut client.task).await?.context(client.name.clone())?;
                bail!("{} has ended too early", client.name);
            }
        }
        Ok(())
    }

    /// Stops the clients in their order, so that each reader knows its writer's final count.
    async fn finish(self) -> Result<()> {
        let mut disturbed = Vec::new();
        for client in self.clients {
            let name = client.name;
            client.tally.is_stopping.set(true);
            let ended = tokio::time::timeout(PATIENCE, client.task).await;
            let result = ended.with_context(|| format!("{name} does not reach its end"))??;
            result.context(name.clone())?;

            let interruptions = client.tally.interruptions.borrow();
            let count = client.tally.count();
            eprintln!("{name}: {count}, interrupted {} times", interruptions.len());
            if client.interruptions == Interruptions::Forbidden && !interruptions.is_empty() {
                disturbed.push(format!("{name}: {interruptions:?}"));
            }
        }
        ensure!(disturbed.is_empty(), "{disturbed:#?}");
        Ok(())
    }
}

/// Sends increments until the client is to stop, and ends with one that gets its reply.
async fn count(tally: &Tally, mut increment: impl AsyncFnMut() -> Result<u64>) -> Result<()> {
    loop {
        match increment().await {
            Ok(number) => tally.record(number)?,
            Err(error) => {
                tally.interrupted(error).await;
                continue;
            }
        }
        if !tally.goes_on() {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn count_over_grpc(address: SocketAddr, key: String, tally: Rc<Tally>) -> Result<()> {
    let client = NodeClient::new(&address.to_string(), PATIENCE)?;
    count(&tally, async move || {
        let sum = client.increment(&key, 1, None).await?;
        Ok(sum.try_into()?)
    })
    .await
}

async fn count_over_http(address: SocketAddr, key: String, tally: Rc<Tally>) -> Result<()> {
    count(&tally, async move || {
        let (code, body) = http_post(address, &format!("/v1/keys/{key}/increment"), "").await?;
        ensure!(code == 200, "{code}: {body}");
        let answer: Value = serde_json::from_str(&body)?;
        answer["value"].as_u64().context(body)
    })
    .await
}

/// A connection to Redis's port, which is opened again after it has broken.
struct ReconnectingRedis {
    address: SocketAddr,
    connection: Option<RedisClient>,
}

impl ReconnectingRedis {
    fn new(address: SocketAddr) -> ReconnectingRedis {
        ReconnectingRedis {
            address,
            connection: None,
        }
    }

    /// Sends a command once, and returns its reply as text.
    async fn call(&mut self, command: &str) -> Result<String> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => RedisClient::connect(self.address).await?,
        };
        let reply = connection.call(command).await?;
        self.connection = Some(connection);
        Ok(show(&reply))
    }
}

async fn count_over_redis(address: SocketAddr, key: String, tally: Rc<Tally>) -> Result<()> {
    let mut redis = ReconnectingRedis::new(address);
    count(&tally, async move || {
        let reply = redis.call(&format!("INCR {key}")).await?;
        reply.parse().context(reply)
    })
    .await
}

async fn count_over_memcached(address: SocketAddr, key: String, tally: Rc<Tally>) -> Result<()> {
    let mut open = None;
    count(&tally, async move || {
        let mut connection = match open.take() {
            Some(connection) => connection,
            None => BufReader::new(TcpStream::connect(address).await?),
        };
        let command = format!("incr {key} 1\r\n");
        connection.write_all(command.as_bytes()).await?;
        let mut reply = String::new();
        connection.read_line(&mut reply).await?;
        ensure!(!reply.is_empty(), "the connection has ended");

        open = Some(connection);
        reply.trim().parse().context(reply)
    })
    .await
}

/// Pushes the jobs 1, 2, 3 and so on. A push that is repeated after it took effect shows when the
/// jobs are popped.
async fn push_jobs(address: SocketAddr, key: String, tally: Rc<Tally>) -> Result<()> {
    let mut redis = ReconnectingRedis::new(address);
    let mut pushed = 0;
    count(&tally, async move || {
        // The consumer is faster, so it is blocked most of the time.
        tokio::time::sleep(4 * PAUSE).await;
        let reply = redis.call(&format!("RPUSH {key} {}", pushed + 1)).await?;
        ensure!(reply.parse::<u64>().is_ok(), "{reply}");
        pushed += 1;
        Ok(pushed)
    })
    .await
}

async fn pop_jobs(
    address: SocketAddr,
    key: String,
    producer: Rc<Tally>,
    tally: Rc<Tally>,
) -> Result<()> {
    let mut redis = ReconnectingRedis::new(address);
    while tally.goes_on() || tally.count() < producer.count() {
        let reply = match redis.call(&format!("BLPOP {key} 1")).await {
            Ok(reply) => reply,
            Err(error) => {
                tally.interrupted(error).await;
                continue;
            }
        };
        if reply == "nil" {
            continue;
        }

        let job = reply.strip_prefix(&format!("[{key} "));
        let job = job.with_context(|| format!("BLPOP answered {reply}"))?;
        tally.record(job.trim_end_matches(']').parse()?)?;
    }
    Ok(())
}

/// Server-sent events, which go on after an interruption as in a browser's `EventSource`.
struct EventSource {
    address: SocketAddr,
    path: String,
    last_event_id: Option<String>,
    lines: Option<Lines<BufReader<TcpStream>>>,
}

impl EventSource {
    fn new(address: SocketAddr, path: String) -> EventSource {
        EventSource {
            address,
            path,
            last_event_id: None,
            lines: None,
        }
    }

    async fn connect(&self) -> Result<Lines<BufReader<TcpStream>>> {
        // With HTTP/1.0, the answer has no chunks.
        let mut request = format!("GET {} HTTP/1.0\r\nHost: {}\r\n", self.path, self.address);
        if let Some(id) = &self.last_event_id {
            request += &format!("Last-Event-ID: {id}\r\n");
        }
        request += "\r\n";

        let mut stream = TcpStream::connect(self.address).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut lines = BufReader::new(stream).lines();
        let status = lines.next_line().await?.unwrap_or_default();
        ensure!(status.contains(" 200"), "the answer begins with {status:?}");
        Ok(lines)
    }

    /// Returns the data of the next event, or `None` if that has none, as a sign of life. After an
    /// error, the next call connects again.
    async fn next(&mut self) -> Result<Option<Value>> {
        let mut lines = match self.lines.take() {
            Some(lines) => lines,
            None => self.connect().await?,
        };

        let mut id = None;
        let mut data = None;
        let mut is_failure = false;
        loop {
            let line = lines.next_line().await?.context("the stream has ended")?;
            match line.split_once(": ") {
                Some(("id", text)) => id = Some(text.to_owned()),
                Some(("data", text)) => data = Some(serde_json::from_str(text)?),
                Some(("event", name)) => is_failure = name == "failure",
                _ if line.is_empty() => break,
                _ => {}
            }
        }
        ensure!(!is_failure, "{data:?}");

        self.lines = Some(lines);
        if id.is_some() {
            self.last_event_id = id;
        }
        Ok(data)
    }
}

/// Sees each value of a counter once, in order.
async fn watch(
    address: SocketAddr,
    key: String,
    position: String,
    writer: Rc<Tally>,
    tally: Rc<Tally>,
) -> Result<()> {
    let mut events = EventSource::new(address, format!("/v1/watch?prefix={key}"));
    events.last_event_id = Some(position);

    while tally.goes_on() || tally.count() < writer.count() {
        match events.next().await {
            Ok(Some(change)) => {
                let value = change["keys"][0]["value"].as_str();
                let value = value.with_context(|| format!("a change without a value: {change}"))?;
                tally.record(value.parse()?)?;
            }
            Ok(None) => {}
            Err(error) => tally.interrupted(error).await,
        }
    }
    Ok(())
}

async fn create_counters(client: &Client, user: &str) -> Result<()> {
    let database = client.database(user, "app");
    let table = "CREATE TABLE counters (id INTEGER PRIMARY KEY, value INTEGER NOT NULL)";
    database.execute(table, ()).await?;
    let rows = "INSERT INTO counters VALUES (1, 0), (2, 0)";
    database.execute(rows, ()).await?;
    Ok(())
}

/// Follows the two counters that each transaction increments. They are always equal, never fall,
/// and reach the writer's last value. A live query may leave out results in between.
async fn follow_live_query(
    address: SocketAddr,
    user: String,
    writer: Rc<Tally>,
    tally: Rc<Tally>,
) -> Result<()> {
    let path = format!("/v1/sql/{user}/app/live?sql=SELECT%20value%20FROM%20counters");
    let mut events = EventSource::new(address, path);

    while tally.goes_on() || tally.count() < writer.count() {
        match events.next().await {
            Ok(Some(result)) => {
                let rows = &result["results"][0]["rows"];
                ensure!(rows[0] == rows[1], "half of a transaction shows: {result}");
                let value = rows[0][0].as_u64().with_context(|| result.to_string())?;
                let previous = tally.count.replace(value);
                ensure!(value >= previous, "{value} came after {previous}");
            }
            Ok(None) => {}
            Err(error) => tally.interrupted(error).await,
        }
    }
    Ok(())
}

fn node(program: &Path, argument: &str) -> Command {
    let mut command = Command::new("node");
    command.arg(program).arg(argument);
    command
}

/// Runs a program that checks its own results. It prints a line for each, and finishes when its
/// input ends.
async fn run(mut command: Command, tally: Rc<Tally>) -> Result<()> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut program = command.kill_on_drop(true).spawn()?;
    let output = program.stdout.take().context("its output")?;

    let mut lines = BufReader::new(output).lines();
    while lines.next_line().await?.is_some() {
        tally.count.set(tally.count() + 1);
        if !tally.goes_on() {
            program.stdin = None;
        }
    }

    let exit = program.wait().await?;
    ensure!(exit.success(), "the program ended with {exit}");
    Ok(())
}
