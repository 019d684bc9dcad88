//! Asks all nodes for their status, and combines the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cirrus_diagnosis::NodeReports;
use cirrus_diagnosis::majority::has_majority;
use cirrus_proto::internal::v1::{GreetRequest, StoredLayout};
use cirrus_proto::v1::{NodeStatus, ShardStatus, StatusResponse, StatusScope};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_replication::{Node, Recipient, Shard};
use cirrus_routing::{RequestPath, ask_all, no_catalog};
use tokio::time::{Instant, timeout};

use super::LocalStatus;
use super::warnings::{findings, has_hung_disk, notes};
use crate::catalog_watcher::CatalogWatcher;
use crate::health::Condition;
use crate::planning::{Draft, NodeFacts, Observed, ShardFacts};

/// How long to wait for a node. A client's deadline may be as short as two seconds, and its request
/// must have time left to act on the answers.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_millis(800);

/// The nodes' answers.
pub struct Survey {
    /// This node's answer.
    local: StatusResponse,
    first_shard_count: u32,
    others: BTreeMap<u64, StatusResponse>,
    /// For each shard whose split was not complete when the survey began, the shard that is split.
    parents: BTreeMap<u32, u32>,
}

/// Whether a node's layout has all acknowledged changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The catalog's leader has confirmed that.
    Current,
    /// The node has no leader to ask.
    Unknown,
}

/// A survey for clients' requests.
struct SharedSurvey {
    /// How many of these had begun before it.
    number: u64,
    survey: Arc<Survey>,
}

/// Asks all nodes for their status. The surveys for clients' requests run one at a time, so that a
/// flood cannot keep all nodes busy.
pub struct Surveyor {
    path: RequestPath,
    status: Arc<LocalStatus>,
    watcher: Arc<CatalogWatcher>,
    /// The number of surveys for clients' requests that have begun.
    begun: AtomicU64,
    /// The last of them. Locked while the next one runs.
    last: tokio::sync::Mutex<Option<SharedSurvey>>,
}

impl Surveyor {
    /// Creates a surveyor that has not asked any node yet.
    pub fn new(
        path: &RequestPath,
        status: &Arc<LocalStatus>,
        watcher: &Arc<CatalogWatcher>,
    ) -> Arc<Self> {
        Arc::new(Surveyor {
            path: path.clone(),
            status: status.clone(),
            watcher: watcher.clone(),
            begun: AtomicU64::new(0),
            last: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the status, with as much detail as the scope asks for.
    pub async fn status_in(&self, scope: StatusScope) -> StatusResponse {
        match scope {
            StatusScope::Unspecified => self.status.status(),
            StatusScope::Node => self.status.detailed_status(),
            StatusScope::Cluster => self.judge(&*self.shared_survey().await),
        }
    }

    /// Returns the status of the whole cluster, with what is wrong in it.
    pub(super) fn judge(&self, survey: &Survey) -> StatusResponse {
        let layout = self.path.cluster.layout();
        let draft = Draft::new((*layout).clone(), survey.observed());

        let mut status = survey.merged();
        status.add_findings(findings(&status, &layout));
        status.add_findings(Condition::SplitBlocked.findings(draft.split_warnings()));
        status.notes = notes(&status);
        status
    }

    /// Waits until this node's layout includes every change that the catalog has acknowledged.
    /// Waits for an election, too.
    ///
    /// # Errors
    /// NOT_READY, DEADLINE_EXCEEDED, and the retryable errors of a read, such as NO_LEADER.
    pub async fn catch_up(&self, deadline: Instant) -> Result<(), Failure> {
        self.check_has_catalog()?;
        self.path.catch_up_with_catalog(deadline).await?;
        self.read_catalog().await
    }

    /// Like [`Self::catch_up`], with the same errors. But if the catalog's leader is overdue, the
    /// layout stays as it is, so that operators can still look at it during an outage.
    pub async fn try_to_catch_up(&self, deadline: Instant) -> Result<Freshness, Failure> {
        self.check_has_catalog()?;
        let freshness = match self.path.catch_up_with_catalog(deadline).await {
            Ok(_) => Freshness::Current,
            Err(_) if self.path.router.leader_of(CATALOG_SHARD).is_overdue => Freshness::Unknown,
            Err(failure) => return Err(failure),
        };

        self.read_catalog().await?;
        Ok(freshness)
    }

    /// Surveys the nodes, and then does [`Self::try_to_catch_up`], with its errors. So the layout
    /// is no older than the survey.
    pub async fn survey_and_catch_up(&self, deadline: Instant) -> Result<Arc<Survey>, Failure> {
        self.path.cluster.check_speaks_for_cluster()?;
        let survey = self.shared_survey().await;
        self.try_to_catch_up(deadline).await?;
        Ok(survey)
    }

    fn check_has_catalog(&self) -> Result<(), Failure> {
        self.path.cluster.check_speaks_for_cluster()?;
        local_catalog(&self.path).map(drop)
    }

    /// Brings the node's view of the cluster up to its replica of the catalog.
    async fn read_catalog(&self) -> Result<(), Failure> {
        self.watcher.refresh().await?;
        if self.path.cluster.members().is_empty() {
            return Err(catalog_is_awaited());
        }
        Ok(())
    }

    /// Returns a survey that begins after this call. All callers that wait at the same time get the
    /// same one.
    pub(crate) async fn shared_survey(&self) -> Arc<Survey> {
        let number_min = self.begun.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        // Another caller may have made a whole survey while this one waited for the lock.
        if let Some(last) = last.as_ref()
            && last.number >= number_min
        {
            return last.survey.clone();
        }

        let number = self.begun.fetch_add(1, Ordering::SeqCst);
        let survey = Arc::new(self.survey().await);
        *last = Some(SharedSurvey {
            number,
            survey: survey.clone(),
        });
        survey
    }

    /// Asks every node that this one can call.
    pub(crate) async fn survey(&self) -> Survey {
        let complete_splits = self.path.cluster.layout().splits.len();
        let mut linked = self.path.cluster.members();
        linked.retain(|node_id, _| self.path.replication.can_call(*node_id));
        let mut others = ask_all(linked, |node| self.status_of(node)).await.responses;
        // A different node may answer at a member's address.
        others.retain(|node_id, answer| answer.answering_node_id == *node_id);

        let first_shard_count = self
            .path
            .cluster
            .info()
            .map_or(0, |membership| membership.first_shard_count);
        let local = self.status.detailed_status();
        let layout = self.path.cluster.layout();
        let parents = children_and_parents(&layout, first_shard_count)
            .skip(complete_splits)
            .collect();
        Survey {
            local,
            parents,
            first_shard_count,
            others,
        }
    }

    async fn status_of(&self, node: Node) -> Result<StatusResponse, Failure> {
        let recipient = Recipient::from(&node);
        let answer = timeout(ANSWER_TIMEOUT, self.path.peers.status(&recipient)).await;
        answer.map_err(Failure::internal)?
    }

    /// Returns the ids of the members that are registered with this address, and do not answer
    /// there.
    ///
    /// A survey cannot tell them from a node that has just joined, since nobody has a link to that
    /// one yet.
    pub(crate) async fn absent_from(&self, address: &str) -> Vec<u64> {
        let members = self.path.cluster.members().into_values();
        let mut node_ids: Vec<u64> = members
            .filter(|node| node.address == address)
            .map(|node| node.node_id)
            .collect();
        if node_ids.is_empty() {
            return node_ids;
        }

        if let Some(present_id) = self.node_at(address).await {
            node_ids.retain(|node_id| *node_id != present_id);
        }
        node_ids
    }

    /// Returns the id of the node that answers at an address, unless it is in another cluster.
    async fn node_at(&self, address: &str) -> Option<u64> {
        let local = self.path.replication.greeting();
        let request = GreetRequest::default();
        let answer = self
            .path
            .peers
            .greet(address, request, ANSWER_TIMEOUT)
            .await;
        let greeting = answer.ok()?.from?;

        // A node that is still joining may not have stored the cluster's id yet.
        if !greeting.cluster_id.is_empty() && greeting.cluster_id != local.cluster_id {
            return None;
        }
        greeting.node.map(|node| node.node_id)
    }
}

impl Survey {
    fn answers(&self) -> impl Iterator<Item = &StatusResponse> {
        self.others.values().chain([&self.local])
    }

    /// Returns the answers in the form that decides whether a node may stop.
    pub(crate) fn node_reports(&self) -> NodeReports {
        NodeReports::new(self.local.nodes.clone(), self.answers().cloned().collect())
    }

    fn answer_of(&self, node_id: u64) -> Option<&StatusResponse> {
        self.answers()
            .find(|answer| answer.answering_node_id == node_id)
    }

    /// Returns what each node reports about a shard. A shard's id is its position in an answer.
    fn reports(&self, shard_id: u32) -> impl Iterator<Item = &ShardStatus> {
        self.answers()
            .filter_map(move |answer| answer.shards.get(shard_id as usize))
    }

    /// Returns a shard's status from its leader, unless that leader has been replaced or is still
    /// replaying its log.
    fn leader_report(&self, shard_id: u32) -> Option<&ShardStatus> {
        let knows_leader = |report: &&ShardStatus| report.leader_node_id != 0;
        let newest = self
            .reports(shard_id)
            .filter(knows_leader)
            .max_by_key(|report| (report.term, report.role == "leader"));
        newest.filter(|report| report.role == "leader")
    }

    /// Whether a change of the catalog that was based on this survey, and has failed, may work
    /// after another survey.
    pub fn may_pass(&self, failure: &Failure) -> bool {
        match failure.reason {
            Reason::NotReady => true,
            Reason::ChangeRefused => !self.is_complete(),
            _ => false,
        }
    }

    /// Whether every reachable node has answered, and every shard has a leader. If not, another
    /// survey may soon show more.
    fn is_complete(&self) -> bool {
        let is_awaited =
            |node: &NodeStatus| node.reachable && self.self_report(node.node_id).is_none();
        let has_leader = |shard: &ShardStatus| self.leader_report(shard.shard_id).is_some();
        !self.local.nodes.iter().any(is_awaited) && self.local.shards.iter().all(has_leader)
    }

    /// Returns what a node reports about itself; `None` if it has not answered, or does not list
    /// itself yet.
    fn self_report(&self, node_id: u64) -> Option<&NodeStatus> {
        self.answer_of(node_id)?.node(node_id)
    }

    /// Returns the shards in which a node votes, and which have no leader with a majority of
    /// working replicas on other nodes.
    pub(crate) fn shards_that_need(&self, node_id: u64) -> Vec<u32> {
        let shard_ids = self.local.shards.iter().map(|shard| shard.shard_id);
        shard_ids
            .filter(|shard_id| self.shard_needs(*shard_id, node_id))
            .collect()
    }

    /// Whether a node votes in a shard that has no leader, or no working majority without the node.
    fn shard_needs(&self, shard_id: u32, node_id: u64) -> bool {
        let lists_as_voter = |report: &ShardStatus| {
            report.voters.contains(&node_id) || report.lost_voters.contains(&node_id)
        };
        let Some(report) = self.leader_report(shard_id) else {
            return self.reports(shard_id).any(lists_as_voter);
        };
        if !lists_as_voter(report) {
            return false;
        }

        // A voter only helps if it works from the leader's point of view. Unlike for a stop, it
        // need not be ready, since it may be waiting for this very node.
        let leaders_answer = self.answer_of(report.leader_node_id);
        let helps = |id| {
            let voter = leaders_answer.and_then(|answer| answer.node(id));
            id != node_id && voter.is_some_and(works)
        };
        !has_majority(report, helps)
    }

    /// Returns this node's status, completed with what the other nodes and the shards' leaders
    /// report.
    pub(crate) fn merged(&self) -> StatusResponse {
        let local = &self.local;
        let shards: Vec<ShardStatus> = local
            .shards
            .iter()
            .map(|shard| self.merged_shard(shard))
            .collect();
        let nodes = local
            .nodes
            .iter()
            .map(|node| self.merged_node(node, &shards))
            .collect();
        StatusResponse {
            nodes,
            shards,
            ..local.clone()
        }
    }

    /// Completes this node's status of a shard with what only the shard's leader knows.
    fn merged_shard(&self, local: &ShardStatus) -> ShardStatus {
        let Some(report) = self.leader_report(local.shard_id) else {
            return self.leaderless_shard(local);
        };
        let has_local_replica = local.role != "none";
        if !has_local_replica {
            return ShardStatus {
                role: local.role.clone(),
                ..report.clone()
            };
        }

        // A replica that a move has just created does not know the members yet.
        let members = if local.voters.is_empty() {
            report
        } else {
            local
        };
        ShardStatus {
            voters: members.voters.clone(),
            learners: members.learners.clone(),
            electing: false,
            // This node's replica does not hear from a leader that cannot connect to it.
            leader_node_id: report.leader_node_id,
            term: report.term,
            lag_entries: report.lag_entries.clone(),
            lost_voters: report.lost_voters.clone(),
            voters_awaiting_snapshot: report.voters_awaiting_snapshot.clone(),
            split_reason: report.split_reason.clone(),
            split_is_for_load: report.split_is_for_load,
            locks: report.locks,
            oldest_lock_ms: report.oldest_lock_ms,
            hot_users: report.hot_users.clone(),
            ..local.clone()
        }
    }

    /// Completes this node's status of a shard without a leader, so that `voters` lists only those
    /// that may help to elect one. A voter whose node reports that it has no replica is lost.
    fn leaderless_shard(&self, local: &ShardStatus) -> ShardStatus {
        let members = self.report_with_members(local);
        let mut voters = Vec::new();
        let mut lost_voters = members.lost_voters.clone();
        for &node_id in &members.voters {
            let report = self.report_of(node_id, local.shard_id);
            if report.is_some_and(lacks_replica) && !self.awaits_split(node_id, local.shard_id) {
                lost_voters.push(node_id);
            } else {
                voters.push(node_id);
            }
        }
        lost_voters.sort_unstable();
        lost_voters.dedup();

        let has_all_voters = !voters.is_empty() && lost_voters.is_empty();
        let is_routine = has_all_voters
            && voters
                .iter()
                .all(|id| self.expects_leader(*id, local.shard_id));
        ShardStatus {
            electing: local.leader_node_id == 0 && is_routine,
            voters,
            lost_voters,
            ..local.clone()
        }
    }

    fn report_of(&self, node_id: u64, shard_id: u32) -> Option<&ShardStatus> {
        self.answer_of(node_id)?.shards.get(shard_id as usize)
    }

    /// Whether a node has a new shard's data, but has not made the split yet. Each node makes it
    /// when it applies the split's entry, so never all at the same moment.
    fn awaits_split(&self, node_id: u64, shard_id: u32) -> bool {
        let Some(parent_id) = self.parents.get(&shard_id) else {
            return false;
        };
        let parent = self.report_of(node_id, *parent_id);
        let child = self.report_of(node_id, shard_id);
        let is_unborn = |child: &ShardStatus| child.role == "none";
        parent.is_some_and(knows_members) && child.is_none_or(is_unborn)
    }

    /// Whether a voter works, and has not been without a leader for longer than an election takes.
    fn expects_leader(&self, node_id: u64, shard_id: u32) -> bool {
        let is_in_time = self
            .report_of(node_id, shard_id)
            .is_some_and(|report| report.electing || report.leader_node_id != 0);
        self.local.node(node_id).is_some_and(works)
            && (is_in_time || self.awaits_split(node_id, shard_id))
    }

    /// Returns the report that knows a shard's members best. A node without a replica only lists
    /// the voters that the layout wants, so its report is the last resort.
    fn report_with_members<'a>(&'a self, local: &'a ShardStatus) -> &'a ShardStatus {
        if knows_members(local) {
            return local;
        }
        // A new shard begins with the members of the one that is split.
        self.latest_members(local.shard_id)
            .or_else(|| self.latest_members(*self.parents.get(&local.shard_id)?))
            .unwrap_or(local)
    }

    fn latest_members(&self, shard_id: u32) -> Option<&ShardStatus> {
        self.reports(shard_id)
            .filter(|report| knows_members(report))
            .max_by_key(|report| report.last_log_index)
    }

    /// Completes a node's status with its details, and with totals over the merged `shards`.
    fn merged_node(&self, node: &NodeStatus, shards: &[ShardStatus]) -> NodeStatus {
        let id = node.node_id;
        let answer = self.answer_of(id);
        let replicas = data_shards(shards).filter(|shard| shard.voters.contains(&id));
        let leaders = data_shards(shards).filter(|shard| shard.leader_node_id == id);
        let lags = shards.iter().filter_map(|shard| shard.lag_entries.get(&id));

        // The first shard in an answer is the catalog, which does not count.
        let state_bytes = answer
            .iter()
            .flat_map(|answer| answer.shards.iter().skip(1))
            .map(state_bytes)
            .fold(0, u64::saturating_add);
        NodeStatus {
            details: answer.map(StatusResponse::own_details),
            replicas: replicas.count() as u32,
            leaders: leaders.count() as u32,
            state_bytes,
            lag_entries: lags.max().copied().unwrap_or(0),
            ..node.clone()
        }
    }

    /// Returns the median of the loads that a shard's voters report. A replica that has just
    /// started does not know the load yet.
    fn median_load(&self, report: &ShardStatus) -> f64 {
        let replicas = report
            .voters
            .iter()
            .filter_map(|id| self.report_of(*id, report.shard_id));
        let mut loads: Vec<f64> = replicas.map(|replica| replica.entries_per_second).collect();
        loads.sort_by(f64::total_cmp);
        loads.get(loads.len() / 2).copied().unwrap_or(0.0)
    }

    /// Whether one of a shard's voters says that it still stores data of another shard. Each drops
    /// that data at its own pace, so the leader cannot tell.
    fn has_voter_with_leftovers(&self, report: &ShardStatus) -> bool {
        report
            .voters
            .iter()
            .filter_map(|id| self.report_of(*id, report.shard_id))
            .any(|replica| replica.has_leftovers)
    }

    /// Returns the facts for planning.
    pub(crate) fn observed(&self) -> Observed {
        let mut nodes = BTreeMap::new();
        for node in &self.local.nodes {
            nodes.insert(node.node_id, self.node_facts(node.node_id));
        }

        let mut shards = BTreeMap::new();
        for shard in &self.local.shards {
            let report = self.leader_report(shard.shard_id);
            let facts = report.map(|report| self.shard_facts(report));
            shards.insert(shard.shard_id, facts);
        }

        Observed {
            first_shard_count: self.first_shard_count,
            spare_for: Duration::ZERO,
            nodes,
            shards,
        }
    }

    /// Returns the facts about a node. If it works from no node's point of view, it counts as
    /// having just fallen silent.
    fn node_facts(&self, node_id: u64) -> NodeFacts {
        let is_working = self
            .answers()
            .filter_map(|answer| answer.node(node_id))
            .any(works);
        let answer = self.answer_of(node_id);
        let report = self.self_report(node_id);
        let details = report.and_then(|report| report.details.as_ref());
        let disk_bytes = details.map(|details| details.disk_total_bytes);
        let shards = answer.iter().flat_map(|answer| data_shards(&answer.shards));
        let replica_bytes = shards
            .filter(|shard| !lacks_replica(shard))
            .map(|shard| (shard.shard_id, state_bytes(shard)))
            .collect();
        NodeFacts {
            silent_for: (!is_working).then_some(Duration::ZERO),
            zone: report.map(|report| report.zone.clone()),
            is_ready: answer.is_some_and(|answer| answer.not_ready.is_empty()),
            refuses_replicas: report.is_some_and(refuses_replicas),
            free_bytes: report.map_or(0, free_bytes),
            // A disk that has not been measured has the size 0.
            disk_bytes: disk_bytes.filter(|bytes| *bytes != 0),
            replica_bytes,
            idle_processor_percent: details.map_or(0, |details| details.idle_processor_percent),
        }
    }

    /// Returns the facts about a shard, from its leader's report.
    fn shard_facts(&self, report: &ShardStatus) -> ShardFacts {
        // A voter whose lag the leader does not know counts as infinitely far behind.
        let lag_of = |id: &u64| report.lag_entries.get(id).copied().unwrap_or(u64::MAX);
        ShardFacts {
            leader_node_id: report.leader_node_id,
            voters: report.voters.iter().copied().collect(),
            lost_voters: report.lost_voters.iter().copied().collect(),
            learners: report.learners.iter().copied().collect(),
            is_changing: report.changing,
            slots: report.slots.first().copied(),
            split_reason: report.split_reason.clone(),
            split_is_for_load: report.split_is_for_load,
            has_leftovers: self.has_voter_with_leftovers(report),
            lag_entries: report.voters.iter().map(lag_of).max().unwrap_or(0),
            bytes: state_bytes(report),
            entries_per_second: self.median_load(report),
            unreached: self.unreached_by(report.leader_node_id),
        }
    }

    /// Returns the nodes to which a node says that it has no link.
    fn unreached_by(&self, node_id: u64) -> BTreeSet<u64> {
        let Some(answer) = self.answer_of(node_id) else {
            return BTreeSet::new();
        };
        let unreached = answer.nodes.iter().filter(|node| !node.reachable);
        unreached.map(|node| node.node_id).collect()
    }
}

/// Returns the ids of the new and of the old shard for each complete or planned split, in order.
fn children_and_parents(
    layout: &StoredLayout,
    first_shard_count: u32,
) -> impl Iterator<Item = (u32, u32)> {
    let planned = layout.planned_splits.iter().map(|split| split.shard_id);
    let parents = layout.splits.iter().copied().chain(planned);
    (first_shard_count + 1..).zip(parents)
}

/// Whether the reporting node has no replica of the shard, or one whose data cannot be used.
fn lacks_replica(report: &ShardStatus) -> bool {
    matches!(report.role.as_str(), "none" | "lost")
}

/// Whether a report lists the members in a replica's log. A new replica knows none yet.
fn knows_members(report: &ShardStatus) -> bool {
    !lacks_replica(report) && !report.voters.is_empty()
}

fn data_shards(shards: &[ShardStatus]) -> impl Iterator<Item = &ShardStatus> {
    shards
        .iter()
        .filter(|shard| shard.shard_id != CATALOG_SHARD)
}

fn state_bytes(shard: &ShardStatus) -> u64 {
    shard
        .state_disk_bytes
        .saturating_add(shard.state_memory_bytes)
}

/// Returns the space that a node has for further replicas.
fn free_bytes(node: &NodeStatus) -> u64 {
    let Some(details) = &node.details else {
        return 0;
    };
    if node.disk_low {
        return 0;
    }
    // A disk that has not been measured sets no limit.
    if details.disk_total_bytes == 0 {
        return u64::MAX;
    }
    details
        .disk_free_bytes
        .saturating_sub(details.disk_reserve_bytes)
}

fn refuses_replicas(node: &NodeStatus) -> bool {
    node.disk_low
        || node
            .details
            .as_ref()
            .is_some_and(|details| !details.new_replica_problem.is_empty())
}

fn works(node: &NodeStatus) -> bool {
    node.reachable && !node.disk_failed && !has_hung_disk(node)
}

/// Returns this node's replica of the catalog. Fails with NOT_READY if it has none.
pub(crate) fn local_catalog(path: &RequestPath) -> Result<Arc<Shard>, Failure> {
    let replica = path.replication.shard(CATALOG_SHARD);
    replica.ok_or_else(catalog_is_awaited)
}

fn catalog_is_awaited() -> Failure {
    no_catalog().retry_after(Duration::from_millis(100))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a report about a shard without a leader.
    fn report(role: &str, voters: &[u64]) -> ShardStatus {
        ShardStatus {
            role: role.to_owned(),
            voters: voters.to_vec(),
            ..Default::default()
        }
    }

    /// Returns the survey of one of four running nodes. The first report is that of node 1.
    fn survey_of(asked_id: u64, reports: &[ShardStatus; 4]) -> Survey {
        let nodes: Vec<NodeStatus> = (1..=4)
            .map(|node_id| NodeStatus {
                node_id,
                reachable: true,
                ..Default::default()
            })
            .collect();

        let mut others = BTreeMap::new();
        for (node, report) in nodes.iter().zip(reports) {
            let answer = StatusResponse {
                answering_node_id: node.node_id,
                nodes: nodes.clone(),
                shards: vec![report.clone()],
                ..Default::default()
            };
            others.insert(node.node_id, answer);
        }

        let local = others.remove(&asked_id).unwrap_or_default();
        Survey {
            local,
            first_shard_count: 1,
            others,
            parents: BTreeMap::new(),
        }
    }

    fn warnings_in(survey: &Survey) -> String {
        let mut status = survey.merged();
        status.add_findings(findings(&status, &StoredLayout::default()));
        status.warnings.join("\n")
    }

    fn warnings_of(asked_id: u64, reports: &[ShardStatus; 4]) -> String {
        warnings_in(&survey_of(asked_id, reports))
    }

    fn electing() -> ShardStatus {
        ShardStatus {
            electing: true,
            ..report("follower", &[1, 2, 3])
        }
    }

    /// Returns a survey in which node 1 reports `first` about a new shard, which the others lack.
    fn during_split(asked_id: u64, first: &ShardStatus) -> Survey {
        let parent = ["leader", "follower", "follower", "none"].map(|role| ShardStatus {
            leader_node_id: 1,
            ..report(role, &[1, 2, 3])
        });
        let mut survey = survey_of(asked_id, &parent);
        survey.parents.insert(1, 0);
        for answer in survey.others.values_mut().chain([&mut survey.local]) {
            let child = match answer.answering_node_id {
                1 => first.clone(),
                _ => report("none", &[]),
            };
            answer.shards.push(ShardStatus {
                shard_id: 1,
                ..child
            });
        }
        survey
    }

    #[test]
    fn a_split_that_not_all_nodes_have_made_yet_is_no_fault() {
        for first in [report("none", &[]), electing()] {
            for asked_id in 1..=4 {
                let survey = during_split(asked_id, &first);
                let status = survey.merged();
                assert!(status.shards[1].electing);
                assert_eq!(status.shards[1].voters, [1, 2, 3]);
                assert!(!warnings_in(&survey).contains("no leader"));
            }
        }
    }

    #[test]
    fn the_planner_counts_the_leftovers_of_a_follower_while_it_answers() {
        let mut reports = ["leader", "follower", "follower", "none"].map(|role| ShardStatus {
            leader_node_id: 1,
            ..report(role, &[1, 2, 3])
        });
        reports[2].has_leftovers = true;
        let has_leftovers = |survey: &Survey| {
            let observed = survey.observed();
            observed.shards[&0].as_ref().unwrap().has_leftovers
        };

        let mut survey = survey_of(1, &reports);
        assert!(has_leftovers(&survey));

        survey.others.remove(&3);
        assert!(!has_leftovers(&survey));
    }

    #[test]
    fn a_slow_split_is_reported_but_needs_no_recovery() {
        let found = warnings_in(&during_split(1, &report("candidate", &[1, 2, 3])));
        assert!(found.contains("is electing"), "{found}");
        assert!(!found.contains("cirrus recover"), "{found}");
    }

    #[test]
    fn an_election_is_only_routine_while_all_voters_answer() {
        let reports = [electing(), electing(), electing(), report("none", &[])];
        let mut survey = survey_of(4, &reports);
        assert!(!warnings_in(&survey).contains("no leader"));

        survey.others.remove(&1);
        assert!(warnings_in(&survey).contains("no leader"));
    }

    #[test]
    fn every_node_advises_a_recovery_if_most_voters_have_no_data() {
        for role in ["none", "lost"] {
            let reports = [role, role, "candidate", "none"].map(|role| report(role, &[1, 2, 3]));
            for asked_id in 1..=4 {
                let found = warnings_of(asked_id, &reports);
                assert!(found.contains("cirrus recover"), "{found}");
                assert!(!found.contains("is electing"), "{found}");
            }
        }
    }

    #[test]
    fn no_node_advises_a_recovery_while_most_voters_have_their_data() {
        // The layout wants to move the replica of node 1 to node 4, and node 3 has lost its disk.
        let reports = [
            report("follower", &[1, 2, 3]),
            report("candidate", &[1, 2, 3]),
            report("none", &[2, 3, 4]),
            report("none", &[2, 3, 4]),
        ];
        for asked_id in 1..=4 {
            let found = warnings_of(asked_id, &reports);
            assert!(found.contains("is electing"), "{found}");
            assert!(!found.contains("cirrus recover"), "{found}");
        }
    }
}
