//! Asks all nodes for their status, and combines the answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_proto::v1::{NodeStatus, ShardStatus, StatusResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::DiskHealth;
use futures::future::join_all;

use crate::node::ClusterNode;
use crate::planning::{NodeFacts, Observed, ShardFacts, SpreadSchedule};

/// How long to wait for a node. A client's attempt takes up to two seconds, and must have time left to act on the answers.
const ANSWER_BOUND: Duration = Duration::from_millis(800);

/// The nodes' answers.
pub(crate) struct Survey {
    own: StatusResponse,
    first_shard_count: u32,
    others: BTreeMap<u64, StatusResponse>,
}

/// The surveys for clients' requests. They run one at a time, so that a flood of requests cannot keep all nodes busy.
#[derive(Default)]
pub(crate) struct SharedSurveys {
    begun: AtomicU64,
    /// The last survey, and how many had begun before it.
    last: tokio::sync::Mutex<Option<(u64, Arc<Survey>)>>,
}

impl ClusterNode {
    /// Returns a survey that begins after this call. All callers that wait at the same time get the same one.
    pub(crate) async fn shared_survey(&self) -> Arc<Survey> {
        let too_old = self.surveys.begun.load(Ordering::SeqCst);
        let mut last = self.surveys.last.lock().await;
        if let Some((_, survey)) = last.as_ref().filter(|(number, _)| *number >= too_old) {
            return survey.clone();
        }
        let number = self.surveys.begun.fetch_add(1, Ordering::SeqCst);
        last.insert((number, Arc::new(self.survey().await))).1.clone()
    }

    /// Asks every node that this one can call.
    pub(crate) async fn survey(&self) -> Survey {
        let linked = self.members().into_values().filter(|node| self.replication.can_call(node.node_id));
        let asked = linked.map(|node| async move {
            // The survey shows that an answer is missing. The reason makes no difference to its users.
            let answer = tokio::time::timeout(ANSWER_BOUND, self.forwarder.status(&(&node).into())).await.ok()?.ok()?;
            (answer.answering_node_id == node.node_id).then_some((node.node_id, answer))
        });
        let others = join_all(asked).await.into_iter().flatten().collect();
        let first_shard_count = self.membership.get().map_or(0, |membership| membership.first_shard_count);
        Survey { own: self.detailed_status(), first_shard_count, others }
    }

    /// Returns the facts for planning: those of a survey, and the schedules in this node's catalog.
    pub(crate) fn observe(&self, survey: &Survey) -> Observed {
        let schedules = self.layout.read().schedules.clone();
        survey.observed(schedules)
    }
}

impl Survey {
    fn answers(&self) -> impl Iterator<Item = &StatusResponse> {
        self.others.values().chain([&self.own])
    }

    fn answer_of(&self, node_id: u64) -> Option<&StatusResponse> {
        self.answers().find(|answer| answer.answering_node_id == node_id)
    }

    /// Returns a shard's status from its leader, unless that leader has been replaced or is still replaying its log.
    pub(crate) fn led(&self, shard_id: u32) -> Option<&ShardStatus> {
        let replicas = self.answers().filter_map(|answer| answer.shards.get(shard_id as usize));
        let newest =
            replicas.filter(|shard| shard.leader_node_id != 0).max_by_key(|shard| (shard.term, shard.role == "leader"));
        newest.filter(|shard| shard.role == "leader")
    }

    /// Whether a change of the catalog that was based on this survey, and has failed, may work after another one.
    pub(crate) fn may_pass(&self, failure: &Failure) -> bool {
        failure.reason == Reason::NotReady || failure.reason == Reason::ChangeRefused && !self.is_complete()
    }

    /// Whether every reachable node has answered, and every shard has a leader. If not, another survey may soon show more.
    fn is_complete(&self) -> bool {
        let has_answered = |node_id| self.answer_of(node_id).is_some_and(|answer| answer.node(node_id).is_some());
        self.own.nodes.iter().all(|node| !node.reachable || has_answered(node.node_id))
            && self.own.shards.iter().all(|shard| self.led(shard.shard_id).is_some())
    }

    /// Returns the shards in which a node votes, and which have no leader with a majority of working replicas on other nodes.
    pub(crate) fn shards_that_need(&self, node_id: u64) -> Vec<u32> {
        let counts = |shard: &ShardStatus| shard.voters.contains(&node_id) || shard.lost_voters.contains(&node_id);
        let needs = |shard_id: &u32| {
            let Some(led) = self.led(*shard_id) else {
                return self.answers().filter_map(|answer| answer.shards.get(*shard_id as usize)).any(counts);
            };
            let leader = self.answer_of(led.leader_node_id);
            let helps = |id: &&u64| **id != node_id && leader.and_then(|leader| leader.node(**id)).is_some_and(works);
            counts(led) && led.voters.iter().filter(helps).count() * 2 <= led.voters.len() + led.lost_voters.len()
        };
        self.own.shards.iter().map(|shard| shard.shard_id).filter(needs).collect()
    }

    /// Returns this node's status, completed with what the other nodes and the shards' leaders report.
    pub(crate) fn merged(&self) -> StatusResponse {
        let shard = |own: &ShardStatus| match self.led(own.shard_id) {
            Some(led) if own.role == "none" => ShardStatus { role: own.role.clone(), ..led.clone() },
            Some(led) => ShardStatus {
                // This node's replica does not hear from a leader that cannot connect to it.
                leader_node_id: led.leader_node_id,
                term: led.term,
                lag_entries: led.lag_entries.clone(),
                lost_voters: led.lost_voters.clone(),
                split_reason: led.split_reason.clone(),
                ..own.clone()
            },
            None => own.clone(),
        };
        let shards: Vec<ShardStatus> = self.own.shards.iter().map(shard).collect();
        let node = |node: &NodeStatus| {
            let (id, answer) = (node.node_id, self.answer_of(node.node_id));
            let data = || shards.iter().filter(|shard| shard.shard_id != CATALOG_SHARD);
            NodeStatus {
                details: answer.map(StatusResponse::own_details),
                replicas: data().filter(|shard| shard.voters.contains(&id)).count() as u32,
                leaders: data().filter(|shard| shard.leader_node_id == id).count() as u32,
                state_bytes: answer
                    .iter()
                    .flat_map(|answer| answer.shards.iter().skip(1))
                    .map(bytes)
                    .fold(0, u64::saturating_add),
                lag_entries: shards.iter().filter_map(|shard| shard.lag_entries.get(&id).copied()).max().unwrap_or(0),
                ..node.clone()
            }
        };
        StatusResponse { nodes: self.own.nodes.iter().map(node).collect(), shards, ..self.own.clone() }
    }

    /// Returns the median of the loads that a shard's voters report. A replica that has just started does not know the load yet.
    fn load(&self, led: &ShardStatus) -> f64 {
        let replicas = led.voters.iter().filter_map(|id| self.answer_of(*id)?.shards.get(led.shard_id as usize));
        let mut loads: Vec<f64> = replicas.map(|replica| replica.entries_per_second).collect();
        loads.sort_by(f64::total_cmp);
        loads.get(loads.len() / 2).copied().unwrap_or(0.0)
    }

    /// Returns the facts for planning. Nodes that do not work count as having just fallen silent.
    fn observed(&self, schedules: Arc<[SpreadSchedule]>) -> Observed {
        let node = |node_id: u64| {
            let works = self.answers().filter_map(|answer| answer.node(node_id)).any(works);
            let own = self.answer_of(node_id).and_then(|answer| answer.node(node_id));
            let disk = own.filter(|own| !own.disk_low).and_then(|own| own.details.as_ref());
            NodeFacts {
                silent_for: (!works).then_some(Duration::ZERO),
                zone: own.map(|own| own.zone.clone()),
                is_ready: self.answer_of(node_id).is_some_and(|answer| answer.not_ready.is_empty()),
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
            first_shard_count: self.first_shard_count,
            nodes: self.own.nodes.iter().map(|known| (known.node_id, node(known.node_id))).collect(),
            shards: self.own.shards.iter().map(|own| (own.shard_id, self.led(own.shard_id).map(shard))).collect(),
        }
    }
}

fn bytes(shard: &ShardStatus) -> u64 {
    shard.state_disk_bytes.saturating_add(shard.state_memory_bytes)
}

fn refuses_replicas(node: &NodeStatus) -> bool {
    node.disk_low || node.details.as_ref().is_some_and(|details| !details.new_replica_problem.is_empty())
}

fn works(node: &NodeStatus) -> bool {
    node.reachable && !node.disk_failed && !has_hung_disk(node)
}

pub(crate) fn has_hung_disk(node: &NodeStatus) -> bool {
    DiskHealth { wait: Duration::from_millis(node.disk_wait_ms), has_failed: node.disk_failed }.hangs()
}
