//! Manages the node's Raft groups: starts them, serves requests from peers, restarts failed groups, and stops all groups at shutdown.

mod begin;
pub(crate) mod failover;
pub(crate) mod groups;
mod hand_over;
mod install;
pub(crate) mod ownership;
mod reach;
mod recover;
mod remove;
pub(crate) mod serve;
mod split;
#[cfg(test)]
mod tests;
pub(crate) mod trimming;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

use cirrus_machine::{Machine, threads};
use cirrus_proto::cipher::Cipher;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::LogOwner;
use cirrus_proto::limits::CurrentLimits;
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_storage::{ShardState, SharedResources, StorageConfig, remove_directory};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, mpsc};

use crate::health::clock::{NodeClock, keep_correct};
use crate::health::disk_health::{DiskHealth, stop_groups_if_log_fails};
use crate::health::disk_space::{self, DiskSpace, ReadDiskUsage};
use crate::node::{Incarnation, Node};
use crate::raft::completions::Completions;
use crate::replication::failover::replace_ended_leaders;
use crate::replication::groups::Groups;
use crate::replication::ownership::claim_log;
use crate::replication::serve::serve;
use crate::replication::trimming::keep_logs_short;
use crate::shard::evaluator::Evaluator;
use crate::shard::membership::founding_replica;
use crate::shard::read_index::ReadIndex;
use crate::shard::sleep::share_heartbeats;
use crate::shard::{Shard, ShardContext};
use crate::snapshot::followers::TRANSFERS_MAX;
use crate::timing::Timing;
use crate::transport::link::Target;
use crate::transport::links::Links;
use crate::transport::peer_records::{PeerRecordsFile, keep_peer_records};
use crate::transport::peers::Peers;

/// Maximum number of restarts of one group within [`RESTART_WINDOW`]. If a group needs more, the node counts as failed.
const RESTARTS_MAX: usize = 5;
const RESTART_WINDOW: Duration = Duration::from_secs(60);

/// Settings of a node's replication.
#[derive(Clone)]
pub struct ReplicationConfig {
    /// The node's id, which is never reused within a cluster.
    pub node_id: u64,
    /// The gRPC address at which other nodes reach this one, in the form host:port.
    pub address: String,
    /// The HTTP address at which other nodes reach this one, in the form host:port.
    pub http_address: String,
    /// The expected owner of the log in `data_dir`; `None` for a node without data.
    pub owner: Option<LogOwner>,
    /// 16 random bytes, which become the node's incarnation if it has no data yet.
    pub new_incarnation: [u8; 16],
    /// A random number that identifies this start.
    pub start_id: u64,
    /// The directory that contains `log/`, `shards/N/` and `snapshots/N/`.
    pub data_dir: PathBuf,
    /// Settings for heartbeats, elections and snapshots.
    pub timing: Timing,
    /// The size of mailboxes, and limits for evaluation.
    pub limits: CurrentLimits,
    /// Sizes of caches and buffers, which all shards of the node share.
    pub storage: StorageConfig,
    /// Opens and seals data at rest; `None` if the node does not encrypt.
    pub cipher: Option<Arc<dyn Cipher>>,
    /// The machine on which the node runs.
    pub machine: Machine,
    /// Reads the usage of the disk that holds `data_dir`.
    pub disk_usage: ReadDiskUsage,
}

/// Creates a shard's evaluator, when it is first needed and after a panic.
pub type MakeEvaluator = Arc<dyn Fn(u32) -> Box<dyn Evaluator> + Send + Sync>;

/// All replicas that this node holds.
pub struct Replication {
    config: ReplicationConfig,
    opened: Instant,
    context: ShardContext,
    resources: SharedResources,
    groups: Arc<Groups>,
    peer_records: Arc<PeerRecordsFile>,
    make_evaluator: MakeEvaluator,
    failed: Mutex<Option<String>>,
    /// The times at which each group was restarted within [`RESTART_WINDOW`].
    restarts: Mutex<HashMap<u32, Vec<Instant>>>,
    /// The shards whose replicas were removed, but may still have files.
    undeleted: Mutex<BTreeSet<u32>>,
    /// The states of replicas that have stopped for good, but are still being read.
    retired: Mutex<BTreeMap<u32, Arc<ShardState>>>,
    /// Held while a replica is being started, so that no replica is started twice. A parent may wait for its child's lock.
    beginning: Mutex<HashMap<u32, Arc<tokio::sync::Mutex<()>>>>,
}

/// A replica that this node should start, usually because a leader already sends it entries.
#[derive(Clone, Copy, Debug)]
pub struct WantedReplica(pub(crate) Target);

impl WantedReplica {
    /// Names the `nth` replica, counted from 0, of a new shard.
    pub fn founding(shard_id: u32, nth: usize) -> Self {
        WantedReplica(Target { shard_id, replica_id: founding_replica(nth) })
    }

    /// Returns the replica's shard.
    pub fn shard_id(&self) -> u32 {
        self.0.shard_id
    }
}

impl Replication {
    /// Opens the node's log, and records one more start in it. After that, start each shard with [`Replication::start_shard`]. The returned
    /// receiver reports replicas that are not running although a leader sends them entries. Call [`Replication::begin_replica`] for those
    /// that should run.
    ///
    /// # Errors
    /// NODE_CONFLICT if the log is missing, outdated, or another node's; INTERNAL if the data directory cannot be used.
    pub fn open(
        config: ReplicationConfig,
        make_evaluator: MakeEvaluator,
    ) -> Result<(Arc<Replication>, mpsc::Receiver<WantedReplica>), Failure> {
        describe_metrics();
        let problem = |error| Failure::internal(format!("{}: {error}", config.data_dir.display()));
        let resources = SharedResources::on(config.machine.disk.clone(), config.storage.clone())
            .map_err(|error| problem(error.to_string()))?
            .with_cipher(config.cipher.clone());
        let log_dir = config.data_dir.join("log");
        let (log, owner, owner_record) = claim_log(&log_dir, &config)?;
        let restarted = owner.starts > 1;
        let own = Node {
            node_id: config.node_id,
            incarnation: Incarnation::from_bytes(&owner.incarnation).map_err(|error| problem(error.to_string()))?,
            starts: owner.starts,
            address: config.address.clone(),
            http_address: config.http_address.clone(),
        };
        let clock = NodeClock::new(config.machine.clock.clone());
        tokio::spawn(keep_correct(Arc::downgrade(&clock)));
        let space = DiskSpace::new(config.disk_usage.clone(), config.storage.disk_reserve_bytes);
        tokio::spawn(disk_space::watch(Arc::downgrade(&space)));
        let peers = Arc::new(Peers::new(own, owner_record, config.start_id, Arc::downgrade(&log), clock, space));
        let (peer_records, records) = PeerRecordsFile::open(config.machine.disk.clone(), &config.data_dir);
        let peer_records = Arc::new(peer_records);
        peers.recall(records);
        // Remove snapshots that are left over from an earlier run of the node.
        remove_directory(&*config.machine.disk, &config.data_dir.join("snapshots")).map_err(Failure::internal)?;
        let context = ShardContext {
            log: log.clone(),
            links: Arc::new(Links::new(peers.clone(), config.machine.connector.clone())),
            timing: config.timing.clone(),
            limits: config.limits.clone(),
            reads: ReadIndex::new(config.limits.get().mailbox_commands),
            completions: Completions::start(),
            transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)),
        };
        let silence = Duration::from_millis(config.timing.election_max_ms);
        let (wanted, wanted_receiver) = mpsc::channel(64);
        let groups = Arc::new(Groups::new(log, restarted.then(|| Instant::now() + silence), wanted));
        let rounds = context.reads.clone().run(Arc::downgrade(&groups), context.links.clone(), silence);
        tokio::spawn(rounds);
        tokio::spawn(replace_ended_leaders(Arc::downgrade(&groups), peers.clone()));
        tokio::spawn(share_heartbeats(Arc::downgrade(&groups), context.links.clone(), config.timing.clone()));
        tokio::spawn(stop_outdated(Arc::downgrade(&groups), peers.clone()));
        tokio::spawn(stop_groups_if_log_fails(Arc::downgrade(&groups)));
        tokio::spawn(keep_peer_records(Arc::downgrade(&peer_records), peers));
        tokio::spawn(keep_logs_short(Arc::downgrade(&groups), context.links.clone(), config.timing.clone()));
        let replication = Arc::new(Replication {
            context,
            resources,
            groups,
            peer_records,
            make_evaluator,
            failed: Mutex::new(None),
            restarts: Mutex::new(HashMap::new()),
            undeleted: Mutex::default(),
            retired: Mutex::default(),
            beginning: Default::default(),
            opened: Instant::now(),
            config,
        });
        Ok((replication, wanted_receiver))
    }

    /// Returns this node's identity, as others know it.
    pub fn node(&self) -> &Node {
        self.context.links.peers().own()
    }

    /// Returns the node's clock.
    pub fn clock(&self) -> &Arc<NodeClock> {
        self.context.links.peers().clock()
    }

    /// Returns the free space below which this node stores no new data.
    pub fn disk_reserve_bytes(&self) -> u64 {
        self.context.links.peers().space().reserved()
    }

    /// Returns the nodes whose disks are nearly full.
    pub fn low_on_space(&self) -> BTreeSet<u64> {
        self.context.links.peers().space().low_nodes(self.config.node_id)
    }

    /// Returns the owner that is recorded in the log. The same owner must also be stored in the file IDENTITY.
    pub fn owner(&self) -> LogOwner {
        let own = self.node();
        LogOwner { incarnation: own.incarnation.to_bytes(), starts: own.starts }
    }

    /// Checks a node that greets this one, and stores its stated address.
    ///
    /// # Errors
    /// NODE_CONFLICT if this node refuses the other.
    pub fn admit(&self, greeting: &pb::Greeting) -> Result<(), Failure> {
        let admitted = self.context.links.peers().admit(greeting);
        admitted.map(drop).map_err(|why| Failure::new(Reason::NodeConflict, why))
    }

    /// Opens the link to a node if there is none. Returns whether the link is working.
    pub fn connect(&self, node: &Node) -> bool {
        self.context.links.to(node).is_connected()
    }

    /// Returns this node's greeting to others.
    pub fn greeting(&self) -> pb::Greeting {
        self.context.links.peers().greeting()
    }

    /// Sets the node's cluster. Before this call, the node has no links.
    pub fn set_cluster(&self, cluster_id: &str) {
        self.context.links.peers().set_cluster(cluster_id);
    }

    /// Stores a node's entry from the catalog, and the node's earlier incarnations, whose data was lost.
    pub fn learn_node(&self, node: Node, replaced: Vec<Incarnation>) {
        self.context.links.peers().learn(node, replaced);
    }

    /// Refuses a node from now on, because it was removed from the cluster. If it is this node, all groups stop.
    pub fn exclude_node(&self, node_id: u64) {
        self.context.links.peers().remove(node_id);
    }

    /// Checks that a node was not removed, and that its program supports the cluster's feature level.
    ///
    /// # Errors
    /// NODE_CONFLICT.
    pub fn check_may_take_part(&self, node: &Node, greeting: &pb::Greeting) -> Result<(), Failure> {
        let checked = self.context.links.peers().check_may_take_part(node, greeting);
        checked.map_err(|why| Failure::new(Reason::NodeConflict, why))
    }

    /// Returns the feature level at which this node works.
    pub fn feature_level(&self) -> u32 {
        self.context.links.peers().feature_level()
    }

    /// Switches on the behaviour of a feature level. The data directory must already record that level.
    pub fn raise_feature_level(&self, level: u32) {
        self.context.links.peers().raise_feature_level(level);
    }

    /// Limits the rate at which this node copies data to other nodes' new replicas.
    pub fn set_transfer_rate(&self, bytes_per_second: u64) {
        self.context.links.budget().set_rate(bytes_per_second);
    }

    /// Returns the highest term in which another node claims to lead the shard, and that node.
    pub fn reported_leader(&self, shard_id: u32) -> Option<(u64, Node)> {
        self.context.links.peers().leaders().of(shard_id)
    }

    /// Whether no other node has claimed to lead the shard for longer than an election takes. Version 0.1 makes no such claims.
    pub fn is_long_unclaimed(&self, shard_id: u32) -> bool {
        let since = self.context.links.peers().leaders().last_claimed(shard_id).unwrap_or(self.opened);
        self.feature_level() >= feature_level::LAYOUT && since.elapsed() > self.config.timing.patience().silence_max
    }

    /// Returns how long the last ping to a running node took.
    pub fn round_trip(&self, node_id: u64) -> Option<Duration> {
        self.context.links.peers().round_trip(node_id)
    }

    /// Returns a node's address at the latest start that this node knows about.
    pub fn latest_address(&self, node: &Node) -> String {
        self.context.links.peers().addresses(node).swap_remove(0)
    }

    /// Returns the reasons why other nodes refuse this one, by the ids of these nodes.
    pub fn refusals(&self) -> BTreeMap<u64, String> {
        self.context.links.peers().refusals()
    }

    /// Names a node of another cluster that has recently greeted this one.
    pub fn foreigner(&self) -> Option<String> {
        self.context.links.peers().foreigner()
    }

    /// Returns the reason if the node must not take part in any group: it runs on an older copy of its data, or was removed.
    pub fn outdated(&self) -> Option<String> {
        self.context.links.peers().outdated()
    }

    /// Returns the condition of this node's disk.
    pub fn disk(&self) -> DiskHealth {
        DiskHealth::of(&self.context.log)
    }

    /// Returns the condition of each reachable node's disk.
    pub fn disks(&self) -> BTreeMap<u64, DiskHealth> {
        let mut disks = self.context.links.peers().disks();
        disks.insert(self.node().node_id, self.disk());
        disks
    }

    /// Returns the nodes that should lead no shard, because their disks hang, have failed or are nearly full.
    pub fn unfit_to_lead(&self) -> BTreeSet<u64> {
        let broken = self.disks().into_iter().filter(|(_, disk)| disk.hangs() || disk.has_failed);
        broken.map(|(node_id, _)| node_id).chain(self.low_on_space()).collect()
    }

    /// Returns what is wrong with each replica on this node whose data is unusable. A replica stays in this list until its shard's leader
    /// has replaced it.
    pub fn lost_replicas(&self) -> BTreeMap<u32, String> {
        self.groups.lost()
    }

    /// Waits until nobody else starts or removes the shard's replica.
    async fn lock_replica(&self, shard_id: u32) -> tokio::sync::OwnedMutexGuard<()> {
        let lock = self.beginning.lock().entry(shard_id).or_default().clone();
        lock.lock_owned().await
    }

    fn state_of(&self, shard_id: u32) -> PathBuf {
        self.config.data_dir.join("shards").join(shard_id.to_string())
    }

    fn snapshots_of(&self, shard_id: u32) -> PathBuf {
        self.config.data_dir.join("snapshots").join(shard_id.to_string())
    }

    /// Returns the shards that have ever had a replica on this node.
    pub fn stored_shards(&self) -> Vec<u32> {
        let mut shard_ids = self.context.log.shard_ids();
        shard_ids.retain(|shard_id| self.context.log.replica_id(*shard_id) > 0);
        shard_ids
    }

    /// Returns the running replica of a shard.
    pub fn shard(&self, shard_id: u32) -> Option<Arc<Shard>> {
        self.groups.get(shard_id)
    }

    /// Returns every running replica by shard.
    pub fn shards(&self) -> BTreeMap<u32, Arc<Shard>> {
        self.groups.all()
    }

    /// Returns the reason why the node cannot continue, if it failed.
    pub fn failed(&self) -> Option<String> {
        let of_log = || self.context.log.failure().map(|failure| format!("the log failed: {failure}"));
        self.failed.lock().clone().or_else(of_log)
    }

    /// Whether a failed group may be restarted once more. Each call counts as a restart.
    fn may_restart(&self, shard_id: u32) -> bool {
        let mut restarts = self.restarts.lock();
        let recent = restarts.entry(shard_id).or_default();
        recent.retain(|at| at.elapsed() < RESTART_WINDOW);
        recent.push(Instant::now());
        recent.len() <= RESTARTS_MAX
    }

    /// Whether the link to a peer is working.
    pub fn is_connected(&self, peer: u64) -> bool {
        self.context.links.is_connected(peer)
    }

    /// Returns the nodes with a working link.
    pub fn linked_nodes(&self) -> Vec<u64> {
        self.context.links.connected()
    }

    /// Serves a peer's link, a connection that begins with [`LINK_FIRST_BYTE`](crate::LINK_FIRST_BYTE), until it ends.
    pub fn serve_link<S>(
        &self,
        stream: S,
        certified_id: Option<u64>,
    ) -> impl Future<Output = ()> + Send + 'static + use<S>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        serve(self.context.links.peers().clone(), self.groups.clone(), stream, certified_id)
    }

    /// Stops every group, and flushes its state. Call [`Replication::hand_over`] first.
    pub async fn shutdown(&self) {
        let shards = self.shards();
        futures::future::join_all(shards.values().map(|shard| shard.stop())).await;
        self.groups.clear();
        self.peer_records.store(self.context.links.peers()).await;
        self.context.links.close();
        let flushed = shards.into_iter().map(async |(shard_id, shard)| {
            let state = shard.state().clone();
            match threads::spawn_blocking(move || state.flush()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(shard = shard_id, %error, "not flushed; the log has it all"),
                Err(error) => tracing::warn!(shard = shard_id, %error, "not flushed; the log has it all"),
            }
        });
        // Flush all states at the same time, since each flush mostly waits for the disk.
        futures::future::join_all(flushed).await;
    }
}

fn describe_metrics() {
    metrics::describe_histogram!("cirrus_batch_commands", "Commands in a proposal");
    metrics::describe_histogram!("cirrus_commit_seconds", "From a proposal until the leader has applied it");
    metrics::describe_histogram!("cirrus_evaluate_seconds", "Time for evaluating the commands of a proposal");
    metrics::describe_histogram!("cirrus_read_index_reads", "Reads that one round of messages confirmed");
    metrics::describe_counter!("cirrus_evaluator_panics_total", "Commands that caused a panic");
    metrics::describe_counter!("cirrus_group_failures_total", "Raft groups that failed and were restarted");
    metrics::describe_counter!("cirrus_proposals_applied_total", "Proposals that took effect");
    metrics::describe_counter!("cirrus_proposals_skipped_total", "Proposals of deposed leaders that were skipped");
    metrics::describe_counter!("cirrus_replicas_lost_total", "Replicas whose files were unusable");
    metrics::describe_counter!("cirrus_replicas_removed_total", "Replicas that were deleted after a move");
    metrics::describe_counter!("cirrus_splits_total", "Replicas of new shards that were split off");
    metrics::describe_counter!("cirrus_early_elections_total", "Attempts to replace a leader whose process had ended");
    metrics::describe_counter!("cirrus_vote_requests_total", "Requests for a vote or a pre-vote that this node sent");
}

/// Waits until a group fails, counts the failure in a metric, and restarts the group from its log and state. If a group keeps failing, the
/// node fails.
async fn supervise(replication: Arc<Replication>, shard: Arc<Shard>) {
    let shard_id = shard.id();
    let Some(failure) = shard.failed().await else { return };
    metrics::counter!("cirrus_group_failures_total", "shard" => shard_id.to_string()).increment(1);
    tracing::error!(shard = shard_id, failure, "the group failed");
    let state = shard.state().clone();
    shard.stop_to_restart().await;
    drop(shard);
    // A log that has failed never works again.
    while replication.context.log.failure().is_none() && replication.may_restart(shard_id) {
        // A restarted replica has forgotten which leader it granted a lease to, so it must not vote until that lease has expired.
        tokio::time::sleep(Duration::from_millis(replication.config.timing.election_max_ms)).await;
        match replication.restart_shard(shard_id, state.clone()).await {
            Ok(()) => return,
            Err(failure) => tracing::error!(shard = shard_id, %failure, "the group does not restart"),
        }
    }
    *replication.failed.lock() = Some(format!("shard {shard_id} failed: {failure}"));
}

/// Stops every group once another node finds that this node runs on an older copy of its data: such a node must not vote.
async fn stop_outdated(groups: Weak<Groups>, peers: Arc<Peers>) {
    let why = peers.until_outdated().await;
    let Some(groups) = groups.upgrade() else { return };
    tracing::error!(why, "stops all groups");
    let shards = groups.all();
    groups.clear();
    futures::future::join_all(shards.values().map(|shard| shard.stop())).await;
}
