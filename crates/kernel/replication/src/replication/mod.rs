//! Manages the node's Raft groups: starts them, serves requests from peers, restarts failed groups,
//! and stops all groups at shutdown.

mod abandon;
mod backlog;
mod begin;
mod damage;
mod failover;
mod groups;
mod hand_over;
mod heartbeats;
mod install;
mod leftovers;
mod ownership;
mod peers;
mod read_rounds;
mod rebuild;
mod recover;
mod remove;
mod replica_files;
mod scrub;
mod serve;
mod split;
mod supervisor;
#[cfg(test)]
mod tests;
mod trimming;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::{Machine, threads};
use cirrus_proto::cipher::Cipher;
use cirrus_proto::internal::v1::LogOwner;
use cirrus_proto::limits::CurrentLimits;
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_storage::{SharedResources, StorageConfig, SyncWatch, remove_directory};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

pub use self::groups::WantedReplica;
pub use self::hand_over::EXTENDED_HAND_OVER_MAX;
use crate::health::clock::{NodeClock, keep_correct};
use crate::health::disk_health::DiskHealth;
use crate::health::disk_reports;
use crate::health::disk_space::{self, DiskSpace, ReadDiskUsage};
use crate::health::speed::{NodeSpeed, watch_speed};
use crate::node::{Incarnation, Node};
use crate::raft::completions::Completions;
use crate::raft::log::join_blocking;
use crate::replication::backlog::watch_backlog;
use crate::replication::damage::watch_damage;
use crate::replication::failover::replace_ended_leaders;
use crate::replication::groups::Groups;
use crate::replication::heartbeats::share_heartbeats;
use crate::replication::leftovers::drop_leftovers;
use crate::replication::ownership::{ClaimedLog, claim_log};
use crate::replication::read_rounds::run_read_rounds;
use crate::replication::rebuild::Rebuilder;
use crate::replication::replica_files::ReplicaFiles;
use crate::replication::scrub::Scrubber;
use crate::replication::serve::serve;
use crate::replication::supervisor::{Restarts, stop_groups_if_log_fails, stop_outdated};
use crate::replication::trimming::keep_logs_short;
use crate::shard::evaluator::Evaluator;
use crate::shard::read_index::ReadIndex;
use crate::shard::transactions::Handover;
use crate::shard::{Shard, ShardContext};
use crate::snapshot::followers::TRANSFERS_MAX;
use crate::timing::Timing;
use crate::transport::links::Links;
use crate::transport::peer_records::{PeerRecordsFile, keep_peer_records};
use crate::transport::peers::Peers;

/// Maximum number of requests to start a replica that can wait. A peer repeats one that is dropped.
const WANTED_REPLICAS_MAX: usize = 64;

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
    files: ReplicaFiles,
    groups: Arc<Groups>,
    peer_records: Arc<PeerRecordsFile>,
    make_evaluator: MakeEvaluator,
    restarts: Restarts,
    handovers: parking_lot::Mutex<Option<mpsc::UnboundedReceiver<Handover>>>,
}

impl Replication {
    /// Opens the node's log, and records one more start in it. After that, start each shard with
    /// [`Replication::start_shard`]. The returned receiver reports replicas that are not running
    /// although a leader sends them entries. Call [`Replication::begin_replica`] for those that
    /// should run.
    ///
    /// # Errors
    /// NODE_CONFLICT if the log is missing, outdated, or another node's; INTERNAL if the data
    /// directory cannot be used.
    pub fn open(
        config: ReplicationConfig,
        make_evaluator: MakeEvaluator,
    ) -> Result<(Arc<Replication>, mpsc::Receiver<WantedReplica>), Failure> {
        describe_metrics();
        let disk = &config.machine.disk;
        let mut storage = config.storage.clone();
        if let Some(usage) = (config.disk_usage)() {
            storage.fit_to_disk(usage.total);
        }
        let resources = SharedResources::on(disk.clone(), storage)
            .map_err(|error| data_dir_failure(&config, error))?
            .with_cipher(config.cipher.clone());
        let claimed = claim_log(&config.data_dir.join("log"), &config)?;

        let peers = start_peers(&config, &claimed)?;
        let (peer_records, records) = PeerRecordsFile::open(disk.clone(), &config.data_dir);
        peers.recall(records);

        // Remove snapshots that are left over from an earlier run of the node.
        remove_directory(&**disk, &config.data_dir.join("snapshots"))?;

        let (handover_sender, handovers) = mpsc::unbounded_channel();
        let context = ShardContext {
            handovers: handover_sender,
            log: claimed.log.clone(),
            links: Arc::new(Links::new(peers, config.machine.connector.clone())),
            timing: config.timing.clone(),
            limits: config.limits.clone(),
            reads: ReadIndex::new(config.limits.get().mailbox_commands),
            completions: Completions::start(),
            waves: Arc::default(),
            transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            timer_notice: Arc::default(),
        };

        // A restarted node does not vote at first; see `Groups::may_vote`.
        let has_restarted = claimed.owner.starts > 1;
        let election_max = Duration::from_millis(config.timing.election_max_ms);
        let silent_until = has_restarted.then(|| Instant::now() + election_max);
        let (wanted, wanted_receiver) = mpsc::channel(WANTED_REPLICAS_MAX);
        let groups = Arc::new(Groups::new(claimed.log, silent_until, wanted));

        let files = ReplicaFiles::new(config.data_dir.clone(), disk.clone(), resources);
        let replication = Arc::new(Replication {
            handovers: Some(handovers).into(),
            context,
            files,
            groups,
            peer_records: Arc::new(peer_records),
            make_evaluator,
            restarts: Restarts::default(),
            opened: Instant::now(),
            config,
        });
        replication.spawn_tasks();
        Ok((replication, wanted_receiver))
    }

    /// Starts the tasks that work for all groups. They refer to the groups only weakly, so that
    /// they do not keep them alive.
    fn spawn_tasks(&self) {
        let groups = || Arc::downgrade(&self.groups);
        let links = &self.context.links;
        let peers = links.peers();
        let timing = &self.config.timing;

        let reads = self.context.reads.clone();
        let round_max = Duration::from_millis(timing.election_max_ms);
        tokio::spawn(run_read_rounds(reads, groups(), links.clone(), round_max));
        tokio::spawn(replace_ended_leaders(groups(), peers.clone()));
        tokio::spawn(share_heartbeats(groups(), timing.clone()));
        tokio::spawn(stop_outdated(groups(), peers.clone()));
        tokio::spawn(stop_groups_if_log_fails(groups()));

        let log = Arc::downgrade(&self.context.log);
        tokio::spawn(watch_damage(groups(), log, peers.clone()));
        let transfers = self.context.transfers.clone();
        tokio::spawn(
            Rebuilder::new(links.clone(), transfers, self.files.snapshots()).run(groups()),
        );
        let scrub = self.config.storage.scrub;
        let clock = peers.clock().clone();
        tokio::spawn(Scrubber::new(scrub, clock, self.files.snapshots()).run(groups()));
        tokio::spawn(drop_leftovers(groups(), peers.clone()));
        let compaction_threads = usize::from(self.config.storage.background_threads);
        tokio::spawn(watch_backlog(groups(), peers.clone(), compaction_threads));

        let peer_records = Arc::downgrade(&self.peer_records);
        tokio::spawn(keep_peer_records(peer_records, peers.clone()));

        let log = Arc::downgrade(&self.context.log);
        tokio::spawn(watch_speed(log.clone(), peers.clone(), timing.clone()));
        tokio::spawn(keep_logs_short(
            groups(),
            log,
            links.clone(),
            timing.clone(),
        ));
    }

    /// Returns the receiver through which the executors pass on commands that need other shards.
    /// There is only one receiver, so later calls return `None`.
    pub fn take_handovers(&self) -> Option<mpsc::UnboundedReceiver<Handover>> {
        self.handovers.lock().take()
    }

    fn peers(&self) -> &Arc<Peers> {
        self.context.links.peers()
    }

    /// Returns this node's identity, as others know it.
    pub fn node(&self) -> &Node {
        self.peers().own()
    }

    /// Returns the node's clock.
    pub fn clock(&self) -> &Arc<NodeClock> {
        self.peers().clock()
    }

    /// Returns the free space below which this node stores no new data.
    pub fn disk_reserve_bytes(&self) -> u64 {
        self.peers().space().reserved()
    }

    /// Returns the nodes whose disks are nearly full.
    pub fn low_on_space(&self) -> BTreeSet<u64> {
        self.peers().space().low_nodes(self.config.node_id)
    }

    /// Returns the owner that is recorded in the log. The same owner must also be stored in the
    /// file IDENTITY.
    pub fn owner(&self) -> LogOwner {
        let own = self.node();
        LogOwner {
            incarnation: own.incarnation.to_bytes(),
            starts: own.starts,
        }
    }

    /// Returns the condition of this node's disk.
    pub fn disk(&self) -> DiskHealth {
        DiskHealth::of(&self.context.log)
    }

    /// Begins to look for the longest fsync of this node's log.
    pub fn watch_syncs(&self) -> SyncWatch {
        self.context.log.watch_syncs()
    }

    /// Returns the condition of each reachable node's disk.
    pub fn disks(&self) -> BTreeMap<u64, DiskHealth> {
        disk_reports::disks(&self.context.log, self.peers())
    }

    /// Returns the speed of each reachable node, or `None` for one that does not report it.
    pub fn speeds(&self) -> BTreeMap<u64, Option<NodeSpeed>> {
        self.peers().speeds()
    }

    /// Returns the nodes that should lead no shard, because they are slow or stopping, or because
    /// their disks hang, have failed or are nearly full.
    pub fn unfit_to_lead(&self) -> BTreeSet<u64> {
        disk_reports::unfit_to_lead(&self.context.log, self.peers())
    }

    /// Returns what is wrong with each replica on this node whose data is unusable. A replica stays
    /// in this list until its shard's leader has replaced it.
    pub fn lost_replicas(&self) -> BTreeMap<u32, String> {
        self.groups.lost()
    }

    /// Returns the size of the table blocks that are cached for all replicas.
    pub fn block_cache_bytes(&self) -> usize {
        self.files.resources().block_cache_usage_bytes()
    }

    /// Returns the size of the log entries that are cached for all replicas.
    pub fn log_cache_bytes(&self) -> usize {
        self.context.log.cached_bytes()
    }

    /// Returns how many file descriptors the states of this node's replicas may use.
    pub fn reserved_files(&self) -> usize {
        self.files.reserved_files()
    }

    /// Returns the shards whose replicas on this node have a damaged state, and still run.
    pub fn damaged_shards(&self) -> Vec<u32> {
        self.groups.damaged()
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

    /// Returns the replicas that lead their shards, which may include the catalog's.
    pub fn led_shards(&self) -> BTreeMap<u32, Arc<Shard>> {
        let mut shards = self.shards();
        shards.retain(|_, shard| shard.leads());
        shards
    }

    /// Like [`Self::led_shards`], without the catalog.
    pub fn led_data_shards(&self) -> BTreeMap<u32, Arc<Shard>> {
        let mut shards = self.led_shards();
        shards.remove(&CATALOG_SHARD);
        shards
    }

    /// Returns the signal that is notified when a shard that this node leads has a timer or a
    /// message that is due soon. Only one task may wait for it.
    pub fn timer_notice(&self) -> &tokio::sync::Notify {
        &self.context.timer_notice
    }

    /// Returns the number of the log's last record, if changes wait to be written after it.
    pub fn busy_log_position(&self) -> Option<u64> {
        let log = &self.context.log;
        let is_busy = log.waits_for() > Duration::ZERO;
        is_busy.then(|| log.last_record())
    }

    /// Returns the shards whose groups have failed on this node in the last 30 minutes.
    pub fn recently_failed_shards(&self) -> Vec<u32> {
        self.restarts.recent()
    }

    /// Returns the shards whose replicas serve nothing until the disk has space, in order.
    pub fn waiting_for_space(&self) -> Vec<u32> {
        self.restarts.waiting_for_space()
    }

    /// Returns the reason why the node cannot continue, if it failed.
    pub fn failed(&self) -> Option<String> {
        if let Some(failure) = self.restarts.failure() {
            return Some(failure);
        }
        let failure = self.context.log.failure()?;
        Some(format!("the log failed: {failure}"))
    }

    /// Serves a peer's link, a connection that begins with
    /// [`LINK_FIRST_BYTE`](cirrus_proto::LINK_FIRST_BYTE), until it ends.
    pub fn serve_link<S>(
        &self,
        stream: S,
        certified_id: Option<u64>,
    ) -> impl Future<Output = ()> + Send + 'static + use<S>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        serve(
            self.peers().clone(),
            self.groups.clone(),
            stream,
            certified_id,
        )
    }

    /// Stops every group, and flushes its state. Call [`Replication::hand_over`] first.
    pub async fn shutdown(&self) {
        let shards = self.shards();
        futures::future::join_all(shards.values().map(|shard| shard.stop())).await;
        self.groups.clear();
        self.peer_records.store(self.peers()).await;
        self.context.links.close();

        let flushed = shards.into_iter().map(|(shard_id, shard)| async move {
            let state = shard.state().clone();
            let flushing = threads::spawn_blocking(move || state.flush());
            if let Err(error) = join_blocking(flushing).await {
                tracing::warn!(shard = shard_id, %error, "flush failed; no data is lost");
            }
        });
        // Flush all states at the same time, since each flush mostly waits for the disk.
        futures::future::join_all(flushed).await;
    }
}

/// Creates this node's view of itself and its peers, and starts to watch its clock and its disk.
fn start_peers(config: &ReplicationConfig, claimed: &ClaimedLog) -> Result<Arc<Peers>, Failure> {
    let incarnation = Incarnation::from_bytes(&claimed.owner.incarnation)
        .map_err(|error| data_dir_failure(config, error))?;
    let own = Node {
        node_id: config.node_id,
        incarnation,
        starts: claimed.owner.starts,
        address: config.address.clone(),
        http_address: config.http_address.clone(),
    };

    let clock = NodeClock::new(config.machine.clock.clone());
    tokio::spawn(keep_correct(Arc::downgrade(&clock)));
    let space = DiskSpace::new(config.disk_usage.clone(), config.storage.disk_reserve_bytes);
    tokio::spawn(disk_space::watch(Arc::downgrade(&space)));

    Ok(Arc::new(Peers::new(
        own,
        claimed.start_record,
        config.start_id,
        Arc::downgrade(&claimed.log),
        clock,
        space,
    )))
}

fn data_dir_failure(config: &ReplicationConfig, error: impl std::fmt::Display) -> Failure {
    Failure::internal(format!("{}: {error}", config.data_dir.display()))
}

fn describe_metrics() {
    metrics::describe_histogram!(
        "cirrus_batch_commands",
        "Number of write requests that share one entry of the Raft log. Label: `shard`."
    );
    metrics::describe_histogram!(
        "cirrus_commit_seconds",
        "Commit latency: the time from proposing a log entry until the leader has applied the \
         entry. Label: `shard`."
    );
    metrics::describe_histogram!(
        "cirrus_evaluate_seconds",
        "Time that the leader took to run one batch of requests, before replication. Label: \
         `shard`."
    );
    metrics::describe_histogram!(
        "cirrus_lock_wait_seconds",
        "Time that a request waited for the locks of transactions across shards. Label: `shard`."
    );
    metrics::describe_histogram!(
        "cirrus_read_index_reads",
        "Number of linearizable reads that one round of messages to the other nodes confirmed."
    );
    metrics::describe_counter!(
        "cirrus_command_prefetches_total",
        "Times that a request let other requests pass while its data was read from disk. If most \
         requests do so, more memory would help."
    );
    metrics::describe_counter!(
        "cirrus_commands_yielded_total",
        "Slow SQL requests that continued in the background, so that other requests to the shard \
         could run. Label: `shard`."
    );
    metrics::describe_counter!(
        "cirrus_evaluator_panics_total",
        "Requests that hit a bug (a panic) in the node, and failed with `INTERNAL`. No shipped \
         alert watches this metric, so add your own alert for any increase. Label: `shard`."
    );
    metrics::describe_counter!(
        "cirrus_group_failures_total",
        "Times that the shard's replica on this node failed and was restarted. Label: `shard`."
    );
    metrics::describe_counter!(
        "cirrus_proposals_applied_total",
        "Entries of the Raft log whose writes took effect. Label: `shard`."
    );
    metrics::describe_counter!(
        "cirrus_proposals_skipped_total",
        "Entries of the Raft log that were skipped because they came from a former leader. A few \
         are normal during a failover. Label: `shard`."
    );
    metrics::describe_counter!(
        "cirrus_replicas_lost_total",
        "Replicas on this node whose files were unusable. Label: `shard`."
    );
    metrics::describe_gauge!(
        "cirrus_replicas_damaged",
        "Replicas on this node that have a corrupt block, and have not been rebuilt yet."
    );
    metrics::describe_counter!(
        "cirrus_replicas_rebuilt_total",
        "Corrupt replicas that were replaced with a copy from the shard's leader."
    );
    metrics::describe_counter!(
        "cirrus_scrub_bytes_total",
        metrics::Unit::Bytes,
        "Size of the keys and values that the background check for disk corruption (the scrub) has \
         read."
    );
    metrics::describe_counter!(
        "cirrus_replicas_removed_total",
        "Replicas that this node deleted after they had moved to another node."
    );
    metrics::describe_counter!(
        "cirrus_splits_total",
        "Replicas that this node has split in two."
    );
    metrics::describe_counter!(
        "cirrus_early_elections_total",
        "Leader elections that began without a timeout, because the leader's process had ended."
    );
    metrics::describe_counter!(
        "cirrus_vote_requests_total",
        "Requests for a vote or pre-vote that this node has sent. The count stays constant while \
         all shards have leaders."
    );
}
