//! Shows the planned moves, and follows them until a change is complete.

use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use cirrus_client::Client;
use cirrus_client::v1::{Move, NodeState, Plan, Split};
use cirrus_proto::counted;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::arguments::{ChangeOptions, Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often to print the progress if there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn run(global: &Global, waits: bool) -> Outcome {
    let client = global.client().await?;
    if waits {
        wait(global, &client, |plan| {
            Ok(
                (!plan.moves.is_empty() || !plan.splits.is_empty() || plan.incomplete)
                    .then(|| remaining(plan)),
            )
        })
        .await?;
    }
    let plan = client.admin().get_plan().await?.plan.unwrap_or_default();
    match global.output {
        Format::Json => output::json(&object(&plan))?,
        Format::Table => print(&plan)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// A change to one node, which the cluster has accepted.
pub(super) struct Change {
    pub(super) node_id: u64,
    /// The node's state at the end. `None`: it is removed.
    pub(super) goal: Option<NodeState>,
    pub(super) plan: Plan,
    /// The command line, if the node has yet to be started.
    pub(super) command: Option<String>,
}

impl Change {
    /// Prints the plan and, unless the options say otherwise, waits until the change is complete.
    pub(super) async fn follow(
        &self,
        global: &Global,
        client: &Client,
        options: ChangeOptions,
    ) -> Outcome {
        let node_id = self.node_id;
        if global.output == Format::Json {
            output::json(
                &json!({ "node_id": node_id, "command": self.command, "dry_run": options.dry_run, "plan": object(&self.plan) }),
            )?;
        } else {
            if let Some(command) = &self.command {
                output::line(format!(
                    "Start node {node_id} with an empty data directory:\n\n  {command}\n"
                ))?;
            }
            print(&self.plan)?;
            if self.goal.is_none() {
                output::line(format!(
                    "In the end, node {node_id} is shut out for good, and its id cannot be used \
                     again."
                ))?;
            }
        }
        let mut obstacles = Vec::new();
        if options.waits() {
            if global.output == Format::Table && self.command.is_some() {
                output::line(format!("Waiting for node {node_id} to start."))?;
            }
            obstacles = wait(global, client, |plan| self.pending(plan))
                .await?
                .obstacles;
        }
        let result = match self.goal {
            Some(NodeState::Active) if !obstacles.is_empty() => {
                format!(
                    "Node {node_id} is active, but may not have its share of the data: {}.",
                    obstacles.join("; ")
                )
            }
            Some(NodeState::Active) => {
                format!("Node {node_id} is active, and has its share of the data.")
            }
            Some(_) => format!("Node {node_id} is drained. It is safe to stop it."),
            None => format!(
                "Node {node_id} is removed. Stop it if it still runs, and delete its data \
                 directory."
            ),
        };
        conclude(global, options, &result)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Returns what is left to do, or `None` if the change is complete.
    fn pending(&self, plan: &Plan) -> Result<Option<String>, CommandError> {
        let node_id = self.node_id;
        let state = plan.get_nodes(self.node_id);
        let joins = self.goal == Some(NodeState::Active);
        let is_complete = match state {
            None if joins => return Ok(Some(format!("waiting for node {node_id} to start"))),
            // The answering node may be cut off, and may not know the latest changes.
            _ if plan.incomplete => false,
            None => true,
            Some(state) if state.is_leaving() == joins => {
                return Err(CommandError::local(format!(
                    "node {node_id} is {} now: see `cirrus cluster events`",
                    state.name()
                )));
            }
            Some(_) if joins && plan.silent_node_ids.contains(&node_id) => {
                return Ok(Some(format!("waiting for node {node_id} to answer")));
            }
            Some(_) if joins => plan.moves.iter().all(|next| next.to_node_id != node_id),
            state => state == self.goal,
        };
        Ok((!is_complete).then(|| remaining(plan)))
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
            output::line("The cluster goes on by itself: see `cirrus cluster plan`.")
        }
        Format::Table => output::line(result),
    }
}

/// Shows what `pending` returns, until that is `None`. Returns the last plan.
pub(in crate::commands) async fn wait(
    global: &Global,
    client: &Client,
    pending: impl Fn(&Plan) -> Result<Option<String>, CommandError>,
) -> Result<Plan, CommandError> {
    let spinner = ProgressBar::new_spinner();
    let mut printed = Instant::now();
    let mut printed_obstacles = Vec::new();
    let unwatched = |message| {
        format!("{message}. The cluster goes on by itself: `cirrus cluster plan --wait` follows it")
    };
    loop {
        let answer = client
            .admin()
            .get_plan()
            .await
            .map_err(|error| CommandError::from(error).map_message(unwatched))?;
        let plan = answer.plan.unwrap_or_default();
        let Some(progress) = pending(&plan)? else {
            return Ok(plan);
        };
        let progress = [&[progress][..], &plan.obstacles].concat().join("; ");
        let is_due = printed.elapsed() >= LINE_INTERVAL || plan.obstacles != printed_obstacles;
        if spinner.is_hidden() && global.output == Format::Table && is_due {
            printed = Instant::now();
            printed_obstacles = plan.obstacles;
            output::explain(&progress);
        }
        spinner.set_message(progress);
        spinner.tick();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(in crate::commands) fn remaining(plan: &Plan) -> String {
    let bytes = plan
        .moves
        .iter()
        .map(|next| next.bytes)
        .fold(0, u64::saturating_add);
    let time = humantime::format_duration(Duration::from_secs(plan.seconds_left));
    let moves = format!(
        "{} with {}",
        counted(plan.moves.len(), "move"),
        output::size(bytes)
    );
    let splits = counted(plan.splits.len(), "split");
    match (plan.splits.is_empty(), plan.moves.is_empty()) {
        (true, _) => format!("{moves} to go, about {time}"),
        (false, true) => format!("{splits} to go, about {time}"),
        (false, false) => format!("{splits} and {moves} to go, about {time}"),
    }
}

pub(super) fn print(plan: &Plan) -> io::Result<()> {
    let state = |running| if running { "running" } else { "planned" }.to_owned();
    if !plan.splits.is_empty() {
        let row = |next: &Split| {
            let slots = next.slots.unwrap_or_default().to_string();
            let reason = output::on_one_line(&next.reason);
            [
                next.shard_id.to_string(),
                next.new_shard_id.to_string(),
                slots,
                state(next.running),
                reason,
            ]
        };
        output::print_table(
            output::table(["SHARD", "NEW SHARD", "ITS SLOTS", "STATE", "REASON"])
                .add_rows(plan.splits.iter().map(row)),
        )?;
        output::line("")?;
    }
    if !plan.moves.is_empty() {
        let node = |id: u64| {
            if id == 0 {
                "-".to_owned()
            } else {
                id.to_string()
            }
        };
        let row = |next: &Move| {
            [
                next.shard_id.to_string(),
                node(next.from_node_id),
                node(next.to_node_id),
                output::size(next.bytes),
                state(next.running),
                output::on_one_line(&next.reason),
            ]
        };
        output::print_table(
            output::table(["SHARD", "FROM", "TO", "DATA", "STATE", "REASON"])
                .add_rows(plan.moves.iter().map(row)),
        )?;
        output::line("")?;
    }
    match plan.moves.is_empty() && plan.splits.is_empty() {
        true => output::line("No moves are planned.")?,
        false => output::line(format!("{}.", remaining(plan)))?,
    }
    for (node_id, address) in &plan.expected_nodes {
        output::line(format!(
            "Node {node_id} is expected at {}, and has not joined yet.",
            output::on_one_line(address)
        ))?;
    }
    plan.obstacles
        .iter()
        .try_for_each(|obstacle| output::line(format!("warning: {obstacle}")))
}

pub(super) fn object(plan: &Plan) -> Value {
    let moves = plan.moves.iter().map(|next| {
        json!({
            "shard_id": next.shard_id,
            "from_node_id": next.from_node_id,
            "to_node_id": next.to_node_id,
            "bytes": next.bytes,
            "running": next.running,
            "reason": next.reason,
        })
    });
    let splits = plan.splits.iter().map(|next| {
        json!({
            "shard_id": next.shard_id,
            "new_shard_id": next.new_shard_id,
            "slots": next.slots.map(|slots| json!({ "first": slots.first, "last": slots.last })),
            "running": next.running,
            "reason": next.reason,
        })
    });
    let moves = moves.collect::<Value>();
    let splits = splits.collect::<Value>();
    json!({ "moves": moves, "splits": splits, "seconds_left": plan.seconds_left, "obstacles": plan.obstacles, "expected_nodes": plan.expected_nodes })
}
