//! Tests groups within one process, with real storage, real connections and a simple evaluator.

#![allow(clippy::unwrap_used)]

mod abandoned_replicas;
mod clocks;
mod damage;
mod disk_space;
mod executor;
mod failover;
mod failures;
mod gateway;
mod late_snapshots;
mod nodes;
mod refused_snapshots;
mod removed_replicas;
mod replaced_replicas;
mod service;
mod slow_followers;
mod splits;
mod unlogged;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{Deferral, Transaction, View as _};
use cirrus_platform::{DiskUsage, FaultyDisk, Machine, SystemClock};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::node_server::NodeServer;
use cirrus_proto::internal::v1::{self as pb, Command, Reply, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{IncrementRequest, PutRequest};
use cirrus_proto::{Failure, Reason};
use cirrus_storage::StorageConfig;
use gateway::Gateway;
use parking_lot::{Condvar, Mutex};
use prost::Message as _;
use service::NodeService;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::{MakeEvaluator, Replication, ReplicationConfig, WantedReplica};
use crate::node::Node;
use crate::shard::Shard;
use crate::shard::evaluator::{Attempt, Evaluated, Evaluator, Outcome};
use crate::shard::mailbox::Executed;
use crate::timing::Timing;
use crate::transport::wire::MESSAGE_BYTES_MAX;

/// Time limit for waiting. It is long enough for a machine under load; only a failing test ever
/// waits this long.
const BOUND: Duration = Duration::from_secs(30);

/// Waits until a condition holds.
async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + BOUND;
    while !holds() {
        assert!(Instant::now() < deadline, "not within {BOUND:?}: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

fn soon() -> Instant {
    Instant::now() + BOUND
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
    let request = PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    };
    Command::own(Kind::Put(request))
}

fn increment(key: &'static str) -> Command {
    let request = IncrementRequest {
        key: key.into(),
        delta: 1,
        ..IncrementRequest::default()
    };
    Command::own(Kind::Increment(request))
}

fn incremented(executed: &Executed) -> i64 {
    match &executed.reply.kind {
        Some(reply::Kind::Increment(response)) => response.value,
        other => panic!("{other:?}"),
    }
}

/// Returns a key's value in the applied state.
fn value(shard: &Shard, key: &str) -> Option<Bytes> {
    let stored = shard.view().get(pb::Table::Data, key.as_bytes()).unwrap()?;
    Some(pb::StoredValue::decode(stored).unwrap().value)
}

/// A put to this key writes [`HALF_WRITTEN`], then fails.
const REFUSED: &str = "refused";
/// A put to this key writes [`HALF_WRITTEN`], discards its run, and succeeds all the same.
const DISCARDED: &str = "discarded";
const HALF_WRITTEN: &str = "half-written";

/// A put to this key begins on the runtime's thread.
const QUICK: &str = "quick";
/// A put to this key is expected to be quick, but is not. It writes [`HALF_WRITTEN`], and is then
/// stopped.
const SLOW: &str = "slow";

/// Evaluating a put to one of these keys panics: on the runtime's thread for the first, and on the
/// shard's own for the second.
const PANICS: &str = "panics";
const PANICS_APART: &str = "panics-apart";

/// Counts a node's evaluations, and can block them.
#[derive(Default)]
struct Evaluations {
    counts: Mutex<Counts>,
    released: Condvar,
}

#[derive(Default)]
struct Counts {
    begun: usize,
    held: bool,
    /// How many evaluators have started.
    made: usize,
    /// How many of the next evaluators will fail to start.
    unmade: usize,
}

impl Evaluations {
    fn begun(&self) -> usize {
        self.counts.lock().begun
    }

    fn evaluators_made(&self) -> usize {
        self.counts.lock().made
    }

    fn hold(&self) {
        self.counts.lock().held = true;
    }

    fn release(&self) {
        self.counts.lock().held = false;
        self.released.notify_all();
    }

    /// Makes the next `count` evaluators fail to start. The current evaluator remains until a put
    /// to [`PANICS`] or [`PANICS_APART`] destroys it.
    fn refuse_evaluators(&self, count: usize) {
        self.counts.lock().unmade = count;
    }

    fn make(self: Arc<Self>) -> TestEvaluator {
        let mut counts = self.counts.lock();
        if counts.unmade > 0 {
            counts.unmade -= 1;
            drop(counts);
            panic!("as the test wants: no evaluator");
        }
        counts.made += 1;
        drop(counts);
        TestEvaluator { evaluations: self }
    }

    fn begin(&self) {
        let mut counts = self.counts.lock();
        counts.begun += 1;
        let deadline = soon();
        while counts.held
            && !self
                .released
                .wait_until(&mut counts, deadline.into_std())
                .timed_out()
        {}
    }
}

struct TestEvaluator {
    evaluations: Arc<Evaluations>,
}

impl Evaluator for TestEvaluator {
    fn evaluate(
        &mut self,
        command: &Arc<Command>,
        transaction: &mut Transaction<'_>,
        _: Attempt,
    ) -> Outcome {
        if let Some(Kind::Put(request)) = &command.kind
            && request.key == SLOW
            && transaction.is_thread_shared()
        {
            transaction.put(HALF_WRITTEN.into(), "x".into(), 0, 0)?;
            transaction.require_own_thread()?;
        }
        self.evaluations.begin();
        if let Some(Kind::Put(request)) = &command.kind
            && [PANICS, PANICS_APART].iter().any(|key| request.key == key)
        {
            transaction.put(HALF_WRITTEN.into(), "x".into(), 0, 0)?;
            assert_eq!(transaction.is_thread_shared(), request.key == PANICS);
            panic!("as the test wants: a command");
        }
        if let Some(Kind::Put(request)) = &command.kind
            && request.key == REFUSED
        {
            transaction.put(HALF_WRITTEN.into(), "x".into(), 0, 0)?;
            return Err(Failure::new(Reason::ProcedureFailed, "as asked"));
        }
        if let Some(Kind::Put(request)) = &command.kind
            && request.key == DISCARDED
        {
            transaction.put(HALF_WRITTEN.into(), "x".into(), 0, 0)?;
            // Like a script that catches the error, this goes on.
            let failure = Failure::new(Reason::ChangeRefused, "the task has failed");
            transaction.defer(Deferral::Task(Box::pin(async { Err(failure) })));
        }
        if let Some(Kind::RequireCatalog(request)) = &command.kind {
            transaction.require_catalog(request.catalog_index);
            return Ok(Evaluated {
                reply: Reply {
                    kind: Some(reply::Kind::Done(pb::Done {})),
                },
                procedure: None,
            });
        }
        Ok(Evaluated {
            reply: cirrus_kv::evaluate(command, transaction)?,
            procedure: None,
        })
    }

    /// Returns true for most commands, since a test may block their evaluation.
    fn may_run_long(&self, command: &Command) -> bool {
        !matches!(&command.kind, Some(Kind::Put(request)) if [QUICK, SLOW, PANICS].iter().any(|key| request.key == key))
    }
}

/// The settings of all nodes in a test.
#[derive(Clone)]
struct Settings {
    shard_id: u32,
    timing: Timing,
    limits: Limits,
    /// How far each node's system clock is ahead, in milliseconds, by node id.
    clocks_ahead_ms: BTreeMap<u64, u64>,
    /// Each node's free disk space, in bytes, by node id.
    free_bytes: Arc<Mutex<BTreeMap<u64, u64>>>,
    /// Whether every fsync fails.
    syncs_fail: Arc<AtomicBool>,
    /// The number of the error with which reads of table files fail, except for RocksDB's own.
    table_read_errno: Option<i32>,
}

impl Default for Settings {
    fn default() -> Self {
        let timing = Timing {
            heartbeat_ms: 100,
            election_min_ms: 400,
            election_max_ms: 700,
            // Which node leads must not depend on the speed of the machine.
            avoids_slow_nodes: false,
            ..Timing::default()
        };
        Settings {
            shard_id: 1,
            timing,
            limits: Limits::DEFAULT,
            clocks_ahead_ms: BTreeMap::new(),
            free_bytes: Arc::default(),
            syncs_fail: Arc::default(),
            table_read_errno: None,
        }
    }
}

impl Settings {
    /// Makes each node take a snapshot every 50 entries, and then purge almost all entries before
    /// it.
    fn with_short_log(mut self) -> Self {
        self.timing.snapshot_log_entries = 50;
        self.timing.keep_log_entries = 5;
        self
    }
}

/// A node with one shard.
struct TestNode {
    id: u64,
    settings: Settings,
    data: TempDir,
    replication: Arc<Replication>,
    evaluations: Arc<Evaluations>,
    gateway: Gateway,
    stop_server: oneshot::Sender<()>,
    server: JoinHandle<()>,
}

impl TestNode {
    /// Starts a node that does not belong to a group yet. The leader of a group can add it.
    async fn start(id: u64, settings: Settings) -> Self {
        Self::start_from(
            id,
            settings,
            tempfile::tempdir().unwrap(),
            Gateway::start().await,
            None,
        )
        .await
    }

    /// Starts a node that leads a new group with itself as the only member.
    async fn lead_alone(settings: Settings) -> Self {
        let node = Self::start(1, settings).await;
        node.replication
            .begin_replica(WantedReplica::founding(node.settings.shard_id, 0))
            .await
            .unwrap();
        node.shard().initialize(&[node.member()]).await.unwrap();
        node.until_it_leads().await;
        node
    }

    async fn start_from(
        id: u64,
        settings: Settings,
        data: TempDir,
        gateway: Gateway,
        owner: Option<pb::LogOwner>,
    ) -> Self {
        let evaluations = Arc::new(Evaluations::default());
        let for_executor = evaluations.clone();
        let ahead_ms = settings.clocks_ahead_ms.get(&id).copied().unwrap_or(0);
        let free_bytes = settings.free_bytes.clone();
        let syncs_fail = settings.syncs_fail.clone();
        let disk = FaultyDisk::new(move || match syncs_fail.load(Ordering::Relaxed) {
            true => Err(std::io::Error::other("as the test wants")),
            false => Ok(()),
        });
        let table_read_errno = settings.table_read_errno;
        let disk = disk.with_reads(move |path| match table_read_errno {
            Some(errno) if path.extension().is_some_and(|it| it == "sst") => {
                Err(std::io::Error::from_raw_os_error(errno))
            }
            _ => Ok(()),
        });
        let config = ReplicationConfig {
            cipher: None,
            node_id: id,
            address: gateway.address(),
            http_address: String::new(),
            owner,
            new_incarnation: [id as u8; 16],
            start_id: std::time::SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap()
                .as_nanos() as u64,
            data_dir: data.path().to_owned(),
            timing: settings.timing.clone(),
            limits: settings.limits.into(),
            storage: StorageConfig::default(),
            machine: Machine {
                disk: Arc::new(disk),
                clock: SystemClock::new(move || SystemClock::default().now_ms() + ahead_ms),
                ..Machine::system()
            },
            disk_usage: Arc::new(move || {
                let free = free_bytes.lock().get(&id).copied().unwrap_or(u64::MAX);
                Some(DiskUsage {
                    total: u64::MAX,
                    free,
                })
            }),
        };
        let make_evaluator: MakeEvaluator =
            Arc::new(move |_| Box::new(for_executor.clone().make()));
        let mut opened = Replication::open(config.clone(), make_evaluator.clone());
        // After a simulated crash, the previous instance may still be closing the log.
        until("the log opens", || {
            if opened.is_err() {
                opened = Replication::open(config.clone(), make_evaluator.clone());
            }
            opened.is_ok()
        })
        .await;
        let (replication, mut wanted) = opened.unwrap();
        replication.set_cluster("test");
        replication.start_shard(settings.shard_id).await.unwrap();
        let begins = Arc::downgrade(&replication);
        tokio::spawn(async move {
            while let Some(replica) = wanted.recv().await {
                let Some(replication) = begins.upgrade() else {
                    return;
                };
                replication.begin_replica(replica).await.unwrap();
            }
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        gateway.lead_to(listener.local_addr().unwrap());
        let service = NodeServer::new(NodeService(replication.clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let (stop_server, stopped) = oneshot::channel();
        let server = tonic::transport::Server::builder().add_service(service);
        let (requests, incoming) = mpsc::channel(16);
        let serving = server.serve_with_incoming_shutdown(ReceiverStream::new(incoming), async {
            drop(stopped.await)
        });
        let links = replication.clone();
        let accepting = async move {
            let mut open = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let requests = requests.clone();
                let links = links.clone();
                open.spawn(async move {
                    let mut first = [1];
                    match stream.peek(&mut first).await {
                        Ok(1) if first == [cirrus_proto::LINK_FIRST_BYTE] => {
                            links.serve_link(stream, None).await
                        }
                        Ok(_) => drop(requests.send(Ok::<_, std::io::Error>(stream)).await),
                        // The test has closed the gateway.
                        Err(_) => {}
                    }
                });
            }
        };
        let server = tokio::spawn(async move {
            tokio::select! {
                served = serving => served.unwrap(),
                () = accepting => {}
            }
        });
        TestNode {
            id,
            settings,
            data,
            replication,
            evaluations,
            gateway,
            stop_server,
            server,
        }
    }

    fn member(&self) -> Node {
        self.replication.node().clone()
    }

    fn shard(&self) -> Arc<Shard> {
        self.replication
            .shard(self.settings.shard_id)
            .expect("every test node starts its shard")
    }

    async fn until_it_leads(&self) {
        until("the node leads", || {
            self.replication
                .shard(self.settings.shard_id)
                .is_some_and(|shard| shard.leads())
        })
        .await;
    }

    /// Returns the index of the last purged entry in the node's log.
    fn purged_upto(&self) -> Option<u64> {
        Some(
            self.replication
                .context
                .log
                .shard(self.settings.shard_id)
                .state()
                .last_purged?
                .index,
        )
    }

    /// Returns the names of everything in the shard's snapshot folder.
    fn snapshots(&self) -> BTreeSet<String> {
        let folder = self.replication.files.snapshots_of(self.settings.shard_id);
        let entries = std::fs::read_dir(folder).unwrap();
        entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect()
    }

    /// Stops the node without a hand-over or a flush, and starts it again from its files on disk.
    async fn crash_and_restart(self) -> Self {
        let TestNode {
            id,
            settings,
            data,
            replication,
            gateway,
            stop_server,
            server,
            ..
        } = self;
        gateway.close();
        drop(stop_server);
        tokio::time::timeout(BOUND, server).await.unwrap().unwrap();
        let owner = Some(replication.owner());
        let shard = replication.shard(settings.shard_id);
        if let Some(shard) = &shard {
            shard.stop().await;
        }
        let files = &replication.files;
        files.close_retired(settings.shard_id).await.unwrap();
        replication.context.links.close();
        // Dropping the last reference closes the files. Do that here, since another thread might
        // otherwise still be closing them when they are opened again.
        let log = replication.context.log.clone();
        let state = shard.as_ref().map(|shard| shard.state().clone());
        drop((replication, shard));
        until("everybody else let go of the log", || {
            Arc::strong_count(&log) == 1
        })
        .await;
        until("everybody else let go of the state", || {
            state.as_ref().is_none_or(|it| Arc::strong_count(it) == 1)
        })
        .await;
        drop((log, state));
        Self::start_from(id, settings, data, gateway, owner).await
    }
}

/// Blocks a node's log, as if its disk hung, until this is dropped.
struct DiskStall {
    _release: std::sync::mpsc::Sender<()>,
}

impl DiskStall {
    fn begin(node: &TestNode) -> Self {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let (began, begun) = std::sync::mpsc::channel();
        // The log's writer calls this function, which blocks all later writes.
        let done = Box::new(move |_| {
            began.send(()).unwrap();
            // The wait ends when the other end of the channel is dropped.
            let _ = released.recv_timeout(BOUND);
        });
        let log = node.replication.context.log.shard(u32::MAX);
        log.save_vote(pb::Vote::default(), done).unwrap();
        begun.recv_timeout(BOUND).unwrap();

        // As with a real disk, a write must be waiting. The group may send none: if its vote was in
        // the same batch, it still waits for that.
        log.save_vote(pb::Vote::default(), Box::new(|_| ()))
            .unwrap();
        DiskStall { _release: release }
    }
}

/// Several nodes that hold one shard.
struct Cluster(Vec<TestNode>);

impl Cluster {
    /// Starts nodes 1 to `count`, all as voters.
    async fn start(count: u64, settings: Settings) -> Self {
        let mut nodes = vec![TestNode::lead_alone(settings.clone()).await];
        for id in 2..=count {
            nodes.push(TestNode::start(id, settings.clone()).await);
        }
        let cluster = Cluster(nodes);
        for node in &cluster.0[1..] {
            cluster.add_voter(node).await;
        }
        cluster
    }

    fn leader(&self) -> Option<&TestNode> {
        self.0.iter().find(|node| {
            let shard = node.replication.shard(node.settings.shard_id);
            shard.is_some_and(|shard| shard.leads())
        })
    }

    /// Runs an action on the leader, and repeats it until it succeeds.
    async fn on_leader<T>(
        &self,
        what: &str,
        action: impl AsyncFn(Arc<Shard>) -> Result<T, Failure>,
    ) -> T {
        let deadline = soon();
        loop {
            let outcome = match self
                .leader()
                .and_then(|node| node.replication.shard(node.settings.shard_id))
            {
                Some(shard) => action(shard).await,
                None => Err(Failure::new(Reason::NoLeader, "nobody leads")),
            };
            match outcome {
                Ok(done) => return done,
                Err(failure) => assert!(Instant::now() < deadline, "{what}: {failure}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn put(&self, key: &str, value: &str) -> Executed {
        let command = put(key.to_owned(), value.to_owned());
        let deadline = || Instant::now() + Duration::from_secs(3);
        self.on_leader("put", async |shard| {
            shard.execute(command.clone(), deadline()).await
        })
        .await
    }

    async fn add_voter(&self, node: &TestNode) {
        let bound = Duration::from_secs(5);
        self.on_leader("add a learner", async |shard| {
            shard.add_learner(node.member(), bound).await
        })
        .await;
        self.on_leader("make it a voter", async |shard| {
            shard.promote(node.id, bound).await
        })
        .await;
        until("the newcomer has begun", || {
            node.replication.shard(node.settings.shard_id).is_some()
        })
        .await;
    }

    /// Transfers leadership to a node.
    async fn transfer_to(&self, id: u64) {
        let bound = Duration::from_secs(2);
        self.on_leader("transfer", async |shard| match shard.report().leader {
            Some(leader) if leader == id => Ok(()),
            _ => shard.transfer_leader(id, bound).await,
        })
        .await;
    }

    /// Waits until every node has applied a value.
    async fn until_all_have(&self, key: &str, expected: &str) {
        for node in &self.0 {
            until(&format!("node {} has {key} = {expected}", node.id), || {
                let shard = node.replication.shard(node.settings.shard_id);
                shard.is_some_and(|shard| value(&shard, key).is_some_and(|value| value == expected))
            })
            .await;
        }
    }
}
