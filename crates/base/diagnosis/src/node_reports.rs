//! Judges from the nodes' own answers whether one of them may stop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::v1::{NodeDetails, NodeState, NodeStatus, ShardStatus, StatusResponse};

use crate::majority::{has_majority, voter_count};

/// A voter that needs longer than this to apply what the others have would hold up writes if
/// another voter stopped. The number of entries does not tell, since a few may be very large.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// How often the nodes are asked during that time.
const CATCH_UP_POLL: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(200)).without_margin();

/// A shard with fewer voters can never spare one, so waiting would not help it.
const VOTERS_MIN: usize = 3;

/// Tells the operator how to start a node that would found a cluster alone.
pub fn second_cluster_risk(node_id: u64) -> String {
    format!(
        "node {node_id} would create a second cluster if it lost its disk. Restart node {node_id} \
         with --node-id {node_id}, with the addresses of all nodes in --join, and without \
         --expect. The node keeps its data (docs/operations/growing.md)"
    )
}

/// The cluster's nodes, with what each of them reports about itself.
pub struct NodeReports {
    members: Vec<NodeStatus>,
    /// By node id. A node that has not answered is missing.
    answers: BTreeMap<u64, StatusResponse>,
    /// For each shard, the highest index that a replica had applied when the nodes were first
    /// asked. Every voter must reach it.
    catch_up_indexes: BTreeMap<u32, u64>,
}

impl NodeReports {
    /// Combines one node's list of the members with their answers to a status of the scope `Node`.
    pub fn new(members: Vec<NodeStatus>, answers: Vec<StatusResponse>) -> NodeReports {
        let mut catch_up_indexes = BTreeMap::new();
        for replica in answers.iter().flat_map(|answer| &answer.shards) {
            let highest = catch_up_indexes.entry(replica.shard_id).or_default();
            *highest = replica.applied_index.max(*highest);
        }

        let answers = answers
            .into_iter()
            .map(|answer| (answer.answering_node_id, answer))
            .collect();
        NodeReports {
            members,
            answers,
            catch_up_indexes,
        }
    }

    /// Asks the nodes, and asks them again while a voter is behind, for two seconds at most. Under
    /// load, even healthy voters are always a little behind.
    ///
    /// # Errors
    /// Those of `ask`.
    pub async fn after_catch_up<E, F: Future<Output = Result<NodeReports, E>>>(
        ask: impl Fn() -> F,
    ) -> Result<NodeReports, E> {
        let mut reports = ask().await?;
        let mut retries = CATCH_UP_POLL.start_for(CATCH_UP_MAX);
        while reports.is_any_voter_behind() && retries.can_retry() {
            retries.pause().await;
            reports.update(ask().await?);
        }
        Ok(reports)
    }

    /// Takes newer answers, but keeps the indexes that the voters must reach.
    pub fn update(&mut self, newer: NodeReports) {
        self.members = newer.members;
        self.answers = newer.answers;

        // A split may have added a shard, which has no old index to reach.
        for shard_id in newer.catch_up_indexes.into_keys() {
            self.catch_up_indexes.entry(shard_id).or_default();
        }
    }

    /// Returns the cluster's nodes, in the order of their ids.
    pub fn members(&self) -> &[NodeStatus] {
        &self.members
    }

    /// Returns what a node says about itself; `None` if it has not answered.
    pub fn details(&self, node_id: u64) -> Option<NodeDetails> {
        self.answers.get(&node_id).map(StatusResponse::own_details)
    }

    /// Returns the highest feature level that a node reports; 0 if none has answered.
    pub fn feature_level(&self) -> u32 {
        let levels = self.answers.values().map(|answer| answer.feature_level);
        levels.max().unwrap_or(0)
    }

    /// Checks that no other node stops, and that each shard in which a node votes keeps a majority
    /// of healthy voters without that node. Shards with one or two voters do not count.
    ///
    /// # Errors
    /// The reasons why the node must not stop now, for people. There is at least one.
    pub fn check_may_stop(&self, stopping_id: u64) -> Result<(), Vec<String>> {
        let mut others = self.answers.keys().filter(|id| **id != stopping_id);
        if let Some(holder_id) = others.find(|id| self.holds_lease(**id)) {
            return Err(vec![format!(
                "node {holder_id} stops first; only one node may stop at a time"
            )]);
        }

        let problems = self.problems_by_node(stopping_id);
        let mut awaited_ids = BTreeSet::new();
        let mut leaderless = None;
        for shard in self.shards() {
            if !shard.voters.contains(&stopping_id) || voter_count(shard) < VOTERS_MIN {
                continue;
            }
            awaited_ids.extend(awaited_voters(shard, stopping_id, &problems));
            if !self.has_leader(shard.shard_id) {
                leaderless.get_or_insert(shard.shard_id);
            }
        }

        let mut obstacles = Vec::new();
        for node_id in awaited_ids {
            // Only a lost voter may lack a problem of its own, if its leader has not answered.
            let problem = problems
                .get(&node_id)
                .map_or("has lost its data", String::as_str);
            obstacles.push(format!("node {node_id} {problem}"));
        }
        obstacles.extend(leaderless.map(missing_leader));
        if obstacles.is_empty() {
            return Ok(());
        }
        Err(obstacles)
    }

    /// Returns all that keeps the cluster from sparing any one of its nodes: the problems of nodes
    /// that are not drained, and a shard without a leader.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for member in &self.members {
            if member.state() != NodeState::Drained {
                problems.extend(self.problem_of(member.node_id));
            }
        }

        let mut shard_ids = self.catch_up_indexes.keys().copied();
        let leaderless = shard_ids.find(|id| !self.has_leader(*id));
        problems.extend(leaderless.map(missing_leader));
        problems
    }

    /// Names a node that has the command line of a single node, although the cluster has others.
    /// This version does not start with such a command line.
    pub fn unfit_command_line(&self) -> Option<String> {
        let mut node_ids = self.members.iter().map(|member| member.node_id);
        let founder_id = node_ids.find(|node_id| {
            let details = self.details(*node_id);
            details.is_some_and(|details| details.would_found_alone)
        })?;
        (self.members.len() > 1).then(|| second_cluster_risk(founder_id))
    }

    /// Says why a node cannot stand in for another one, in a sentence that names the node. Returns
    /// `None` if it is ready, and has caught up.
    pub fn problem_of(&self, node_id: u64) -> Option<String> {
        let problem = self.first_problem_of(node_id, None)?;
        Some(format!("node {node_id} {problem}"))
    }

    /// Returns a shard that does not serve while one of its voters restarts.
    pub fn shard_with_few_voters(&self) -> Option<u32> {
        let has_few = |shard: &&ShardStatus| voter_count(shard) < VOTERS_MIN;
        self.shards().find(has_few).map(|shard| shard.shard_id)
    }

    fn holds_lease(&self, node_id: u64) -> bool {
        let details = self.details(node_id);
        details.is_some_and(|details| details.holds_stop_lease)
    }

    /// Returns the first problem of each member, and of each voter that has not answered.
    fn problems_by_node(&self, stopping_id: u64) -> BTreeMap<u64, String> {
        let mut node_ids = BTreeSet::from_iter(self.members.iter().map(|node| node.node_id));
        node_ids.extend(self.shards().flat_map(|shard| &shard.voters));

        let mut problems = BTreeMap::new();
        for node_id in node_ids {
            if let Some(problem) = self.first_problem_of(node_id, Some(stopping_id)) {
                problems.insert(node_id, problem);
            }
        }
        problems
    }

    /// A node need not reach the one with `stopping_id`.
    fn first_problem_of(&self, node_id: u64, stopping_id: Option<u64>) -> Option<String> {
        let Some(answer) = self.answers.get(&node_id) else {
            return Some("does not answer".to_owned());
        };
        if !answer.not_ready.is_empty() {
            return Some(format!("is not ready: {}", answer.not_ready));
        }
        // A node that is stopping still serves for some seconds, and only its details tell.
        let details = answer.own_details();
        if !details.not_ready.is_empty() {
            return Some(format!("is not ready: {}", details.not_ready));
        }
        if answer.node(node_id).is_some_and(|node| node.disk_low) {
            return Some("has a disk that is nearly full".to_owned());
        }
        if let Some(problem) = self.missing_data(node_id) {
            return Some(problem);
        }
        if let Some(shard_id) = self.lagging_shard(answer) {
            return Some(format!("is still catching up in shard {shard_id}"));
        }
        let other_id = self.unreached_by(answer, stopping_id)?;
        Some(format!("cannot reach node {other_id}"))
    }

    /// Returns the id of a running node that the answering node cannot reach, if there is one.
    /// These two could not form a majority while a third node restarts.
    fn unreached_by(&self, answer: &StatusResponse, stopping_id: Option<u64>) -> Option<u64> {
        let is_unreached = |node: &&NodeStatus| {
            let is_needed = node.state() != NodeState::Drained && Some(node.node_id) != stopping_id;
            is_needed && !node.reachable && self.answers.contains_key(&node.node_id)
        };
        answer
            .nodes
            .iter()
            .find(is_unreached)
            .map(|node| node.node_id)
    }

    /// Says which of a node's voters lacks its data, according to the shards' leaders.
    fn missing_data(&self, node_id: u64) -> Option<String> {
        for report in self.answers.values().flat_map(|answer| &answer.shards) {
            let shard_id = report.shard_id;
            if report.role == "leader" && report.lost_voters.contains(&node_id) {
                return Some(format!("has lost its data of shard {shard_id}"));
            }
            if report.voters_awaiting_snapshot.contains(&node_id) {
                return Some(format!("waits for a snapshot of shard {shard_id}"));
            }
        }
        None
    }

    fn is_any_voter_behind(&self) -> bool {
        let mut answers = self.answers.values();
        answers.any(|answer| self.lagging_shard(answer).is_some())
    }

    /// Returns a shard in which the answering node votes, and has not applied what another replica
    /// had applied when the nodes were first asked.
    fn lagging_shard(&self, answer: &StatusResponse) -> Option<u32> {
        for (&shard_id, &wanted_index) in &self.catch_up_indexes {
            // A node that has not heard of a split yet does not list the new shard.
            let replica = answer.shards.get(shard_id as usize);
            let applied_index = replica.map_or(0, |replica| replica.applied_index);
            let votes = |shard: &ShardStatus| shard.voters.contains(&answer.answering_node_id);
            if applied_index < wanted_index && self.best_report(shard_id).is_some_and(votes) {
                return Some(shard_id);
            }
        }
        None
    }

    /// Whether a node knows a leader for the shard. Nodes stay ready during an election.
    fn has_leader(&self, shard_id: u32) -> bool {
        self.reports(shard_id)
            .any(|report| report.leader_node_id != 0)
    }

    /// Returns the best report of each shard.
    fn shards(&self) -> impl Iterator<Item = &ShardStatus> {
        let shard_ids = self.catch_up_indexes.keys();
        shard_ids.filter_map(|shard_id| self.best_report(*shard_id))
    }

    /// Returns the report of a shard's most advanced replica, preferably that of its leader. A
    /// replica that is behind may not know who votes.
    fn best_report(&self, shard_id: u32) -> Option<&ShardStatus> {
        self.reports(shard_id)
            .max_by_key(|report| (report.applied_index, report.role == "leader"))
    }

    /// Returns what the nodes report about a shard. A shard's id is its position in an answer.
    fn reports(&self, shard_id: u32) -> impl Iterator<Item = &ShardStatus> {
        let answers = self.answers.values();
        answers.filter_map(move |answer| answer.shards.get(shard_id as usize))
    }
}

fn missing_leader(shard_id: u32) -> String {
    format!("shard {shard_id} has no leader")
}

/// Returns the voters with `problems` for which a stopping voter must wait. There are none if the
/// shard has a majority without all of them.
fn awaited_voters(
    shard: &ShardStatus,
    stopping_id: u64,
    problems: &BTreeMap<u64, String>,
) -> Vec<u64> {
    // A change needs majorities of the old and of the new voters, which the status does not list.
    let stands_in = |id| id != stopping_id && !problems.contains_key(&id);
    if has_majority(shard, stands_in) && !shard.changing {
        return Vec::new();
    }

    let is_awaited = |id: &&u64| **id != stopping_id && problems.contains_key(*id);
    let unhealthy = shard.voters.iter().filter(is_awaited);
    unhealthy.chain(&shard.lost_voters).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPLIED_INDEX: u64 = 30;

    /// The answers of a healthy cluster with one shard, which node 1 leads.
    struct Answers {
        members: Vec<NodeStatus>,
        answers: BTreeMap<u64, StatusResponse>,
    }

    impl Answers {
        fn healthy(node_count: u64, voters: &[u64]) -> Answers {
            let member = |node_id| NodeStatus {
                node_id,
                reachable: true,
                details: Some(NodeDetails::default()),
                ..Default::default()
            };
            let members = Vec::from_iter((1..=node_count).map(member));

            let mut answers = BTreeMap::new();
            for node_id in 1..=node_count {
                let replica = ShardStatus {
                    leader_node_id: 1,
                    role: if node_id == 1 { "leader" } else { "follower" }.to_owned(),
                    voters: voters.to_vec(),
                    applied_index: APPLIED_INDEX,
                    ..Default::default()
                };
                let answer = StatusResponse {
                    answering_node_id: node_id,
                    nodes: members.clone(),
                    shards: vec![replica],
                    ..Default::default()
                };
                answers.insert(node_id, answer);
            }
            Answers { members, answers }
        }

        fn of_three() -> Answers {
            Answers::healthy(3, &[1, 2, 3])
        }

        /// Returns what node `from` says about the node `about`.
        fn view(&mut self, from: u64, about: u64) -> &mut NodeStatus {
            &mut self.answers.get_mut(&from).unwrap().nodes[about as usize - 1]
        }

        fn details(&mut self, node_id: u64) -> &mut NodeDetails {
            self.view(node_id, node_id).details.as_mut().unwrap()
        }

        fn replica(&mut self, node_id: u64) -> &mut ShardStatus {
            &mut self.answers.get_mut(&node_id).unwrap().shards[0]
        }

        fn reports(&self) -> NodeReports {
            let answers = self.answers.values().cloned().collect();
            NodeReports::new(self.members.clone(), answers)
        }

        fn obstacles(&self, node_id: u64) -> Vec<String> {
            let verdict = self.reports().check_may_stop(node_id);
            verdict.err().unwrap_or_default()
        }
    }

    #[test]
    fn a_voter_may_stop_exactly_if_a_majority_remains() {
        for voter_count in 3..=7 {
            let voters = Vec::from_iter(1..=voter_count);
            for down_count in 0..voter_count {
                let mut cluster = Answers::healthy(voter_count, &voters);
                let last_running = voter_count - down_count;
                cluster.answers.retain(|id, _| *id <= last_running);

                let has_majority = (last_running - 1) * 2 > voter_count;
                let obstacles = cluster.obstacles(1);
                assert_eq!(obstacles.is_empty(), has_majority, "{obstacles:?}");
            }
        }
    }

    #[test]
    fn only_the_voters_of_its_own_shards_hold_a_node_back() {
        let mut cluster = Answers::healthy(4, &[1, 2, 3]);
        cluster.answers.remove(&3);
        assert_eq!(cluster.obstacles(2), ["node 3 does not answer"]);
        assert_eq!(cluster.obstacles(4), [""; 0]);
    }

    #[test]
    fn a_shard_that_can_never_spare_a_voter_holds_nobody_back() {
        let cluster = Answers::healthy(2, &[1, 2]);
        assert_eq!(cluster.obstacles(1), [""; 0]);
        assert_eq!(cluster.reports().shard_with_few_voters(), Some(0));
    }

    #[test]
    fn one_node_stops_at_a_time_even_if_a_majority_would_remain() {
        let mut cluster = Answers::healthy(5, &[1, 2, 3, 4, 5]);
        cluster.details(4).holds_stop_lease = true;
        assert_eq!(
            cluster.obstacles(2),
            ["node 4 stops first; only one node may stop at a time"]
        );
        assert_eq!(cluster.obstacles(4), [""; 0]);
    }

    #[test]
    fn a_stopping_node_of_the_previous_version_does_not_count_for_the_majority() {
        let mut cluster = Answers::of_three();
        cluster.details(3).not_ready = "stopping".to_owned();
        assert_eq!(cluster.obstacles(1), ["node 3 is not ready: stopping"]);
    }

    #[test]
    fn a_voter_that_has_lost_its_data_does_not_count_for_the_majority() {
        let mut cluster = Answers::healthy(3, &[1, 2]);
        cluster.replica(1).lost_voters = vec![3];
        let obstacle = "node 3 has lost its data of shard 0";
        assert_eq!(cluster.obstacles(2), [obstacle]);
        assert_eq!(cluster.obstacles(3), [""; 0]);
    }

    #[test]
    fn a_change_of_members_needs_all_other_voters() {
        let mut cluster = Answers::healthy(5, &[1, 2, 3, 4, 5]);
        cluster.replica(1).changing = true;
        assert_eq!(cluster.obstacles(2), [""; 0]);

        cluster.answers.remove(&5);
        assert_eq!(cluster.obstacles(2), ["node 5 does not answer"]);
    }

    /// If node 1 leads all shards, as it may during a rolling restart, the others are ready without
    /// a link between them.
    #[test]
    fn no_restart_is_allowed_while_two_nodes_do_not_reach_each_other() {
        let mut cluster = Answers::of_three();
        cluster.view(2, 3).reachable = false;
        let problem = "node 2 cannot reach node 3";
        assert_eq!(cluster.reports().problems(), [problem]);
        assert_eq!(cluster.obstacles(1), [problem]);

        // The restart of node 3 may be the repair.
        assert_eq!(cluster.obstacles(3), [""; 0]);
    }

    #[test]
    fn a_voter_must_reach_what_the_others_had_at_first_however_few_entries_it_lacks() {
        let learner_id = 4;
        let mut cluster = Answers::healthy(learner_id, &[1, 2, 3]);
        cluster.replica(learner_id).applied_index = 0;
        cluster.replica(3).applied_index = APPLIED_INDEX - 1;
        let mut reports = cluster.reports();
        let problem = "node 3 is still catching up in shard 0";
        assert_eq!(reports.problems(), [problem]);
        assert_eq!(cluster.obstacles(1), [problem]);

        // Under load, the others have gone on in the meantime.
        cluster.replica(1).applied_index = 9000;
        cluster.replica(2).applied_index = 9000;
        cluster.replica(3).applied_index = APPLIED_INDEX;
        reports.update(cluster.reports());
        assert_eq!(reports.problems(), [""; 0]);
        assert_eq!(reports.check_may_stop(1), Ok(()));
    }
}
