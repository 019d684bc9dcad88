//! Records what this node knows about other nodes, and checks that each node on a link is the node
//! that it claims to be.
//!
//! Each side of a link begins with a greeting that states its cluster, node and incarnation, and
//! the number of the log record that marks its start. A node is refused if it belongs to another
//! cluster, returns with data that counts as lost, or runs on an older copy of its data. Such a
//! copy lacks acknowledged entries and votes, so the node could vote for a leader that lacks those
//! entries, too. A node therefore stops its groups as soon as another node refuses it for this
//! reason.
//!
//! To detect an older copy, each start writes a numbered record to the log, and each ping reports
//! the number of the last record. When the node starts again, the number of its new record must
//! therefore be higher than the highest reported number, by at least the number of starts since
//! that report. Starting an older copy again and again does not get it accepted: each start adds
//! only one record, but also raises the required number by one. Peers keep these reports on disk,
//! so the check also works after all nodes have been restarted: see `peer_records`.
//!
//! Somebody may also start a copy while the original is still running. As long as a peer hears from
//! the original, it does not accept the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cirrus_proto::feature_level;
use cirrus_proto::internal::v1 as pb;
use cirrus_storage::NodeLog;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

pub(crate) use self::hearing::Listener;
use crate::health::clock::NodeClock;
use crate::health::contacts::Contacts;
use crate::health::damage_reports::DamageReports;
use crate::health::disk_health::DiskHealth;
use crate::health::disk_space::DiskSpace;
use crate::health::speed::{NodeSpeed, Speeds};
use crate::node::{Incarnation, Node};
use crate::transport::leaders::Leaders;
use crate::transport::timeouts::SILENCE_MAX;

/// This node, and what it knows about the others.
pub(crate) struct Peers {
    own: Node,
    cluster_id: OnceLock<String>,
    /// The number of the log record that marks this start.
    start_record: u64,
    /// A random number above 0 that identifies this start.
    start_id: u64,
    log: Weak<NodeLog>,
    /// Another node's message, if that node has found that this one runs on an older copy of its
    /// data. In that case, this node must not take part in any group.
    outdated: watch::Sender<Option<String>>,
    clock: Arc<NodeClock>,
    space: Arc<DiskSpace>,
    speed: Mutex<NodeSpeed>,
    known: Mutex<BTreeMap<u64, Known>>,
    /// The reasons why other nodes refuse this one, by the ids of these nodes.
    refusals: Mutex<BTreeMap<u64, String>>,
    /// Why this node refused links, and when it last logged each reason.
    logged: Mutex<BTreeMap<String, Instant>>,
    leaders: Leaders,
    damage: DamageReports,
    contacts: Mutex<Contacts>,
    /// Reports the ids of nodes whose processes have ended.
    ended_processes: broadcast::Sender<u64>,
    feature_level: AtomicU32,
    is_stopping: AtomicBool,
    /// The nodes that were removed from the cluster.
    removed: Mutex<BTreeSet<u64>>,
    /// The last node of another cluster that greeted this one, and when.
    foreigner: Mutex<Option<exclusion::Foreigner>>,
}

#[derive(Default)]
struct Known {
    /// The other node's identity and addresses, as of the latest start that this node knows about.
    node: Node,
    /// Earlier incarnations of the node, whose data was lost.
    replaced: Vec<Incarnation>,
    /// Identifies the node's latest start; 0 if this node knows that start only from the catalog.
    start_id: u64,
    /// The highest log record number that this incarnation has reported.
    last_record: u64,
    is_stopping: bool,
    disk: DiskHealth,
    /// `None` if the node's version does not report its speed.
    speed: Option<NodeSpeed>,
    round_trip: Option<Duration>,
    /// The round trip without the waits that load adds: it falls with every quicker ping, and rises
    /// only slowly.
    distance: Option<Duration>,
    /// When the node last reported a record since its latest start; `None` if it has not, or if its
    /// link has ended.
    heard: Option<Instant>,
    /// Another address at which the node may now be reachable.
    hint: String,
}

/// A node that opened a link to this one.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) node: Node,
    start_id: u64,
}

const REFUSAL_LOGGED_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of different reasons for refusals that are logged within
/// [`REFUSAL_LOGGED_EVERY`]. Without a limit, strangers could flood the log output.
const REFUSALS_LOGGED_MAX: usize = 32;

/// The message that refuses a node which runs on an older copy of its data. The refused node
/// recognises this text, and stops its groups.
pub(crate) const OLDER_COPY: &str = "runs on an older copy of its data, which lacks what it \
                                     acknowledged later. While most nodes are well, remove its \
                                     data directory and start it: they fill it again";

impl Known {
    fn new(node: Node, replaced: Vec<Incarnation>) -> Self {
        Known {
            node,
            replaced,
            ..Known::default()
        }
    }

    /// Stores what the node has stated in its greeting.
    fn note(&mut self, node: &Node, greeting: &pb::Greeting) {
        // What was heard from another start does not show that this one runs.
        if self.start_id != greeting.start_id {
            self.heard = None;
        }
        self.node = node.clone();
        self.start_id = greeting.start_id;
        self.last_record = self.last_record.max(greeting.start_record);
    }

    /// Whether the process of the node's latest start is still running. When a process ends, its
    /// links close or become silent.
    fn runs(&self) -> bool {
        self.heard
            .is_some_and(|heard| heard.elapsed() < SILENCE_MAX)
    }

    /// Whether the log of the greeting node lacks records that this incarnation has already
    /// reported.
    fn lacks_records(&self, node: &Node, greeting: &pb::Greeting) -> bool {
        let Some(new_starts) = node.starts.checked_sub(self.node.starts) else {
            // Its data is from before a start that this node knows.
            return true;
        };
        // `start_id` is 0 if this node knows the latest start only from the catalog.
        let has_met_latest_start = self.start_id != 0;
        if new_starts == 0 && has_met_latest_start {
            // Another process with the same number of starts runs on a copy.
            return greeting.start_id != self.start_id;
        }

        // Each start writes a record. If this node knows the latest start only from the catalog,
        // `new_starts` may be 0, although all reports are from earlier starts. Therefore count at
        // least one.
        let start_record_min = self.last_record.saturating_add(new_starts.max(1));
        greeting.start_record < start_record_min
    }
}

impl Peers {
    /// A node that has no log and no limit on its disk space.
    #[cfg(test)]
    pub(crate) fn alone(own: Node, start_record: u64, start_id: u64) -> Self {
        Peers::new(
            own,
            start_record,
            start_id,
            Weak::new(),
            NodeClock::of_system(),
            DiskSpace::unlimited(),
        )
    }

    pub(crate) fn new(
        own: Node,
        start_record: u64,
        start_id: u64,
        log: Weak<NodeLog>,
        clock: Arc<NodeClock>,
        space: Arc<DiskSpace>,
    ) -> Self {
        Peers {
            contacts: Mutex::new(Contacts::new(own.node_id)),
            own,
            cluster_id: OnceLock::new(),
            start_record,
            start_id: start_id.max(1),
            log,
            outdated: watch::Sender::new(None),
            clock,
            space,
            speed: Mutex::default(),
            known: Mutex::default(),
            refusals: Mutex::default(),
            logged: Mutex::default(),
            leaders: Leaders::default(),
            damage: DamageReports::default(),
            ended_processes: broadcast::Sender::new(64),
            feature_level: AtomicU32::new(feature_level::UNKNOWN),
            is_stopping: AtomicBool::new(false),
            removed: Mutex::default(),
            foreigner: Mutex::default(),
        }
    }

    pub(crate) fn own(&self) -> &Node {
        &self.own
    }

    pub(crate) fn clock(&self) -> &Arc<NodeClock> {
        &self.clock
    }

    pub(crate) fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    pub(crate) fn damage(&self) -> &DamageReports {
        &self.damage
    }

    pub(crate) fn ended_processes(&self) -> &broadcast::Sender<u64> {
        &self.ended_processes
    }

    pub(crate) fn space(&self) -> &DiskSpace {
        &self.space
    }

    /// Whether the voters that are up and have enough disk space are too few for a majority.
    /// Returns false if no voter is short of space.
    pub(crate) fn is_majority_short_of_space(&self, voters: &BTreeSet<u64>) -> bool {
        let low_nodes = self.space.low_nodes(self.own.node_id);
        let known = self.known.lock();
        let runs = |id: &u64| *id == self.own.node_id || known.get(id).is_some_and(Known::runs);
        let unusable_voters = voters
            .iter()
            .filter(|id| low_nodes.contains(id) || !runs(id))
            .count();

        // If this replica is new, `voters` is empty, since the replica does not know them yet.
        let is_any_voter_low = !voters.is_disjoint(&low_nodes);
        is_any_voter_low && unusable_voters * 2 >= voters.len()
    }

    /// Returns a ping, which reports on this node's log, clock, disk and speed.
    pub(crate) fn ping(&self) -> pb::Ping {
        let log = self.log.upgrade();
        let last_record = log.as_deref().map_or(0, NodeLog::last_record);
        let disk = log.map(|log| DiskHealth::of(&log)).unwrap_or_default();
        pb::Ping {
            last_record,
            disk_wait_ms: disk.wait.as_millis() as u64,
            sync_latency_us: disk.sync_latency.as_micros() as u64,
            disk_failed: disk.has_failed,
            clock_ms: self.clock.system_ms(),
            disk_low: self.space.is_low(),
            leads: self.leaders.own().borrow().clone(),
            contacts: Vec::new(),
            damaged_shards: self.damage.shards_of(self.own.node_id),
            speed: Some(self.own_speed().into()),
            is_stopping: self.is_stopping.load(Ordering::Relaxed),
        }
    }

    /// Sets the cluster. Only the first call has an effect, since a node never changes its cluster.
    pub(crate) fn set_cluster(&self, cluster_id: &str) {
        let _ = self.cluster_id.set(cluster_id.to_owned());
    }

    pub(crate) fn cluster_id(&self) -> Option<&String> {
        self.cluster_id.get()
    }

    pub(crate) fn greeting(&self) -> pb::Greeting {
        pb::Greeting {
            cluster_id: self.cluster_id.get().cloned().unwrap_or_default(),
            node: Some(self.own.clone().into()),
            start_record: self.start_record,
            start_id: self.start_id,
            feature_level_max: feature_level::MAX,
            clock_ms: self.clock.system_ms(),
        }
    }

    /// If another node has found that this one runs on an older copy of its data, returns that
    /// node's message. In that case, this node must not take part in any group.
    pub(crate) fn outdated(&self) -> Option<String> {
        self.outdated.borrow().clone()
    }

    /// Waits until another node finds that this one runs on an older copy of its data. Returns that
    /// node's message.
    pub(crate) async fn until_outdated(&self) -> String {
        let mut outdated = self.outdated.subscribe();
        loop {
            if let Some(why) = outdated.borrow_and_update().clone() {
                return why;
            }
            // Without a sender, the value can never change, so wait forever.
            if outdated.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Stores a node's entry from the catalog.
    pub(crate) fn learn(&self, node: Node, replaced: Vec<Incarnation>) {
        let mut known_nodes = self.known.lock();
        match known_nodes.get_mut(&node.node_id) {
            Some(known) if known.node.incarnation == node.incarnation => {
                known.replaced = replaced;
                let has_restarted = known.node.starts < node.starts;
                if has_restarted {
                    // This node has not met the new process yet.
                    known.node = node;
                    known.start_id = 0;
                    known.heard = None;
                }
            }
            // The node is new, or has new data, to which the earlier reports do not apply.
            _ => {
                known_nodes.insert(node.node_id, Known::new(node, replaced));
            }
        }
    }

    /// Checks a node that greets this one. Anybody could claim to be that node, so this only stores
    /// the stated address, to be tried if the node cannot be reached elsewhere.
    ///
    /// # Errors
    /// The reason why this node refuses the other, as a sentence for that node's operator.
    pub(crate) fn admit(&self, greeting: &pb::Greeting) -> Result<Caller, String> {
        let node = self.check(greeting)?;
        if let Some(known) = self.known.lock().get_mut(&node.node_id)
            && known.node.incarnation == node.incarnation
        {
            known.hint = node.address.clone();
        }
        Ok(Caller {
            node,
            start_id: greeting.start_id,
        })
    }

    /// Checks a node to which this one has connected, and stores what it reports.
    ///
    /// # Errors
    /// Like [`Peers::admit`].
    pub(crate) fn meet(&self, greeting: &pb::Greeting) -> Result<Node, String> {
        let node = self.check(greeting)?;
        let mut known_nodes = self.known.lock();
        let known = known_nodes
            .entry(node.node_id)
            .or_insert_with(|| Known::new(node.clone(), Vec::new()));
        if known.node.incarnation == node.incarnation {
            known.note(&node, greeting);
        }
        Ok(node)
    }

    /// Returns the node that a greeting names, or the reason why it is refused.
    fn check(&self, greeting: &pb::Greeting) -> Result<Node, String> {
        let member = greeting
            .node
            .clone()
            .ok_or("the handshake does not identify a node")?;
        let node = Node::try_from(member).map_err(|error| error.to_string())?;
        self.check_is_peer(&node, greeting)?;
        self.check_may_take_part(&node, greeting)?;
        self.check_data(&node, greeting)?;
        Ok(node)
    }

    /// Checks that a node belongs to this cluster, and does not have this node's id.
    fn check_is_peer(&self, node: &Node, greeting: &pb::Greeting) -> Result<(), String> {
        let Some(own_cluster) = self.cluster_id.get() else {
            return Err(format!("{} belongs to no cluster yet", self.own));
        };
        if greeting.cluster_id != *own_cluster {
            let other = &greeting.cluster_id;
            return Err(format!(
                "{node} belongs to cluster {other:?}, but {} belongs to cluster {own_cluster}; \
                 check the nodes' addresses and data directories",
                self.own
            ));
        }
        if node.node_id == self.own.node_id {
            return Err(format!(
                "{} has the same id as the node at {}; each node needs a unique id",
                self.own, node.address
            ));
        }
        Ok(())
    }

    /// Checks that a node's data was not given up, is no older copy, and is not in use elsewhere.
    fn check_data(&self, node: &Node, greeting: &pb::Greeting) -> Result<(), String> {
        let known_nodes = self.known.lock();
        let Some(known) = known_nodes.get(&node.node_id) else {
            return Ok(());
        };
        if known.replaced.contains(&node.incarnation) {
            return Err(format!(
                "{node} runs on an obsolete data directory: node {} has since rejoined with new \
                 data. Move the directory aside, and keep it until `cirrus status` shows no \
                 warning",
                node.node_id
            ));
        }
        if known.node.incarnation != node.incarnation {
            // The stored reports are about other data, so there is nothing to compare.
            return Ok(());
        }

        if known.lacks_records(node, greeting) {
            return Err(format!("{node} {OLDER_COPY}"));
        }
        // This refusal is temporary: after a quick restart, a node may greet its peers before they
        // notice that its old links have ended.
        if node.starts > known.node.starts && known.runs() {
            let id = node.node_id;
            let address = &known.node.address;
            return Err(format!(
                "{node} has the data of node {id}, which runs at {address}; stop one of the two \
                 nodes"
            ));
        }
        Ok(())
    }

    /// Whether an admitted node may still send requests. Returns false once this node knows that
    /// the caller was restarted or lost its data.
    pub(crate) fn is_still_admitted(&self, caller: &Caller) -> bool {
        if self.is_removed(caller.node.node_id) {
            return false;
        }
        let node = &caller.node;
        let known_nodes = self.known.lock();
        let Some(known) = known_nodes.get(&node.node_id) else {
            return true;
        };
        if known.replaced.contains(&node.incarnation) {
            return false;
        }
        if known.node.incarnation != node.incarnation {
            // The stored reports are about other data, so there is nothing to compare.
            return true;
        }

        let has_later_start = known.node.starts > node.starts;
        let other_process_runs = known.runs() && known.start_id != caller.start_id;
        !has_later_start && !other_process_runs
    }

    /// Records that the link to a node ended.
    pub(crate) fn link_ended(&self, node: &Node) {
        self.leaders.forget(node.node_id);
        if let Some(known) = self.known.lock().get_mut(&node.node_id)
            && known.node == *node
        {
            known.heard = None;
        }
    }

    /// Stores the number of a node's last log record, as reported on its link. Returns false if the
    /// link must be closed, so that the node greets this one again.
    pub(crate) fn accept_last_record(&self, node: &Node, last_record: u64) -> bool {
        if self.is_removed(node.node_id) {
            return false;
        }
        let mut known_nodes = self.known.lock();
        let Some(known) = known_nodes.get_mut(&node.node_id) else {
            return true;
        };
        if known.replaced.contains(&node.incarnation) {
            return false;
        }
        if known.node.incarnation != node.incarnation {
            // The stored reports are about other data, so this one does not belong with them.
            return true;
        }
        // The node was restarted, or it greeted this one before the catalog listed its data
        // directory. It must greet again, so that its log is checked.
        if known.node.starts != node.starts || known.start_id == 0 {
            return false;
        }

        known.last_record = known.last_record.max(last_record);
        known.heard = Some(Instant::now());
        true
    }

    /// Stores the condition of a node's disk, its speed, and whether it is stopping, as reported on
    /// its link.
    pub(crate) fn note_health(&self, node_id: u64, ping: &pb::Ping) {
        if let Some(known) = self.known.lock().get_mut(&node_id) {
            known.is_stopping = ping.is_stopping;
            known.speed = ping.speed.map(NodeSpeed::from);
            known.disk = DiskHealth {
                wait: Duration::from_millis(ping.disk_wait_ms),
                sync_latency: Duration::from_micros(ping.sync_latency_us),
                has_failed: ping.disk_failed,
            };
        }
    }

    /// Stores how long a ping to a node took, and updates the node's distance.
    pub(crate) fn note_round_trip(&self, node_id: u64, round_trip: Duration) {
        if let Some(known) = self.known.lock().get_mut(&node_id) {
            // A slow ping may only be due to load, so it raises the distance by at most a half.
            let distance = match known.distance {
                Some(previous) => round_trip.min(previous * 3 / 2),
                None => round_trip,
            };
            known.round_trip = Some(round_trip);
            known.distance = Some(distance);
        }
    }

    /// Returns how long the last ping to a running node took.
    pub(crate) fn round_trip(&self, node_id: u64) -> Option<Duration> {
        let known_nodes = self.known.lock();
        let known = known_nodes.get(&node_id)?;
        if known.runs() { known.round_trip } else { None }
    }

    /// Returns how long a ping to a running node takes if neither side is busy.
    pub(crate) fn distance(&self, node_id: u64) -> Option<Duration> {
        let known_nodes = self.known.lock();
        let known = known_nodes.get(&node_id)?;
        if known.runs() { known.distance } else { None }
    }

    /// Returns the condition of each running node's disk.
    pub(crate) fn disks(&self) -> BTreeMap<u64, DiskHealth> {
        let known = self.known.lock();
        known
            .iter()
            .filter(|(_, known)| known.runs())
            .map(|(node_id, known)| (*node_id, known.disk))
            .collect()
    }

    /// Tells the other nodes, with all further pings, that this one is stopping.
    pub(crate) fn announce_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Returns the other nodes that still run, and have announced that they are stopping.
    pub(crate) fn stopping_nodes(&self) -> BTreeSet<u64> {
        let known = self.known.lock();
        known
            .iter()
            .filter(|(_, known)| known.runs() && known.is_stopping)
            .map(|(node_id, _)| *node_id)
            .collect()
    }

    pub(crate) fn own_speed(&self) -> NodeSpeed {
        *self.speed.lock()
    }

    pub(crate) fn set_own_speed(&self, speed: NodeSpeed) {
        *self.speed.lock() = speed;
    }

    /// Returns the speed of each running node, including this one.
    pub(crate) fn speeds(&self) -> Speeds {
        let mut speeds = Speeds::new();
        for (node_id, known) in self.known.lock().iter() {
            if known.runs() {
                speeds.insert(*node_id, known.speed);
            }
        }
        speeds.insert(self.own.node_id, Some(self.own_speed()));
        speeds
    }

    /// Returns the records about other nodes, to be restored when this node is started again.
    pub(crate) fn records(&self) -> pb::PeerRecords {
        let known_nodes = self.known.lock();
        let mut peers = Vec::new();
        for known in known_nodes.values() {
            let is_only_from_catalog = known.start_id == 0;
            if is_only_from_catalog {
                continue;
            }
            peers.push(pb::PeerRecord {
                node: Some(known.node.clone().into()),
                start_id: known.start_id,
                last_record: known.last_record,
            });
        }
        pb::PeerRecords { peers }
    }

    /// Restores the records that this node stored before it was restarted.
    pub(crate) fn recall(&self, records: pb::PeerRecords) {
        let mut known_nodes = self.known.lock();
        for record in records.peers {
            let Some(Ok(node)) = record.node.map(Node::try_from) else {
                continue;
            };
            let known = Known {
                start_id: record.start_id,
                last_record: record.last_record,
                ..Known::new(node, Vec::new())
            };
            known_nodes.insert(known.node.node_id, known);
        }
    }

    /// Returns a node's possible addresses, the most likely one first.
    pub(crate) fn addresses(&self, node: &Node) -> Vec<String> {
        let mut addresses = Vec::new();
        if let Some(known) = self.known.lock().get(&node.node_id)
            && known.node.incarnation == node.incarnation
        {
            // The hint is the unverified address from the node's last greeting. If the node is
            // running, try its verified address first. Otherwise try the hint first, since the node
            // may have moved.
            if known.runs() {
                addresses.extend([known.node.address.clone(), known.hint.clone()]);
            } else {
                addresses.extend([known.hint.clone(), known.node.address.clone()]);
            }
        }
        addresses.push(node.address.clone());

        // Drop an empty hint, and all repetitions.
        let mut seen = BTreeSet::new();
        addresses.retain(|address| !address.is_empty() && seen.insert(address.clone()));
        addresses
    }

    /// Whether the node lost the data of this incarnation.
    pub(crate) fn is_replaced(&self, node: &Node) -> bool {
        self.known
            .lock()
            .get(&node.node_id)
            .is_some_and(|known| known.replaced.contains(&node.incarnation))
    }

    /// Records why a node refuses this one or, with `None`, that it no longer does. If the reason
    /// is an older copy of the data or a removal, this node counts as outdated from now on.
    pub(crate) fn refused_by(&self, node_id: u64, why: Option<String>) {
        let mut refusals = self.refusals.lock();
        let Some(why) = why else {
            refusals.remove(&node_id);
            return;
        };

        if why.ends_with(OLDER_COPY) || why.ends_with(exclusion::REMOVED) {
            self.outdated.send_replace(Some(why.clone()));
        }
        let is_new_reason = refusals.get(&node_id) != Some(&why);
        if is_new_reason {
            tracing::warn!(
                peer = node_id,
                why,
                "another node refuses connections from this node"
            );
        }
        refusals.insert(node_id, why);
    }

    /// Logs the reason why a link was refused. Each reason is logged at most once per minute, since
    /// a refused node tries again several times per second.
    pub(crate) fn log_refusal(&self, why: String) {
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < REFUSAL_LOGGED_EVERY);
        if logged.len() < REFUSALS_LOGGED_MAX && !logged.contains_key(&why) {
            tracing::warn!(
                why,
                "refused a connection that claims to come from another node; `cirrus status` shows \
                 whether one of this cluster's nodes is affected"
            );
            logged.insert(why, Instant::now());
        }
    }

    pub(crate) fn refusals(&self) -> BTreeMap<u64, String> {
        self.refusals.lock().clone()
    }
}

mod exclusion;
mod hearing;
#[cfg(test)]
mod tests;
