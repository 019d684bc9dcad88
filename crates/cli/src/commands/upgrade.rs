//! `cirrus upgrade`: checks, shows and finalizes an upgrade. It asks each node itself, since the
//! nodes may all run the previous version.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{
    NodeDetails, NodeState, NodeStatus, ShardStatus, StatusResponse, StatusScope,
};
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::feature_level;
use cirrus_proto::json::array;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::arguments::{Format, Global, UpgradeCommand};
use crate::failure::{CommandError, Outcome, success_if};
use crate::output;
use crate::version::VERSION;

/// A voter that needs longer than this to apply what the others have would hold up writes if
/// another voter stopped. The number of entries does not tell, since a few may be very large.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// How often the nodes are asked during that time.
const CATCH_UP_POLL: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(200)).without_margin();

/// With fewer voters, a shard has no majority while one of them restarts.
const VOTERS_MIN: usize = 3;

/// The cluster's nodes, with their answers.
struct Nodes {
    nodes: Vec<Node>,
    /// For each shard, the highest index that a replica had applied when the nodes were first
    /// asked. Every voter must reach it.
    applied_indexes: BTreeMap<u32, u64>,
}

struct Node {
    /// The node's entry in the cluster's status, with the details from its own answer.
    status: NodeStatus,
    /// The node's own view of the cluster; `None` if it does not answer.
    answer: Option<StatusResponse>,
}

pub(crate) async fn run(global: &Global, command: UpgradeCommand) -> Outcome {
    let client = global.client().await?;
    let nodes = Nodes::ask(&client).await?;
    match command {
        UpgradeCommand::Check => check(global.output, &nodes.await_catch_up(&client).await?),
        UpgradeCommand::Status => output::conclude(global.output, &nodes.text(), &nodes.object()),
        UpgradeCommand::Finalize => finalize(global.output, &client, &nodes).await,
    }
}

/// Says whether a node can be restarted with this program now. The exit status is 1 if not.
fn check(format: Format, nodes: &Nodes) -> Outcome {
    let problems = nodes.problems();
    match format {
        Format::Json => output::json(&json!({ "version": VERSION, "problems": problems }))?,
        Format::Table if problems.is_empty() => output::line(format!(
            "You can restart one node with version {VERSION} now."
        ))?,
        Format::Table => output::line(format!(
            "Do not restart a node now:\n- {}",
            problems.join("\n- ")
        ))?,
    }

    Ok(success_if(problems.is_empty()))
}

async fn finalize(format: Format, client: &Client, nodes: &Nodes) -> Outcome {
    // A node of the previous version would report its own highest level as final.
    if let Some(step) = nodes.missing_upgrade() {
        return Err(CommandError::local(format!(
            "the upgrade cannot be finalized yet. {step}"
        )));
    }

    let level = client.admin().finalize_upgrade().await?.feature_level;
    let text = format!("The cluster is at feature level {level}.");
    output::conclude(format, &text, &json!({ "feature_level": level }))
}

/// Returns the problems of the other nodes that make it unsafe to stop this node now. Unlike
/// `cirrus upgrade check`, this ignores the feature level and the number of voters, since waiting
/// would not change them.
pub(super) async fn obstacles_to_stopping(
    client: &Client,
    node_id: u64,
) -> Result<Vec<String>, CommandError> {
    let nodes = Nodes::ask(client).await?.await_catch_up(client).await?;
    let mut obstacles = nodes.problems_of_nodes(Some(node_id));
    obstacles.extend(nodes.missing_leader());
    Ok(obstacles)
}

impl Nodes {
    /// Asks every node of the cluster for its own status.
    async fn ask(client: &Client) -> Result<Nodes, CommandError> {
        let status = client.admin().status().await?;
        if status.nodes.is_empty() {
            return Err(CommandError::local(format!(
                "node {} is not ready: {}",
                status.answering_node_id, status.not_ready
            )));
        }

        let requests = status.nodes.into_iter().map(|node| Node::ask(client, node));
        Ok(Nodes::new(join_all(requests).await))
    }

    fn new(nodes: Vec<Node>) -> Nodes {
        let mut applied_indexes = BTreeMap::new();
        let answers = nodes.iter().filter_map(|node| node.answer.as_ref());
        for replica in answers.flat_map(|answer| &answer.shards) {
            let highest = applied_indexes.entry(replica.shard_id).or_default();
            *highest = replica.applied_index.max(*highest);
        }
        Nodes {
            nodes,
            applied_indexes,
        }
    }

    /// Asks the nodes again while a voter is behind, but for [`CATCH_UP_MAX`] at most. Under load,
    /// even healthy voters are always a little behind.
    async fn await_catch_up(mut self, client: &Client) -> Result<Nodes, CommandError> {
        let mut retries = CATCH_UP_POLL.start_until(Instant::now() + CATCH_UP_MAX);
        while self.is_any_voter_behind() && retries.can_retry() {
            retries.pause().await;
            self.nodes = Nodes::ask(client).await?.nodes;
        }
        Ok(self)
    }

    fn is_any_voter_behind(&self) -> bool {
        self.answers()
            .any(|answer| self.lagging_shard(answer).is_some())
    }

    /// Returns what the nodes report about a shard. A shard's id is its position in an answer.
    fn reports(&self, shard_id: u32) -> impl Iterator<Item = &ShardStatus> {
        self.answers()
            .filter_map(move |answer| answer.shards.get(shard_id as usize))
    }

    fn answers(&self) -> impl Iterator<Item = &StatusResponse> {
        self.nodes.iter().filter_map(|node| node.answer.as_ref())
    }

    /// Returns the details of the nodes that answer.
    fn details(&self) -> impl Iterator<Item = &NodeDetails> {
        self.nodes.iter().filter_map(Node::details)
    }

    /// Returns the highest feature level that a node reports; 0 if none answers.
    fn feature_level(&self) -> u32 {
        self.answers()
            .map(|answer| answer.feature_level)
            .max()
            .unwrap_or(0)
    }

    /// Returns the reasons not to restart a node with this program now.
    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(problem) = feature_level::incompatibility(self.feature_level()) {
            problems.push(problem);
        }
        problems.extend(self.problems_of_nodes(None));
        problems.extend(self.missing_leader());

        let mut leaders = self
            .answers()
            .flat_map(|answer| &answer.shards)
            .filter(|shard| shard.role == "leader");
        if let Some(shard) = leaders.find(|shard| shard.voters.len() < VOTERS_MIN) {
            problems.push(format!(
                "shard {} has fewer than three voters, and would stop until the node is back",
                shard.shard_id
            ));
        }
        problems
    }

    /// Names a shard for which no node knows a leader. Nodes stay ready during an election.
    fn missing_leader(&self) -> Option<String> {
        let mut shard_ids = self.applied_indexes.keys().copied();
        let shard_id =
            shard_ids.find(|id| self.reports(*id).all(|report| report.leader_node_id == 0))?;
        Some(format!("shard {shard_id} has no leader"))
    }

    /// Returns what is wrong with the nodes, except for drained ones and one that is about to stop.
    fn problems_of_nodes(&self, stopping_id: Option<u64>) -> Vec<String> {
        let mut problems = Vec::new();
        for node in &self.nodes {
            let node_id = node.status.node_id;
            if node.status.state() == NodeState::Drained || Some(node_id) == stopping_id {
                continue;
            }
            if let Some(problem) = self.first_problem_of(node) {
                problems.push(format!("node {node_id} {problem}"));
            }
        }
        problems
    }

    fn first_problem_of(&self, node: &Node) -> Option<String> {
        let Some(answer) = &node.answer else {
            return Some("does not answer".to_owned());
        };
        if !answer.not_ready.is_empty() {
            return Some(format!("is not ready: {}", answer.not_ready));
        }
        // A node that is stopping still serves for some seconds, and only its details tell.
        if let Some(details) = node.details()
            && !details.not_ready.is_empty()
        {
            return Some(format!("is not ready: {}", details.not_ready));
        }
        if node.status.disk_low {
            return Some("has a disk that is nearly full".to_owned());
        }
        if let Some(problem) = self.missing_data(node.status.node_id) {
            return Some(problem);
        }
        if let Some(shard_id) = self.lagging_shard(answer) {
            return Some(format!("is still catching up in shard {shard_id}"));
        }
        let other_id = self.unreached_by(answer)?;
        Some(format!("does not reach node {other_id}"))
    }

    /// Returns the id of a running node that the answering node cannot reach, if there is one.
    /// These two could not form a majority while a third node restarts.
    fn unreached_by(&self, answer: &StatusResponse) -> Option<u64> {
        for running in self.answers() {
            let node_id = running.answering_node_id;
            let Some(node) = answer.node(node_id) else {
                continue;
            };
            if !node.reachable && node.state() != NodeState::Drained {
                return Some(node_id);
            }
        }
        None
    }

    /// Says which of a node's voters lacks its data, according to the shards' leaders.
    fn missing_data(&self, node_id: u64) -> Option<String> {
        for report in self.answers().flat_map(|answer| &answer.shards) {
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

    /// Returns a shard in which the answering node votes, and has not applied what another replica
    /// had applied when the nodes were first asked.
    fn lagging_shard(&self, answer: &StatusResponse) -> Option<u32> {
        for (&shard_id, &wanted_index) in &self.applied_indexes {
            // A node that has not heard of a split yet does not list the new shard.
            let replica = answer.shards.get(shard_id as usize);
            let applied_index = replica.map_or(0, |replica| replica.applied_index);
            if applied_index < wanted_index && self.votes_in(shard_id, answer.answering_node_id) {
                return Some(shard_id);
            }
        }
        None
    }

    /// Whether a node votes in a shard, according to the shard's most advanced replica. One that is
    /// behind may not know that it votes.
    fn votes_in(&self, shard_id: u32, node_id: u64) -> bool {
        let most_advanced = self
            .reports(shard_id)
            .max_by_key(|report| report.applied_index);
        most_advanced.is_some_and(|report| report.voters.contains(&node_id))
    }

    /// Says what to do about the next node that keeps the feature level from rising. A node that
    /// does not answer comes first, since no other one may be restarted meanwhile.
    fn missing_upgrade(&self) -> Option<String> {
        if let Some(node) = self.nodes.iter().find(|node| node.details().is_none()) {
            return Some(format!(
                "Node {} does not answer: start it, or an empty node with its id.",
                node.status.node_id
            ));
        }

        let outdated = self.nodes.iter().find(|node| node.is_outdated())?;
        Some(format!(
            "Run `cirrus upgrade check`, and restart node {} with version {VERSION}.",
            outdated.status.node_id
        ))
    }

    fn next_step(&self) -> String {
        if let Some(step) = self.missing_upgrade() {
            return step;
        }

        let level_has_risen = self.feature_level() >= feature_level::MAX;
        let versions_differ = self.details().any(|details| details.version != VERSION);
        let step = if level_has_risen && versions_differ {
            "Not all nodes run this program's version."
        } else if level_has_risen {
            "The upgrade is complete."
        } else {
            "The old version can still return. To give that up and switch on the new features: \
             `cirrus upgrade finalize`."
        };
        step.to_owned()
    }

    fn text(&self) -> String {
        let mut table = output::table(["NODE", "VERSION", "HIGHEST LEVEL"]);
        table.add_rows(self.nodes.iter().map(Node::row));
        format!(
            "{}\nThe cluster is at feature level {}. {}",
            output::table_text(&table),
            self.feature_level(),
            self.next_step()
        )
    }

    fn object(&self) -> Value {
        json!({
            "feature_level": self.feature_level(),
            "next_step": self.next_step(),
            "nodes": array(&self.nodes, Node::object),
        })
    }
}

impl Node {
    async fn ask(client: &Client, mut status: NodeStatus) -> Node {
        let response = client
            .admin()
            .status_in(&status.address, StatusScope::Node)
            .await;
        // Another node may have taken the address, and its answer says nothing about this one.
        let answer = match response {
            Ok(answer) if answer.answering_node_id == status.node_id => Some(answer),
            _ => None,
        };

        status.details = answer.as_ref().map(StatusResponse::own_details);
        Node { status, answer }
    }

    /// Returns `None` if the node does not answer.
    fn details(&self) -> Option<&NodeDetails> {
        self.status.details.as_ref()
    }

    /// Whether the node is known to run a program that lacks the newest feature level.
    fn is_outdated(&self) -> bool {
        self.details()
            .is_some_and(|details| details.feature_level_max < feature_level::MAX)
    }

    fn row(&self) -> Vec<String> {
        let node_id = self.status.node_id.to_string();
        let Some(details) = self.details() else {
            return vec![node_id, "unknown".to_owned()];
        };

        vec![
            node_id,
            details.version.clone(),
            details.feature_level_max.to_string(),
        ]
    }

    fn object(&self) -> Value {
        let details = self.details();
        json!({
            "node_id": self.status.node_id,
            "version": details.map(|details| &details.version),
            "feature_level_max": details.map(|details| details.feature_level_max),
            "preserve_downgrade": details.map(|details| details.preserve_downgrade),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If node 1 leads all shards, as it may during a rolling restart, the others are ready without
    /// a link between them.
    #[test]
    fn no_restart_is_allowed_while_two_nodes_do_not_reach_each_other() {
        let node = |from, node_id| NodeStatus {
            node_id,
            reachable: (from, node_id) != (2, 3),
            ..Default::default()
        };
        let answer = |from| StatusResponse {
            answering_node_id: from,
            feature_level: feature_level::MAX,
            nodes: (1..=3).map(|id| node(from, id)).collect(),
            ..Default::default()
        };
        let asked = |id| Node {
            status: node(1, id),
            answer: Some(answer(id)),
        };
        let nodes = Nodes::new((1..=3).map(asked).collect());
        assert_eq!(nodes.problems(), ["node 2 does not reach node 3"]);
    }

    /// Returns a ready node with a replica of one shard, in which nodes 1, 2 and 3 vote.
    fn node_at(node_id: u64, applied_index: u64) -> Node {
        let replica = ShardStatus {
            leader_node_id: 1,
            voters: vec![1, 2, 3],
            applied_index,
            ..Default::default()
        };
        Node {
            status: NodeStatus {
                node_id,
                ..Default::default()
            },
            answer: Some(StatusResponse {
                answering_node_id: node_id,
                feature_level: feature_level::MAX,
                shards: vec![replica],
                ..Default::default()
            }),
        }
    }

    #[test]
    fn no_restart_is_allowed_while_a_node_is_stopping() {
        let mut stopping = node_at(3, 30);
        stopping.status.details = Some(NodeDetails {
            not_ready: "stopping".to_owned(),
            ..Default::default()
        });
        let nodes = Nodes::new(vec![node_at(1, 30), node_at(2, 30), stopping]);

        let obstacles = nodes.problems_of_nodes(Some(1));
        assert_eq!(obstacles, ["node 3 is not ready: stopping"]);
    }

    #[test]
    fn a_voter_must_reach_what_the_others_had_at_first_however_few_entries_it_lacks() {
        let learner = || node_at(4, 0);
        let mut nodes = Nodes::new(vec![
            node_at(1, 30),
            node_at(2, 30),
            node_at(3, 29),
            learner(),
        ]);
        assert_eq!(nodes.problems(), ["node 3 is still catching up in shard 0"]);

        // Under load, the others have gone on in the meantime.
        nodes.nodes = vec![
            node_at(1, 9000),
            node_at(2, 9000),
            node_at(3, 30),
            learner(),
        ];
        assert_eq!(nodes.problems(), [""; 0]);
    }
}
