//! Shows the planned moves, and follows them until a change is complete.

use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use cirrus_client::v1::{Move, NodeState, Plan, Split};
use cirrus_client::{Client, ClientError};
use cirrus_proto::json::ToJson;
use cirrus_proto::{counted, json_object};
use indicatif::ProgressBar;
use serde_json::Value;

use crate::arguments::{ChangeOptions, Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often to print the progress if there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Prints the plan. With `waits`, first waits until all moves, splits, drains and removals are
/// complete.
pub(super) async fn run(global: &Global, waits: bool) -> Outcome {
    let client = global.client().await?;
    if waits {
        wait(global, &client, |plan| Ok(pending_work(plan))).await?;
    }

    let plan = current(&client).await?;
    match global.output {
        Format::Json => output::json(&plan.to_json())?,
        Format::Table => print(&plan)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Asks the cluster for its plan.
pub(in crate::commands) async fn current(client: &Client) -> Result<Plan, ClientError> {
    let answer = client.admin().get_plan().await?;
    Ok(answer.plan.unwrap_or_default())
}

/// Describes the work that is left, or returns `None` if all changes are complete.
fn pending_work(plan: &Plan) -> Option<String> {
    let is_empty = plan.moves.is_empty() && plan.splits.is_empty();
    // An incomplete plan may lack some moves.
    if !is_empty || plan.incomplete {
        return Some(remaining(plan));
    }

    // After its last move, a node is not safe to stop until every shard's leader has confirmed that
    // the shard does without the node.
    for &node_id in plan.nodes.keys() {
        match plan.get_nodes(node_id) {
            Some(NodeState::Draining) => {
                return Some(format!("waiting for node {node_id} to be drained"));
            }
            Some(NodeState::Removing) => {
                return Some(format!("waiting for node {node_id} to be removed"));
            }
            _ => {}
        }
    }
    None
}

/// A change to one node, which the cluster has accepted.
pub(super) struct Change {
    pub(super) node_id: u64,
    pub(super) goal: Goal,
    pub(super) plan: Plan,
    /// The command line, if the node has yet to be started.
    pub(super) command: Option<String>,
}

/// The state that a node must reach for a change to be complete.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Active,
    Drained,
    Removed,
}

impl Change {
    /// Prints the plan and, unless the options say otherwise, waits until the change is complete.
    pub(super) async fn follow(
        &self,
        global: &Global,
        client: &Client,
        options: ChangeOptions,
    ) -> Outcome {
        match global.output {
            Format::Json => output::json(&self.object(options))?,
            Format::Table => self.print()?,
        }

        let mut obstacles = Vec::new();
        if options.waits() {
            if global.output == Format::Table && self.command.is_some() {
                output::line(format!("Waiting for node {} to start.", self.node_id))?;
            }
            let last_plan = wait(global, client, |plan| self.pending(plan)).await?;
            obstacles = last_plan.obstacles;
        }

        conclude(global, options, &self.result_text(&obstacles))?;
        Ok(ExitCode::SUCCESS)
    }

    fn object(&self, options: ChangeOptions) -> Value {
        json_object!(self {
            node_id,
            command,
            dry_run: options.dry_run,
            plan
        })
    }

    fn print(&self) -> io::Result<()> {
        let node_id = self.node_id;
        if let Some(command) = &self.command {
            output::line(format!(
                "Start node {node_id} with an empty data directory:\n\n  {command}\n"
            ))?;
        }
        print(&self.plan)?;
        if self.goal == Goal::Removed {
            output::line(format!(
                "When the change is complete, node {node_id} is removed permanently, and its id \
                 cannot be used again."
            ))?;
        }
        Ok(())
    }

    /// Describes the complete change. `obstacles` are those of the last plan.
    fn result_text(&self, obstacles: &[String]) -> String {
        let node_id = self.node_id;
        match self.goal {
            Goal::Active if obstacles.is_empty() => {
                format!("Node {node_id} is active, and has its share of the data.")
            }
            Goal::Active => format!(
                "Node {node_id} is active, but may not have its share of the data: {}.",
                obstacles.join("; ")
            ),
            Goal::Drained => format!("Node {node_id} is drained. It is safe to stop it."),
            Goal::Removed => format!(
                "Node {node_id} is removed. Stop it if it still runs, and delete its data \
                 directory."
            ),
        }
    }

    /// Returns what is left to do, or `None` if the change is complete. Fails if the node's state
    /// shows that the change was reversed.
    fn pending(&self, plan: &Plan) -> Result<Option<String>, CommandError> {
        let node_id = self.node_id;
        let state = plan.get_nodes(node_id);
        if state.is_none() && self.goal == Goal::Active {
            return Ok(Some(format!("waiting for node {node_id} to start")));
        }
        // The answering node may be cut off, and may not know the latest changes.
        if plan.incomplete {
            return Ok(Some(remaining(plan)));
        }
        // The node was to leave, and is gone.
        let Some(state) = state else {
            return Ok(None);
        };

        let should_leave = self.goal != Goal::Active;
        if state.is_leaving() != should_leave {
            return Err(CommandError::local(format!(
                "another operation changed the state of node {node_id} to {}; see `cirrus cluster \
                 events`",
                state.name()
            )));
        }

        let is_complete = match self.goal {
            // No moves are planned for a silent node, although it may lack its share.
            Goal::Active if plan.silent_node_ids.contains(&node_id) => {
                return Ok(Some(format!("waiting for node {node_id} to answer")));
            }
            // The moves of a new shard are only planned after its split.
            Goal::Active if !plan.splits.is_empty() && plan.obstacles.is_empty() => false,
            Goal::Active => plan.moves.iter().all(|step| step.to_node_id != node_id),
            Goal::Drained => state == NodeState::Drained,
            // The plan still lists the node.
            Goal::Removed => false,
        };
        if is_complete {
            Ok(None)
        } else {
            Ok(Some(remaining(plan)))
        }
    }
}

/// Prints the last line about a change: its `result`, if the command has waited for it.
pub(super) fn conclude(global: &Global, options: ChangeOptions, result: &str) -> io::Result<()> {
    match global.output {
        Format::Json => Ok(()),
        Format::Table if options.dry_run => {
            output::line("This was a dry run: nothing has changed.")
        }
        Format::Table if options.no_wait => {
            output::line("The change continues in the background: see `cirrus cluster plan`.")
        }
        Format::Table => output::line(result),
    }
}

/// Asks for the plan again and again, and shows what `pending` says is left to do. Returns the
/// first plan for which that is `None`.
pub(in crate::commands) async fn wait(
    global: &Global,
    client: &Client,
    pending: impl Fn(&Plan) -> Result<Option<String>, CommandError>,
) -> Result<Plan, CommandError> {
    let spinner = ProgressBar::new_spinner();
    let mut printed_at = Instant::now();
    let mut printed_obstacles: Vec<String> = Vec::new();
    loop {
        let plan = current(client).await.map_err(stopped_waiting)?;
        let Some(mut progress) = pending(&plan)? else {
            return Ok(plan);
        };
        for obstacle in &plan.obstacles {
            progress.push_str(&format!("; {obstacle}"));
        }

        // Without a terminal, the spinner is hidden, and occasional lines show the progress.
        let prints_lines = spinner.is_hidden() && global.output == Format::Table;
        let has_new_obstacles = plan.obstacles != printed_obstacles;
        if prints_lines && (has_new_obstacles || printed_at.elapsed() >= LINE_INTERVAL) {
            printed_at = Instant::now();
            printed_obstacles = plan.obstacles;
            output::explain(&progress);
        }

        spinner.set_message(progress);
        spinner.tick();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Adds a note to an error: the command has stopped waiting, but the change continues.
fn stopped_waiting(error: ClientError) -> CommandError {
    CommandError::from(error).map_message(|message| {
        format!(
            "{message}. The change continues in the background; follow it with `cirrus cluster \
             plan --wait`"
        )
    })
}

/// Returns a text such as "2 moves with 1.5 GB to go, about 30s".
pub(in crate::commands) fn remaining(plan: &Plan) -> String {
    let bytes = plan
        .moves
        .iter()
        .map(|step| step.bytes)
        .fold(0, u64::saturating_add);
    let moves = format!(
        "{} with {}",
        counted(plan.moves.len(), "move"),
        output::size(bytes)
    );
    let splits = counted(plan.splits.len(), "split");

    let work = if plan.splits.is_empty() {
        moves
    } else if plan.moves.is_empty() {
        splits
    } else {
        format!("{splits} and {moves}")
    };
    let time = humantime::format_duration(Duration::from_secs(plan.seconds_left));
    format!("{work} to go, about {time}")
}

pub(super) fn print(plan: &Plan) -> io::Result<()> {
    if !plan.splits.is_empty() {
        let header = ["SHARD", "NEW SHARD", "ITS SLOTS", "STATE", "REASON"];
        output::line(output::rows_text(header, plan.splits.iter().map(split_row)) + "\n")?;
    }
    if !plan.moves.is_empty() {
        let header = ["SHARD", "FROM", "TO", "DATA", "STATE", "REASON"];
        output::line(output::rows_text(header, plan.moves.iter().map(move_row)) + "\n")?;
    }

    if plan.moves.is_empty() && plan.splits.is_empty() {
        output::line("No moves are planned.")?;
    } else {
        output::line(format!("{}.", remaining(plan)))?;
    }

    for (node_id, address) in &plan.expected_nodes {
        output::line(format!(
            "Node {node_id} is expected at {}, and has not joined yet.",
            output::on_one_line(address)
        ))?;
    }
    for obstacle in &plan.obstacles {
        output::line(format!("warning: {obstacle}"))?;
    }
    Ok(())
}

fn split_row(split: &Split) -> [String; 5] {
    let state = if split.running { "running" } else { "planned" };
    [
        split.shard_id.to_string(),
        split.new_shard_id.to_string(),
        split.slots.unwrap_or_default().to_string(),
        state.to_owned(),
        output::on_one_line(&split.reason),
    ]
}

fn move_row(step: &Move) -> [String; 6] {
    let state = if step.running { "running" } else { "planned" };
    [
        step.shard_id.to_string(),
        // If a shard only gains or loses a replica, the other end is node 0.
        output::number_or(step.from_node_id, "-"),
        output::number_or(step.to_node_id, "-"),
        output::size(step.bytes),
        state.to_owned(),
        output::on_one_line(&step.reason),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a plan without moves, in which node 3 has this state.
    fn plan_with_third_node(state: NodeState) -> Plan {
        let mut plan = Plan::default();
        plan.insert_nodes(1, NodeState::Active);
        plan.insert_nodes(2, NodeState::Active);
        plan.insert_nodes(3, state);
        plan
    }

    #[test]
    fn waiting_continues_after_the_last_move_until_the_node_has_left() {
        let draining = pending_work(&plan_with_third_node(NodeState::Draining));
        assert_eq!(draining.unwrap(), "waiting for node 3 to be drained");

        let removing = pending_work(&plan_with_third_node(NodeState::Removing));
        assert_eq!(removing.unwrap(), "waiting for node 3 to be removed");
    }

    #[test]
    fn a_node_whose_state_is_settled_does_not_prolong_the_wait() {
        for state in [NodeState::Active, NodeState::Drained, NodeState::Dead] {
            let pending = pending_work(&plan_with_third_node(state));
            assert_eq!(pending, None, "{state:?}");
        }
    }
}
