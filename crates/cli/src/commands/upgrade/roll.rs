//! `cirrus upgrade run`: restarts one node after the other with its installed program.
//!
//! The cluster stores nothing about a roll. If this command ends, no further node restarts, and the
//! command can simply be run again.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{NodeDetails, NodeStatus};
use cirrus_diagnosis::NodeReports;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::{counted, feature_level};
use serde_json::json;
use tokio::time::Instant;

use super::FINALIZE_REMINDER;
use super::plan::{Plan, Step, request_restart};
use crate::arguments::{Format, UpgradeRunArgs};
use crate::commands::node_reports::{ask_cluster, ask_cluster_patiently, ask_members};
use crate::failure::{CommandError, Outcome};
use crate::output;

const POLL: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(300));
/// A wait is only explained once it has lasted this long. A healthy restart takes less, with its
/// pause for load balancers, and passes through states that would look alarming.
const EXPLAINED_AFTER: Duration = Duration::from_secs(10);

/// The result of looking once whether a wait is over.
enum Progress {
    Done,
    /// With the reason.
    Waiting(String),
}

impl Progress {
    /// A wait is over when no obstacles are left.
    fn of(obstacles: &[String]) -> Progress {
        if obstacles.is_empty() {
            Progress::Done
        } else {
            Progress::Waiting(obstacles.join("; "))
        }
    }
}

/// A roll that is under way.
struct Roll<'a> {
    client: &'a Client,
    format: Format,
    /// The limit for each wait.
    wait: Duration,
    members: &'a [NodeStatus],
    /// The nodes that have been restarted, with the number of their starts afterwards.
    restarted: BTreeMap<u64, u64>,
}

pub(super) async fn run(format: Format, client: &Client, arguments: UpgradeRunArgs) -> Outcome {
    let reports = ask_cluster_patiently(client).await?;
    let plan = Plan::make(client, &reports)
        .await
        .map_err(|error| error.map_message(|cause| format!("{cause}. No node was restarted")))?;

    let mut roll = Roll {
        client,
        format,
        wait: Duration::from_millis(arguments.wait),
        members: reports.members(),
        restarted: BTreeMap::new(),
    };
    roll.announce(&plan, &reports);
    for (step, number) in plan.steps.iter().zip(1..) {
        let label = format!("[{number}/{}] Node {}", plan.steps.len(), step.node_id());
        if let Err(error) = roll.take_step(step, &plan.version, &label).await {
            return Err(roll.halt(step, error));
        }
    }
    roll.conclude(&plan).await
}

impl Roll<'_> {
    fn announce(&self, plan: &Plan<'_>, reports: &NodeReports) {
        self.say(format!(
            "Restarting {} with version {}, one at a time.",
            counted(plan.steps.len(), "node"),
            plan.version
        ));
        if let Some(shard_id) = reports.shard_with_few_voters() {
            self.say(format!(
                "Shard {shard_id} has fewer than three voters, so it pauses during their restarts."
            ));
        }
    }

    /// Restarts one node, and waits until it serves with `version`.
    async fn take_step(
        &mut self,
        step: &Step<'_>,
        version: &str,
        label: &str,
    ) -> Result<(), CommandError> {
        self.begin_restart(step).await?;
        self.say(format!("{label} restarts."));
        let began = Instant::now();

        let details = self.wait_until_back(step).await?;
        if details.version != version {
            return Err(CommandError::local(format!(
                "the node restarted with version {} instead of {version}",
                details.version
            )));
        }

        self.restarted.insert(step.node_id(), details.starts);
        self.say(format!(
            "{label} runs version {version}, and has caught up after {:.1} s.",
            began.elapsed().as_secs_f64()
        ));
        Ok(())
    }

    /// Waits until the cluster can spare the node. The node then has the stop lease, and has begun
    /// to restart.
    async fn begin_restart(&self, step: &Step<'_>) -> Result<(), CommandError> {
        self.wait_until(async || {
            let reports = self.ask_nodes().await?;
            self.check_restarted_nodes(&reports)?;

            // A large cluster could spare the next node, too, but the new program may be at fault.
            let mut restarted_ids = self.restarted.keys();
            if let Some(problem) = restarted_ids.find_map(|id| reports.problem_of(*id)) {
                return Ok(Progress::Waiting(problem));
            }

            Ok(Progress::of(&request_restart(self.client, step).await?))
        })
        .await
    }

    /// Waits until a new process of the node is ready, and has caught up. Returns its details.
    async fn wait_until_back(&self, step: &Step<'_>) -> Result<NodeDetails, CommandError> {
        let node_id = step.node_id();
        let mut returned = NodeDetails::default();
        self.wait_until(async || {
            let reports = self.ask_nodes().await?;
            returned = reports.details(node_id).unwrap_or_default();
            if returned.starts > step.details.starts + 1 {
                return Err(restarted_again(node_id));
            }

            if let Some(problem) = reports.problem_of(node_id) {
                return Ok(Progress::Waiting(problem));
            }
            if returned.starts == step.details.starts {
                return Ok(Progress::Waiting(format!(
                    "node {node_id} has not restarted yet, and still runs version {}",
                    returned.version
                )));
            }
            Ok(Progress::Done)
        })
        .await?;
        Ok(returned)
    }

    /// Fails if a node has started once more since this roll restarted it. It has probably crashed,
    /// and its new program or configuration should not spread.
    fn check_restarted_nodes(&self, reports: &NodeReports) -> Result<(), CommandError> {
        for (&node_id, &starts) in &self.restarted {
            let details = reports.details(node_id);
            if details.is_some_and(|details| details.starts != starts) {
                return Err(restarted_again(node_id));
            }
        }
        Ok(())
    }

    async fn ask_nodes(&self) -> Result<NodeReports, CommandError> {
        // A node may return at another address. But while a lone node restarts, nobody can tell.
        let ask = || async {
            match ask_cluster(self.client).await {
                Ok(reports) => Ok(reports),
                Err(_no_members) => Ok(ask_members(self.client, self.members).await),
            }
        };
        NodeReports::after_catch_up(ask).await
    }

    /// Looks until the wait is over, and shows its reasons. Fails with the last reason at the
    /// limit.
    async fn wait_until(
        &self,
        mut look: impl AsyncFnMut() -> Result<Progress, CommandError>,
    ) -> Result<(), CommandError> {
        let began = Instant::now();
        let mut retries = POLL.start_for(self.wait);
        let mut explained = String::new();
        while let Progress::Waiting(reason) = look().await? {
            if !retries.can_retry() {
                return Err(CommandError::local(format!(
                    "timed out after {} s: {reason}",
                    began.elapsed().as_secs()
                )));
            }
            if reason != explained && began.elapsed() >= EXPLAINED_AFTER {
                self.say(format!("      Waiting: {}", output::on_one_line(&reason)));
                explained = reason;
            }
            retries.pause().await;
        }
        Ok(())
    }

    /// Returns the error with which the roll ends at this step.
    fn halt(&self, step: &Step<'_>, error: CommandError) -> CommandError {
        let done = counted(self.restarted.len(), "node");
        error.map_message(|cause| {
            format!(
                "halted at node {}, after restarting {done}: {cause}. No more nodes will be \
                 restarted. Fix the cause, start any node that is down, and run this command again",
                step.node_id()
            )
        })
    }

    /// Checks that the nodes are still as their restarts have left them, and prints the result.
    async fn conclude(&self, plan: &Plan<'_>) -> Outcome {
        let mut level = feature_level::UNKNOWN;
        let settled = self.wait_until(async || {
            let reports = self.ask_nodes().await?;
            self.check_restarted_nodes(&reports)?;
            check_versions(&reports, &plan.version)?;
            level = reports.feature_level();

            Ok(Progress::of(&reports.problems()))
        });
        settled.await.map_err(|error| {
            error.map_message(|cause| format!("the restarts are done, but {cause}"))
        })?;

        let can_finalize = level < plan.feature_level_max;
        let mut text = format!("All nodes run version {}.", plan.version);
        if can_finalize {
            text = format!("{text} {FINALIZE_REMINDER}");
        }
        let object = json!({
            "version": plan.version,
            "restarted_node_ids": Vec::from_iter(self.restarted.keys()),
            "feature_level": level,
            "can_finalize": can_finalize,
        });
        output::conclude(self.format, &text, &object)
    }

    /// Shows progress to people. For programs, standard error has only the error.
    fn say(&self, text: String) {
        if self.format == Format::Table {
            output::explain(text);
        }
    }
}

/// Fails if a node runs another version, for example because it has joined during the roll.
fn check_versions(reports: &NodeReports, version: &str) -> Result<(), CommandError> {
    for member in reports.members() {
        if let Some(details) = reports.details(member.node_id)
            && details.version != version
        {
            return Err(CommandError::local(format!(
                "node {} runs version {} instead of {version}; install the same version on all \
                 machines, and run this command again",
                member.node_id, details.version
            )));
        }
    }
    Ok(())
}

fn restarted_again(node_id: u64) -> CommandError {
    CommandError::local(format!(
        "node {node_id} restarted again unexpectedly, and may have crashed; see its log"
    ))
}
