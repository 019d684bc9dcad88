//! Asks all nodes for their status, and combines the answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cirrus_proto::internal::v1::{GreetRequest, Greeting};
use cirrus_proto::v1::{
    GetMetricsRequest, GetMetricsResponse, NodeStatus, ShardStatus, StatusResponse, StatusScope,
};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, feature_level};
use cirrus_replication::Replication;
use cirrus_routing::{ClusterView, PeerClient};
use futures::future::join_all;
use tokio::time::Instant;

use super::LocalStatus;
use super::warnings::{has_hung_disk, warnings};
use crate::catalog_watcher::CatalogWatcher;
use crate::planning::{Draft, NodeFacts, Observed, ShardFacts, SpreadSchedule};

/// How long to wait for a node. A client's attempt takes up to two seconds, and must have time left
/// to act on the answers.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(800);

/// The nodes' answers.
pub struct Survey {
    own: StatusResponse,
    first_shard_count: u32,
    others: BTreeMap<u64, StatusResponse>,
}

/// Asks all nodes for their status. The surveys for clients' requests run one at a time, so that a
/// flood cannot keep all nodes busy.
pub struct Surveyor {
    cluster: Arc<ClusterView>,
    replication: Arc<Replication>,
    peers: Arc<PeerClient>,
    status: Arc<LocalStatus>,
    watcher: Arc<CatalogWatcher>,
    /// The number of surveys for clients' requests that have begun.
    begun: AtomicU64,
    /// The last of them, and how many had begun before it.
    last: tokio::sync::Mutex<Option<(u64, Arc<Survey>)>>,
}

impl Surveyor {
    /// Creates a surveyor that has not asked any node yet.
    pub fn new(
        cluster: &Arc<ClusterView>,
        replication: &Arc<Replication>,
        peers: &Arc<PeerClient>,
        status: &Arc<LocalStatus>,
        watcher: &Arc<CatalogWatcher>,
    ) -> Arc<Self> {
        Arc::new(Surveyor {
            cluster: cluster.clone(),
            replication: replication.clone(),
            peers: peers.clone(),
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
            StatusScope::Cluster => {
                let survey = self.shared_survey().await;
                let layout = self.cluster.layout();
                let status = survey.merged();
                let of_splits =
                    Draft::new((*layout).clone(), self.observe(&survey)).split_warnings();
                StatusResponse {
                    warnings: [warnings(&status, &layout), of_splits].concat(),
                    ..status
                }
            }
        }
    }

    /// Surveys the nodes, and waits until this node's layout includes every change that the
    /// catalog's leader has acknowledged. If the catalog has no leader, the layout stays as it is,
    /// so that operators can still look at it.
    pub async fn catch_up(&self, deadline: Instant) -> Result<Arc<Survey>, Failure> {
        self.cluster.check_speaks_for_cluster()?;
        let survey = self.shared_survey().await;
        let shard = self
            .replication
            .shard(CATALOG_SHARD)
            .ok_or_else(no_catalog)?;
        if let Some(led) = survey.led(CATALOG_SHARD) {
            shard.wait_applied(led.applied_index, deadline).await?;
        }
        self.watcher.refresh().await?;
        if self.cluster.members().is_empty() {
            Err(no_catalog())
        } else {
            Ok(survey)
        }
    }

    /// Returns a survey that begins after this call. All callers that wait at the same time get the
    /// same one.
    pub(crate) async fn shared_survey(&self) -> Arc<Survey> {
        let too_old = self.begun.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if let Some((_, survey)) = last.as_ref().filter(|(number, _)| *number >= too_old) {
            return survey.clone();
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst);
        last.insert((number, Arc::new(self.survey().await)))
            .1
            .clone()
    }

    /// Asks every node that this one can call.
    pub(crate) async fn survey(&self) -> Survey {
        let linked = self
            .cluster
            .members()
            .into_values()
            .filter(|node| self.replication.can_call(node.node_id));
        let asked = linked.map(|node| async move {
            // The survey shows that an answer is missing. The reason makes no difference to its
            // users.
            let answer = tokio::time::timeout(ANSWER_TIMEOUT, self.peers.status(&(&node).into()))
                .await
                .ok()?
                .ok()?;
            (answer.answering_node_id == node.node_id).then_some((node.node_id, answer))
        });
        let others = join_all(asked).await.into_iter().flatten().collect();
        let first_shard_count = self
            .cluster
            .info()
            .map_or(0, |membership| membership.first_shard_count);
        Survey {
            own: self.status.detailed_status(),
            first_shard_count,
            others,
        }
    }

    /// Returns the ids of the members that are registered with this address, and do not answer
    /// there.
    ///
    /// A survey cannot tell them from a node that has just joined, since nobody has a link to that
    /// one yet.
    pub(crate) async fn absent_from(&self, address: &str) -> Vec<u64> {
        let members = self.cluster.members().into_values();
        let mut node_ids: Vec<u64> = members
            .filter(|node| node.address == address)
            .map(|node| node.node_id)
            .collect();
        if node_ids.is_empty() {
            return node_ids;
        }

        let own = self.replication.greeting();
        // A node that is still joining may not have stored the cluster's id yet.
        let may_be_ours = |greeting: &Greeting| {
            greeting.cluster_id.is_empty() || greeting.cluster_id == own.cluster_id
        };
        let request = GreetRequest {
            from: Some(own.clone()),
            ..GreetRequest::default()
        };
        if let Ok(answer) = self.peers.greet(address, request, ANSWER_TIMEOUT).await
            && let Some(present) = answer
                .from
                .filter(may_be_ours)
                .and_then(|greeting| greeting.node)
        {
            node_ids.retain(|node_id| *node_id != present.node_id);
        }
        node_ids
    }

    /// Returns the id of each other node, and its metrics if it answers.
    pub async fn metrics_of_others(
        &self,
        request: &GetMetricsRequest,
    ) -> Vec<(u64, Option<GetMetricsResponse>)> {
        let others = self
            .cluster
            .members()
            .into_values()
            .filter(|node| node.node_id != self.cluster.node_id());
        let asked = others.map(|node| async move {
            if !self.replication.can_call(node.node_id) {
                return (node.node_id, None);
            }
            let answer = tokio::time::timeout(
                ANSWER_TIMEOUT,
                self.peers.metrics(&(&node).into(), request.clone()),
            )
            .await;
            (node.node_id, answer.ok().and_then(Result::ok))
        });
        join_all(asked).await
    }

    /// Returns the facts for planning: those of a survey, and the schedules in this node's catalog.
    pub(crate) fn observe(&self, survey: &Survey) -> Observed {
        let schedules = self.cluster.snapshot().schedules;
        survey.observed(schedules)
    }
}

impl Survey {
    fn answers(&self) -> impl Iterator<Item = &StatusResponse> {
        self.others.values().chain([&self.own])
    }

    fn answer_of(&self, node_id: u64) -> Option<&StatusResponse> {
        self.answers()
            .find(|answer| answer.answering_node_id == node_id)
    }

    /// Returns a shard's status from its leader, unless that leader has been replaced or is still
    /// replaying its log.
    pub(crate) fn led(&self, shard_id: u32) -> Option<&ShardStatus> {
        let replicas = self
            .answers()
            .filter_map(|answer| answer.shards.get(shard_id as usize));
        let newest = replicas
            .filter(|shard| shard.leader_node_id != 0)
            .max_by_key(|shard| (shard.term, shard.role == "leader"));
        newest.filter(|shard| shard.role == "leader")
    }

    /// Whether a change of the catalog that was based on this survey, and has failed, may work
    /// after another one.
    pub fn may_pass(&self, failure: &Failure) -> bool {
        failure.reason == Reason::NotReady
            || failure.reason == Reason::ChangeRefused && !self.is_complete()
    }

    /// Whether every reachable node has answered, and every shard has a leader. If not, another
    /// survey may soon show more.
    fn is_complete(&self) -> bool {
        let has_answered = |node_id| {
            self.answer_of(node_id)
                .is_some_and(|answer| answer.node(node_id).is_some())
        };
        self.own
            .nodes
            .iter()
            .all(|node| !node.reachable || has_answered(node.node_id))
            && self
                .own
                .shards
                .iter()
                .all(|shard| self.led(shard.shard_id).is_some())
    }

    /// Returns the shards in which a node votes, and which have no leader with a majority of
    /// working replicas on other nodes.
    pub(crate) fn shards_that_need(&self, node_id: u64) -> Vec<u32> {
        let counts = |shard: &ShardStatus| {
            shard.voters.contains(&node_id) || shard.lost_voters.contains(&node_id)
        };
        let needs = |shard_id: &u32| {
            let Some(led) = self.led(*shard_id) else {
                return self
                    .answers()
                    .filter_map(|answer| answer.shards.get(*shard_id as usize))
                    .any(counts);
            };
            let leader = self.answer_of(led.leader_node_id);
            let helps = |id: &&u64| {
                **id != node_id
                    && leader
                        .and_then(|leader| leader.node(**id))
                        .is_some_and(works)
            };
            counts(led)
                && led.voters.iter().filter(helps).count() * 2
                    <= led.voters.len() + led.lost_voters.len()
        };
        self.own
            .shards
            .iter()
            .map(|shard| shard.shard_id)
            .filter(needs)
            .collect()
    }

    /// Returns this node's status, completed with what the other nodes and the shards' leaders
    /// report.
    pub(crate) fn merged(&self) -> StatusResponse {
        let shard = |own: &ShardStatus| match self.led(own.shard_id) {
            Some(led) if own.role == "none" => ShardStatus {
                role: own.role.clone(),
                ..led.clone()
            },
            Some(led) => ShardStatus {
                // This node's replica does not hear from a leader that cannot connect to it.
                leader_node_id: led.leader_node_id,
                term: led.term,
                lag_entries: led.lag_entries.clone(),
                lost_voters: led.lost_voters.clone(),
                split_reason: led.split_reason.clone(),
                locks: led.locks,
                oldest_lock_ms: led.oldest_lock_ms,
                hot_users: led.hot_users.clone(),
                ..own.clone()
            },
            None => own.clone(),
        };
        let shards: Vec<ShardStatus> = self.own.shards.iter().map(shard).collect();
        let node = |node: &NodeStatus| {
            let id = node.node_id;
            let answer = self.answer_of(node.node_id);
            let data = || {
                shards
                    .iter()
                    .filter(|shard| shard.shard_id != CATALOG_SHARD)
            };
            NodeStatus {
                details: answer.map(StatusResponse::own_details),
                replicas: data().filter(|shard| shard.voters.contains(&id)).count() as u32,
                leaders: data().filter(|shard| shard.leader_node_id == id).count() as u32,
                state_bytes: answer
                    .iter()
                    .flat_map(|answer| answer.shards.iter().skip(1))
                    .map(bytes)
                    .fold(0, u64::saturating_add),
                lag_entries: shards
                    .iter()
                    .filter_map(|shard| shard.lag_entries.get(&id).copied())
                    .max()
                    .unwrap_or(0),
                ..node.clone()
            }
        };
        StatusResponse {
            nodes: self.own.nodes.iter().map(node).collect(),
            shards,
            ..self.own.clone()
        }
    }

    /// Returns the median of the loads that a shard's voters report. A replica that has just
    /// started does not know the load yet.
    fn load(&self, led: &ShardStatus) -> f64 {
        let replicas = led
            .voters
            .iter()
            .filter_map(|id| self.answer_of(*id)?.shards.get(led.shard_id as usize));
        let mut loads: Vec<f64> = replicas.map(|replica| replica.entries_per_second).collect();
        loads.sort_by(f64::total_cmp);
        loads.get(loads.len() / 2).copied().unwrap_or(0.0)
    }

    /// Returns the facts for planning. Nodes that do not work count as having just fallen silent.
    fn observed(&self, schedules: Arc<[SpreadSchedule]>) -> Observed {
        let node = |node_id: u64| {
            let works = self
                .answers()
                .filter_map(|answer| answer.node(node_id))
                .any(works);
            let own = self
                .answer_of(node_id)
                .and_then(|answer| answer.node(node_id));
            let disk = own
                .filter(|own| !own.disk_low)
                .and_then(|own| own.details.as_ref());
            NodeFacts {
                silent_for: (!works).then_some(Duration::ZERO),
                zone: own.map(|own| own.zone.clone()),
                is_ready: self
                    .answer_of(node_id)
                    .is_some_and(|answer| answer.not_ready.is_empty()),
                refuses_replicas: own.is_some_and(refuses_replicas),
                free_bytes: disk.map_or(0, |disk| {
                    if disk.disk_total_bytes == 0 {
                        u64::MAX
                    } else {
                        disk.disk_free_bytes.saturating_sub(disk.disk_reserve_bytes)
                    }
                }),
            }
        };
        let shard = |led: &ShardStatus| ShardFacts {
            voters: led.voters.iter().copied().collect(),
            lost_voters: led.lost_voters.iter().copied().collect(),
            learners: led.learners.iter().copied().collect(),
            is_changing: led.changing,
            slots: led.slots.first().copied(),
            split_reason: led.split_reason.clone(),
            has_leftovers: led.has_leftovers,
            lag_entries: led
                .voters
                .iter()
                .map(|id| led.lag_entries.get(id).copied().unwrap_or(u64::MAX))
                .max()
                .unwrap_or(0),
            bytes: bytes(led),
            entries_per_second: self.load(led),
            unreached: self
                .answer_of(led.leader_node_id)
                .iter()
                .flat_map(|answer| &answer.nodes)
                .filter(|node| !node.reachable)
                .map(|node| node.node_id)
                .collect(),
        };
        Observed {
            schedules,
            has_transactions: self.own.feature_level >= feature_level::TRANSACTIONS,
            first_shard_count: self.first_shard_count,
            nodes: self
                .own
                .nodes
                .iter()
                .map(|known| (known.node_id, node(known.node_id)))
                .collect(),
            shards: self
                .own
                .shards
                .iter()
                .map(|own| (own.shard_id, self.led(own.shard_id).map(shard)))
                .collect(),
        }
    }
}

fn bytes(shard: &ShardStatus) -> u64 {
    shard
        .state_disk_bytes
        .saturating_add(shard.state_memory_bytes)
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

pub(crate) fn no_catalog() -> Failure {
    Failure::new(Reason::NotReady, "this node does not have the catalog yet")
        .retry_after(Duration::from_millis(100))
}
