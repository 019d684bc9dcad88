//! What this node knows about its cluster: the id, the nodes, the layout, the limits and the time.
//! Reading it never asks another node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cirrus_catalog::{self as catalog, CatalogSnapshot, KnownNode};
use cirrus_evaluator::Evaluators;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, LogCursor, StoredBackups, StoredLayout};
use cirrus_proto::limits::{CurrentLimits, Limits, SqlLimits};
use cirrus_proto::settings::TRANSFER_MIB_PER_SECOND;
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, feature_level};
use cirrus_replication::{Node, Recipient, Replication};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

/// The retry delay of requests that are refused during a restore. It is so long that clients report
/// the failure instead of trying again.
const RESTORING_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The cluster that the node belongs to.
pub struct ClusterInfo {
    /// The cluster's id.
    pub cluster_id: String,
    /// The number of data shards with which the cluster was created.
    pub first_shard_count: u32,
    /// When this process learnt that the node belongs to the cluster.
    pub since: Instant,
}

/// What this node has read from its replica of the catalog, all at one index.
#[derive(Clone, Default)]
pub struct ClusterSnapshot {
    /// Which nodes should hold and lead each shard.
    pub layout: Arc<StoredLayout>,
    /// Where backups go, and how far they have come.
    pub backups: Arc<StoredBackups>,
    /// The last entry that the catalog had applied then.
    pub read_at: u64,
    /// The nodes that the catalog listed then, by id.
    pub nodes: Arc<BTreeMap<u64, KnownNode>>,
    /// The id that the cluster's history had then.
    pub history_id: u64,
}

/// What this node knows about its cluster. It may lag behind the catalog's leader.
pub struct ClusterView {
    limits: CurrentLimits,
    sql: SqlLimits,
    replication: Arc<Replication>,
    evaluators: Arc<Evaluators>,
    node_id: u64,
    /// The limits that apply where the cluster's settings name none.
    configured_limits: Limits,
    info: OnceLock<ClusterInfo>,
    /// Why the node is not in a cluster yet.
    waits_for: Mutex<String>,
    snapshot: RwLock<ClusterSnapshot>,
    /// A copy of the layout's field, which every request needs. 0 unless a restore is running.
    restore_token: AtomicU64,
}

impl ClusterView {
    /// Creates the view of a node that has not read its catalog yet.
    pub fn new(
        limits: CurrentLimits,
        sql: SqlLimits,
        replication: &Arc<Replication>,
        evaluators: &Arc<Evaluators>,
    ) -> Arc<Self> {
        let configured_limits = limits.get();
        Arc::new(ClusterView {
            limits,
            sql,
            replication: replication.clone(),
            evaluators: evaluators.clone(),
            node_id: replication.node().node_id,
            configured_limits,
            info: OnceLock::new(),
            waits_for: Mutex::default(),
            snapshot: RwLock::default(),
            restore_token: AtomicU64::new(0),
        })
    }

    /// Returns this node's id.
    #[inline]
    pub fn node_id(&self) -> u64 {
        self.node_id
    }

    /// Returns the cluster; `None` until the node belongs to one.
    #[inline]
    pub fn info(&self) -> Option<&ClusterInfo> {
        self.info.get()
    }

    /// Records that the node belongs to this cluster.
    pub fn belong(&self, cluster_id: &str, shard_count: u32) {
        self.replication.set_cluster(cluster_id);
        self.evaluators
            .follow_catalog(&self.replication, shard_count);
        let info = ClusterInfo {
            cluster_id: cluster_id.to_owned(),
            first_shard_count: shard_count,
            since: Instant::now(),
        };
        // A node never changes its cluster, so if this fails, the same values have already been
        // set.
        let _ = self.info.set(info);
    }

    /// Returns why the node is not in a cluster yet; empty if nothing is known.
    pub fn waits_for(&self) -> String {
        self.waits_for.lock().clone()
    }

    /// Records what the node waits for before it is a member, for its readiness probe.
    pub fn set_waits_for(&self, reason: String) {
        *self.waits_for.lock() = reason;
    }

    /// Checks that the node belongs to the cluster that a request names.
    ///
    /// # Errors
    /// WRONG_CLUSTER.
    pub fn check_cluster(&self, requested_id: &[u8]) -> Result<(), Failure> {
        let cluster_id = self.info().map(|info| info.cluster_id.as_str());
        if cluster_id.is_some_and(|id| id.as_bytes() == requested_id) {
            return Ok(());
        }

        let node_id = self.node_id();
        let requested = requested_id.escape_ascii();
        let actual = match cluster_id {
            Some(id) => format!("cluster {id}"),
            None => "no cluster yet".to_owned(),
        };
        let text = format!(
            "the request is for cluster {requested}, but node {node_id} belongs to {actual}; \
             check the client's addresses"
        );
        let failure = Failure::new(Reason::WrongCluster, text);
        Err(failure.with("cluster", cluster_id.unwrap_or_default()))
    }

    /// Checks that this is the node that another node's call names, in the cluster that it names.
    ///
    /// # Errors
    /// WRONG_NODE. It does not say which node this is, since the caller may be a stranger.
    pub fn check_receiver(&self, node_id: &[u8], cluster_id: Option<&[u8]>) -> Result<(), Failure> {
        let is_this_node =
            std::str::from_utf8(node_id).is_ok_and(|id| id.parse() == Ok(self.node_id()));
        let is_this_cluster = cluster_id.is_none_or(|id| self.check_cluster(id).is_ok());
        if is_this_node && is_this_cluster {
            return Ok(());
        }

        let requested = node_id.escape_ascii();
        Err(Failure::new(
            Reason::WrongNode,
            format!(
                "the node at this address is not node {requested} of the caller's cluster; check \
                 the nodes' --advertise addresses and DNS records"
            ),
        ))
    }

    /// Returns the cluster.
    ///
    /// # Errors
    /// NOT_READY until the node belongs to one.
    pub fn require_info(&self) -> Result<&ClusterInfo, Failure> {
        self.info().ok_or_else(|| {
            Failure::new(
                Reason::NotReady,
                "this node does not belong to a cluster yet; retry when the node has joined, or \
                 create a new cluster with `cirrus cluster init`",
            )
            .retry_after(Duration::from_millis(200))
        })
    }

    /// Returns the time on the node's clock, in Unix milliseconds.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.replication.clock().now().now_ms
    }

    /// Returns the limits on requests.
    #[inline]
    pub fn limits(&self) -> Limits {
        self.limits.get()
    }

    /// Returns what this node knows about the cluster's feature level.
    #[inline]
    pub fn feature_level(&self) -> feature_level::ClusterLevel {
        self.replication.feature_level()
    }

    /// Returns the limits on databases.
    #[inline]
    pub fn sql_limits(&self) -> &SqlLimits {
        &self.sql
    }

    /// Returns the cluster's nodes, from this node's copy of the catalog, with their latest known
    /// addresses.
    pub fn members(&self) -> BTreeMap<u64, Node> {
        let latest = |node: Node| Node {
            address: self.replication.latest_address(&node),
            ..node
        };
        self.known_nodes()
            .into_iter()
            .map(|(id, known)| (id, latest(known.node)))
            .collect()
    }

    /// Like [`Self::members`], without this node.
    pub fn other_members(&self) -> BTreeMap<u64, Node> {
        let mut members = self.members();
        members.remove(&self.node_id);
        members
    }

    /// Returns a node with its latest known address.
    pub fn recipient(&self, node: &Node) -> Recipient {
        Recipient {
            node_id: node.node_id,
            address: self.replication.latest_address(node).into(),
        }
    }

    /// Whether this node's copy of the catalog lists the node with its present disk.
    pub fn is_registered(&self) -> bool {
        let incarnation = self.replication.node().incarnation;
        self.known_nodes()
            .get(&self.node_id())
            .is_some_and(|registered| registered.node.incarnation == incarnation)
    }

    /// Returns the nodes as they are registered in this node's copy of the catalog. While a damaged
    /// block hides them, returns those that were read last: with none, every check of all nodes
    /// would pass.
    pub fn known_nodes(&self) -> BTreeMap<u64, KnownNode> {
        let Some(shard) = self.replication.shard(CATALOG_SHARD) else {
            return BTreeMap::new();
        };
        catalog::nodes(&shard.view()).unwrap_or_else(|failure| {
            tracing::error!(
                %failure,
                "cannot read this node's replica of the catalog (the cluster's metadata); using \
                 the last known list of nodes. See `cirrus status`"
            );
            BTreeMap::clone(&self.snapshot.read().nodes)
        })
    }

    /// Passes the nodes in this node's copy of the catalog to the replication layer, and returns
    /// them.
    pub fn learn_members(&self) -> BTreeMap<u64, Node> {
        let mut members = BTreeMap::new();
        for (node_id, known) in self.known_nodes() {
            self.replication
                .learn_node(known.node.clone(), known.replaced);
            members.insert(node_id, known.node);
        }
        members
    }

    /// Returns the newest layout that this node knows. It is empty in a new cluster.
    pub fn layout(&self) -> Arc<StoredLayout> {
        self.snapshot.read().layout.clone()
    }

    /// Returns the newest record of backups that this node knows.
    pub fn backups(&self) -> Arc<StoredBackups> {
        self.snapshot.read().backups.clone()
    }

    /// Whether the node has put a catalog into force that lists it: its feature level, its rights
    /// and its layout.
    pub fn has_read_catalog(&self) -> bool {
        self.snapshot.read().nodes.contains_key(&self.node_id())
    }

    /// Returns the id of the cluster's history, and the number of its recoveries. Log indexes only
    /// have a meaning together with these.
    pub fn history_id_and_recoveries(&self) -> Result<(u64, u64), Failure> {
        if !self.has_read_catalog() {
            return Err(no_catalog());
        }
        let snapshot = self.snapshot.read();
        Ok((snapshot.history_id, snapshot.layout.recoveries()))
    }

    /// Returns what this node has last read from the catalog.
    pub fn snapshot(&self) -> ClusterSnapshot {
        self.snapshot.read().clone()
    }

    /// Returns the catalog as far as this node has applied it. Fails with NOT_READY before the node
    /// has the catalog.
    pub fn catalog(&self) -> Result<Arc<CatalogSnapshot>, Failure> {
        self.evaluators.catalog().current()
    }

    /// Returns the index of the catalog's log at which the snapshot was read.
    pub fn read_at(&self) -> u64 {
        self.snapshot.read().read_at
    }

    /// Puts a snapshot into force, unless it is older than the present one. A replica that is
    /// filled again passes through earlier layouts.
    pub fn advance(&self, snapshot: ClusterSnapshot) {
        let mut current = self.snapshot.write();
        if snapshot.read_at <= current.read_at {
            return;
        }

        let layout = &snapshot.layout;
        self.restore_token
            .store(layout.restore_token(), Ordering::Relaxed);
        self.limits.set(layout.limits(self.configured_limits));

        let transfer_bytes_per_second = layout.setting(&TRANSFER_MIB_PER_SECOND) << 20;
        self.replication
            .set_transfer_rate(transfer_bytes_per_second);
        for node_id in &layout.removed_node_ids {
            self.replication.exclude_node(*node_id);
        }

        *current = snapshot;
    }

    /// Returns the index of the next entry that this node's replica of the catalog will apply; 0
    /// without a replica.
    pub fn catalog_next(&self) -> u64 {
        self.replication
            .shard(CATALOG_SHARD)
            .map_or(0, |catalog| catalog.applied_next())
    }

    /// Waits until this node's replica of the catalog has applied an entry, and returns true.
    /// Returns false at `until`, and not before.
    pub async fn await_catalog(&self, index: u64, until: Instant) -> bool {
        if let Some(catalog) = self.replication.shard(CATALOG_SHARD)
            && catalog.wait_applied(index, until).await.is_ok()
        {
            return true;
        }
        tokio::time::sleep_until(until).await;
        false
    }

    /// Whether this node leads the catalog, and is listed in it.
    pub fn leads_catalog(&self) -> bool {
        self.replication
            .shard(CATALOG_SHARD)
            .is_some_and(|catalog| catalog.leads())
            && self.members().contains_key(&self.node_id())
    }

    /// Whether the holder of a node's certificate belongs to the cluster. In doubt, any node counts
    /// that was not removed.
    pub fn is_member(&self, node_id: u64) -> bool {
        // A node whose catalog has no leader may have missed new members, and must accept them to
        // catch up.
        let is_stranger = self.is_unlisted(node_id) && self.catalog_has_leader();
        !is_stranger && !self.was_removed(node_id)
    }

    /// Whether the snapshot is recent enough to list this node, but does not list the other one.
    fn is_unlisted(&self, other_node_id: u64) -> bool {
        let snapshot = self.snapshot.read();
        let nodes = &snapshot.nodes;
        !nodes.contains_key(&other_node_id) && nodes.contains_key(&self.node_id())
    }

    /// Whether this node has a replica of the catalog that knows its leader.
    fn catalog_has_leader(&self) -> bool {
        self.replication
            .shard(CATALOG_SHARD)
            .is_some_and(|catalog| catalog.leader().borrow().leader.is_some())
    }

    /// Whether this node is without a quorum: it has failed or is shut out, or none of its replicas
    /// has had a leader for longer than an election takes.
    pub fn is_cut_off(&self) -> bool {
        let replication = &self.replication;
        if replication.outdated().is_some() || replication.failed().is_some() {
            return true;
        }
        // This spares a healthy node the visit to all its shards.
        if self.catalog_has_leader() {
            return false;
        }

        let shards = replication.shards();
        shards
            .values()
            .all(|shard| shard.leader().borrow().is_overdue)
    }

    /// Whether a node was removed from the cluster.
    pub fn was_removed(&self, node_id: u64) -> bool {
        self.snapshot
            .read()
            .layout
            .removed_node_ids
            .contains(&node_id)
    }

    /// Fills in the slots of a position that has none. A data shard stores its slots only once it
    /// takes part in a split. Until then, it has those that it got when the cluster was created.
    pub fn with_slots(&self, mut position: LogCursor) -> LogCursor {
        let Some(cluster) = self.info() else {
            return position;
        };

        let shard_id = position.shard_id;
        let is_founding_shard = shard_id != CATALOG_SHARD && shard_id <= cluster.first_shard_count;
        if position.slots.is_none() && is_founding_shard {
            position.slots = Some(SlotRange::at_founding(shard_id, cluster.first_shard_count));
        }
        position
    }

    /// Checks that this node may report on the cluster.
    ///
    /// # Errors
    /// NOT_READY, with the reason, if another node has found that this one runs on an older copy of
    /// its data. In that case, this node's knowledge about the cluster may be outdated, too.
    #[inline]
    pub fn check_speaks_for_cluster(&self) -> Result<(), Failure> {
        let Some(explanation) = self.replication.outdated() else {
            return Ok(());
        };

        // The explanation may be another node's text for operators, and end users get this failure.
        let location = format!(" at {}", self.replication.node().address);
        Err(Failure::new(
            Reason::NotReady,
            explanation.replace(&location, ""),
        ))
    }

    /// Fails with NOT_READY on a node that is outdated, or so new that it has not even read the
    /// feature level from the catalog.
    pub fn check_knows_cluster(&self) -> Result<(), Failure> {
        self.check_speaks_for_cluster()?;
        self.require_info()?;
        self.feature_level().require(feature_level::MIN)
    }

    /// Refuses a command or, with `None`, a read while the cluster is being restored. Refuses the
    /// commands of any other restore.
    #[inline]
    pub fn check_not_restoring(&self, command: Option<&Command>) -> Result<(), Failure> {
        let running_token = self.restore_token.load(Ordering::Relaxed);
        let is_restoring = running_token != 0;

        if let Some(command) = command
            && let Some(Kind::Load(load)) = &command.kind
        {
            let is_expected = is_restoring && load.restore_token == running_token;
            if !is_expected {
                return Err(Failure::new(
                    Reason::NotReady,
                    "this restore is no longer the cluster's current restore, and may have been \
                     cancelled or replaced; check `cirrus jobs`",
                ));
            }
        }
        if !is_restoring {
            return Ok(());
        }

        if let Some(command) = command {
            let description = cirrus_kv::describe(command);
            if description.properties().runs_during_restore {
                return Ok(());
            }
        }
        let failure = Failure::new(
            Reason::NotReady,
            "the cluster is being restored from a backup; retry when the restore is complete",
        );
        Err(failure.retry_after(RESTORING_RETRY_DELAY))
    }
}

/// Returns the failure of a node that lacks the catalog.
pub fn no_catalog() -> Failure {
    Failure::new(
        Reason::NotReady,
        "this node has not received the cluster's metadata yet; retry shortly, or use another node",
    )
}
