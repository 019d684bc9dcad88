//! `cirrus upgrade`: checks, shows and finalizes an upgrade. It asks each node itself, since the
//! nodes may all run the previous version.

use std::process::ExitCode;

use cirrus_client::Client;
use cirrus_client::v1::{NodeState, NodeStatus, StatusResponse, StatusScope};
use cirrus_proto::feature_level;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::arguments::{Format, Global, UpgradeCommand};
use crate::failure::{CommandError, Outcome};
use crate::output;
use crate::version::VERSION;

/// A voter that lacks more entries than this would hold up writes if another voter stopped.
const LAG_ENTRIES_MAX: u64 = 1000;

/// The cluster's nodes, with their answers.
struct Nodes(Vec<(NodeStatus, Option<StatusResponse>)>);

pub(crate) async fn run(global: &Global, command: UpgradeCommand) -> Outcome {
    let client = global.client().await?;
    let (object, text, code) = match command {
        UpgradeCommand::Check => {
            let nodes = Nodes::ask(&client).await?;
            let problems = nodes.problems();
            let way_back = match (
                nodes.feature_level() < feature_level::MAX,
                nodes.preserves_downgrade(),
            ) {
                (true, true) => {
                    " Keep --preserve-downgrade at every start, until you run `cirrus upgrade \
                     finalize`."
                }
                (true, false) => {
                    " Add --preserve-downgrade, or the old version cannot return once the last \
                     node is upgraded."
                }
                (false, _) => "",
            };
            let (text, code) = match problems.is_empty() {
                true => (
                    format!("You can restart one node with version {VERSION} now.{way_back}"),
                    ExitCode::SUCCESS,
                ),
                false => (
                    format!("Do not restart a node now:\n- {}", problems.join("\n- ")),
                    ExitCode::FAILURE,
                ),
            };
            (
                json!({ "version": VERSION, "problems": problems }),
                text,
                code,
            )
        }
        UpgradeCommand::Status => {
            let nodes = Nodes::ask(&client).await?;
            (nodes.object(), nodes.text(), ExitCode::SUCCESS)
        }
        UpgradeCommand::Finalize => {
            // A node of the previous version would not understand the request.
            if let Some(step) = Nodes::ask(&client).await?.missing_upgrade() {
                return Err(CommandError::local(format!(
                    "the upgrade cannot be finalized yet. {step}"
                )));
            }
            let level = client.admin().finalize_upgrade().await?.feature_level;
            (
                json!({ "feature_level": level }),
                format!("The cluster is at feature level {level}."),
                ExitCode::SUCCESS,
            )
        }
    };
    match global.output {
        Format::Json => output::json(&object)?,
        Format::Table => output::line(text)?,
    }
    Ok(code)
}

/// Returns why this program cannot run in a cluster with this feature level, if it cannot.
pub(super) fn unsupported_level(level: u32) -> Option<String> {
    let earlier = feature_level::MAX - 1;
    let supported = feature_level::MAX;
    (!(earlier..=supported).contains(&level)).then(|| {
        format!(
            "the cluster is at feature level {level}; this version needs {earlier} or {supported}"
        )
    })
}

/// Returns what `cirrus upgrade check` has against a restart of this node, as far as waiting can
/// change it.
pub(super) async fn obstacles_to_stopping(
    client: &Client,
    node_id: u64,
) -> Result<Vec<String>, CommandError> {
    Ok(Nodes::ask(client).await?.problems_of_nodes(Some(node_id)))
}

impl Nodes {
    async fn ask(client: &Client) -> Result<Nodes, CommandError> {
        let status = client.admin().status().await?;
        if status.nodes.is_empty() {
            return Err(CommandError::local(format!(
                "node {} is not ready: {}",
                status.answering_node_id, status.not_ready
            )));
        }
        let asked = status.nodes.into_iter().map(async |node| {
            let answer = client
                .admin()
                .status_in(&node.address, StatusScope::Node)
                .await
                .ok();
            let answer = answer.filter(|answer| answer.answering_node_id == node.node_id);
            (
                NodeStatus {
                    details: answer.as_ref().map(StatusResponse::own_details),
                    ..node
                },
                answer,
            )
        });
        Ok(Nodes(join_all(asked).await))
    }

    fn answers(&self) -> impl Iterator<Item = &StatusResponse> {
        self.0.iter().flat_map(|(_, answer)| answer)
    }

    fn feature_level(&self) -> u32 {
        self.answers()
            .map(|answer| answer.feature_level)
            .max()
            .unwrap_or(0)
    }

    fn preserves_downgrade(&self) -> bool {
        self.0
            .iter()
            .flat_map(|(node, _)| &node.details)
            .any(|details| details.preserve_downgrade)
    }

    /// Returns the reasons not to restart a node with this program now.
    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(unsupported_level(self.feature_level()));
        problems.extend(self.problems_of_nodes(None));
        let mut led = self
            .answers()
            .flat_map(|answer| &answer.shards)
            .filter(|shard| shard.role == "leader");
        if let Some(shard) = led.find(|shard| shard.voters.len() < 3) {
            problems.push(format!(
                "shard {} has fewer than three voters, and would stop until the node is back",
                shard.shard_id
            ));
        }
        problems
    }

    /// Returns what is wrong with the nodes, except for one that is about to stop.
    fn problems_of_nodes(&self, stopping_id: Option<u64>) -> Vec<String> {
        let mut problems = Vec::new();
        let counts = |node: &NodeStatus| {
            node.state() != NodeState::Drained && Some(node.node_id) != stopping_id
        };
        for (node, answer) in self.0.iter().filter(|(node, _)| counts(node)) {
            let problem = match answer {
                None => "does not answer".to_owned(),
                Some(answer) if !answer.not_ready.is_empty() => {
                    format!("is not ready: {}", answer.not_ready)
                }
                Some(_) if node.disk_low => "has a disk that is nearly full".to_owned(),
                Some(answer) if self.lags(answer) => "is still catching up".to_owned(),
                Some(answer) => match self.unreached_by(answer) {
                    Some(other_id) => format!("does not reach node {other_id}"),
                    None => continue,
                },
            };
            problems.push(format!("node {} {problem}", node.node_id));
        }
        problems
    }

    /// Returns a running node to which the answering one has no link. Without a third node, these
    /// two could not form a majority.
    fn unreached_by(&self, answer: &StatusResponse) -> Option<u64> {
        let mut running = self.answers().map(|other| other.answering_node_id);
        running.find(|id| {
            answer
                .node(*id)
                .is_some_and(|node| !node.reachable && node.state() != NodeState::Drained)
        })
    }

    fn lags(&self, answer: &StatusResponse) -> bool {
        let mut voting = answer
            .shards
            .iter()
            .filter(|shard| shard.voters.contains(&answer.answering_node_id));
        voting.any(|own| {
            let mut others = self
                .answers()
                .filter_map(|other| other.shards.get(own.shard_id as usize));
            others.any(|other| {
                other.applied_index.saturating_sub(own.applied_index) > LAG_ENTRIES_MAX
            })
        })
    }

    /// Names the next node that keeps the feature level from rising.
    fn missing_upgrade(&self) -> Option<String> {
        let lacking = |(node, _): &(NodeStatus, _)| match &node.details {
            None => Some((
                0,
                format!(
                    "Node {} does not answer: start it, or an empty node with its id.",
                    node.node_id
                ),
            )),
            Some(details) if details.feature_level_max < feature_level::MAX => Some((
                1,
                format!(
                    "Run `cirrus upgrade check`, and restart node {} with version {VERSION}.",
                    node.node_id
                ),
            )),
            Some(_) => None,
        };
        self.0
            .iter()
            .filter_map(lacking)
            .min_by_key(|(rank, _)| *rank)
            .map(|(_, step)| step)
    }

    fn next_step(&self) -> String {
        let details = || self.0.iter().flat_map(|(node, _)| &node.details);
        let step = match self.feature_level() >= feature_level::MAX {
            true if details().any(|details| details.version != VERSION) => {
                "Not all nodes run this program's version."
            }
            true => "The upgrade is complete.",
            false if self.preserves_downgrade() => {
                "The old version can still return. To give that up and switch on the new features: \
                 `cirrus upgrade finalize`."
            }
            false => "The level rises within seconds.",
        };
        self.missing_upgrade().unwrap_or(step.to_owned())
    }

    fn text(&self) -> String {
        let row = |(node, _): &(NodeStatus, _)| match &node.details {
            None => vec![node.node_id.to_string(), "unknown".to_owned()],
            Some(details) => vec![
                node.node_id.to_string(),
                details.version.clone(),
                details.feature_level_max.to_string(),
                if details.preserve_downgrade {
                    "yes"
                } else {
                    "no"
                }
                .to_owned(),
            ],
        };
        let table = output::table_text(
            output::table(["NODE", "VERSION", "HIGHEST LEVEL", "PRESERVES DOWNGRADE"])
                .add_rows(self.0.iter().map(row)),
        );
        format!(
            "{table}\nThe cluster is at feature level {}. {}",
            self.feature_level(),
            self.next_step()
        )
    }

    fn object(&self) -> Value {
        let nodes = self.0.iter().map(|(NodeStatus { node_id, details, .. }, _)| {
            json!({
                "node_id": node_id,
                "version": details.as_ref().map(|details| &details.version),
                "feature_level_max": details.as_ref().map(|details| details.feature_level_max),
                "preserve_downgrade": details.as_ref().map(|details| details.preserve_downgrade),
            })
        });
        json!({ "feature_level": self.feature_level(), "next_step": self.next_step(), "nodes": nodes.collect::<Value>() })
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
        let nodes = Nodes((1..=3).map(|id| (node(1, id), Some(answer(id)))).collect());
        assert_eq!(nodes.problems(), ["node 2 does not reach node 3"]);
    }
}
