//! `cirrus upgrade`: runs, checks, shows and finalizes an upgrade.

mod plan;
mod roll;

use cirrus_client::Client;
use cirrus_client::v1::NodeStatus;
use cirrus_diagnosis::NodeReports;
use cirrus_proto::feature_level;
use cirrus_proto::json::array;
use serde_json::{Value, json};

use super::node_reports::ask_cluster;
use crate::arguments::{Format, Global, UpgradeCommand};
use crate::failure::{CommandError, Outcome, success_if};
use crate::output;
use crate::version::VERSION;

const FINALIZE_REMINDER: &str = "You can still downgrade by one minor version. To give that up and \
                                 switch on the new features: `cirrus upgrade finalize`.";

pub(crate) async fn run(global: &Global, command: UpgradeCommand) -> Outcome {
    let client = global.client().await?;
    match command {
        UpgradeCommand::Run(arguments) => roll::run(global.output, &client, arguments).await,
        UpgradeCommand::Check => check(global.output, &client).await,
        UpgradeCommand::Status => status(global.output, &client).await,
        UpgradeCommand::Finalize => finalize(global.output, &client).await,
    }
}

/// Says whether any one node can be restarted with this program now. The exit status is 1 if not.
async fn check(format: Format, client: &Client) -> Outcome {
    let reports = NodeReports::after_catch_up(|| ask_cluster(client)).await?;
    let mut problems = Vec::from_iter(feature_level::incompatibility(reports.feature_level()));
    problems.extend(reports.problems());
    problems.extend(reports.unfit_command_line());
    problems.extend(downtime_warning(&reports));

    let text = if problems.is_empty() {
        format!("You can restart one node with version {VERSION} now.")
    } else {
        format!("Do not restart a node now:\n- {}", problems.join("\n- "))
    };
    let object = json!({ "version": VERSION, "problems": problems });
    output::text_or_json(format, &text, &object)?;
    Ok(success_if(problems.is_empty()))
}

fn downtime_warning(reports: &NodeReports) -> Option<String> {
    let shard_id = reports.shard_with_few_voters()?;
    Some(format!(
        "shard {shard_id} has fewer than three voters, and would be unavailable while a node \
         restarts"
    ))
}

async fn status(format: Format, client: &Client) -> Outcome {
    let reports = ask_cluster(client).await?;
    let level = reports.feature_level();
    let next_step = next_step(&reports);

    let rows = reports.members().iter().map(|member| row(&reports, member));
    let table = output::rows_text(["NODE", "VERSION", "HIGHEST LEVEL"], rows);
    let text = format!("{table}\nThe cluster is at feature level {level}. {next_step}");

    let object = json!({
        "feature_level": level,
        "next_step": next_step,
        "nodes": array(reports.members(), |member| object(&reports, member)),
    });
    output::conclude(format, &text, &object)
}

fn row(reports: &NodeReports, member: &NodeStatus) -> Vec<String> {
    let node_id = member.node_id.to_string();
    match reports.details(member.node_id) {
        Some(details) => vec![
            node_id,
            details.version,
            details.feature_level_max.to_string(),
        ],
        None => vec![node_id, "unknown".to_owned()],
    }
}

fn object(reports: &NodeReports, member: &NodeStatus) -> Value {
    let details = reports.details(member.node_id);
    let details = details.as_ref();
    json!({
        "node_id": member.node_id,
        "version": details.map(|details| &details.version),
        "feature_level_max": details.map(|details| details.feature_level_max),
    })
}

async fn finalize(format: Format, client: &Client) -> Outcome {
    // A node of the previous version would report its own highest level as final.
    if let Some(step) = missing_upgrade(&ask_cluster(client).await?) {
        return Err(CommandError::local(format!(
            "the upgrade cannot be finalized yet. {step}"
        )));
    }

    let level = client.admin().finalize_upgrade().await?.feature_level;
    let text = format!("The cluster is at feature level {level}.");
    output::conclude(format, &text, &json!({ "feature_level": level }))
}

/// Says what to do about the next node that keeps the feature level from rising. A node that does
/// not answer comes first, since no other one may be restarted meanwhile.
fn missing_upgrade(reports: &NodeReports) -> Option<String> {
    let mut outdated_id = None;
    for member in reports.members() {
        let node_id = member.node_id;
        let Some(details) = reports.details(node_id) else {
            return Some(format!(
                "Node {node_id} does not answer: start it, or an empty node with its id."
            ));
        };
        if details.feature_level_max < feature_level::MIN {
            return Some(format!(
                "Node {node_id} is too old for a rolling upgrade: stop all such nodes, and start \
                 them with version {VERSION}."
            ));
        }
        if details.feature_level_max < feature_level::MAX {
            outdated_id.get_or_insert(node_id);
        }
    }

    Some(format!(
        "Node {} runs an older version: install version {VERSION}, and run `cirrus upgrade run`.",
        outdated_id?
    ))
}

fn next_step(reports: &NodeReports) -> String {
    if let Some(step) = missing_upgrade(reports) {
        return step;
    }
    if reports.feature_level() < feature_level::MAX {
        return FINALIZE_REMINDER.to_owned();
    }

    let members = reports.members().iter();
    let mut all_details = members.filter_map(|member| reports.details(member.node_id));
    if all_details.any(|details| details.version != VERSION) {
        return "Not all nodes run this program's version.".to_owned();
    }
    "The upgrade is complete.".to_owned()
}
