//! `cirrus cluster`: creates a cluster, and changes its nodes and settings.

mod add;
pub(super) mod init;
pub(super) mod plan;
pub(super) mod settings;
mod split;
mod stop;
mod verify;

use std::process::ExitCode;

use cirrus_client::v1::{DrainNodeRequest, PauseMovesRequest, RemoveNodeRequest};
use cirrus_proto::json::ToJson;
use cirrus_proto::json_object;
use cirrus_proto::routing::slot;
use serde_json::json;

use self::plan::{Change, Goal};
use super::status;
use crate::arguments::{ChangeOptions, ClusterCommand, Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, OUTDATED};

pub(crate) async fn run(global: &Global, command: ClusterCommand) -> Outcome {
    match command {
        ClusterCommand::Init { founders, wait } => init::run(global, &founders, wait).await,
        ClusterCommand::Add(arguments) => add::run(global, arguments).await,
        // Cancelling a removal is the same as cancelling a drain: the node becomes active again.
        ClusterCommand::Drain {
            node,
            cancel,
            accept_fewer_replicas,
            options,
        }
        | ClusterCommand::Remove {
            node,
            cancel: cancel @ true,
            accept_fewer_replicas,
            options,
        } => {
            let request = DrainNodeRequest {
                node_id: node,
                dry_run: options.dry_run,
                accept_fewer_replicas,
                cancel,
            };
            drain(global, request, options).await
        }
        ClusterCommand::Remove {
            node,
            cancel: false,
            accept_fewer_replicas,
            options,
        } => {
            let request = RemoveNodeRequest {
                node_id: node,
                dry_run: options.dry_run,
                accept_fewer_replicas,
                ..Default::default()
            };
            remove(global, request, options).await
        }
        ClusterCommand::Replace {
            node,
            with,
            options,
        } => {
            let request = RemoveNodeRequest {
                node_id: node,
                dry_run: options.dry_run,
                replacement_node_id: with,
                ..Default::default()
            };
            remove(global, request, options).await
        }
        ClusterCommand::Split(arguments) => split::run(global, arguments).await,
        ClusterCommand::Plan { wait } => plan::run(global, wait).await,
        ClusterCommand::Locate { key } => locate(global, key.as_encoded_bytes()).await,
        ClusterCommand::Events { limit } => events(global, limit).await,
        ClusterCommand::Pause => pause_moves(global, PauseMovesRequest { resume: false }).await,
        ClusterCommand::Resume => pause_moves(global, PauseMovesRequest { resume: true }).await,
        ClusterCommand::Stop { yes } => stop::run(global, yes).await,
        ClusterCommand::Lift { incident } => lift(global, &incident).await,
        ClusterCommand::Settings { command } => settings::run(global, command).await,
        ClusterCommand::Verify(arguments) => verify::run(global, arguments).await,
    }
}

async fn drain(global: &Global, request: DrainNodeRequest, options: ChangeOptions) -> Outcome {
    let client = global.client().await?;
    let answer = client.admin().drain_node(request).await?;

    let goal = if request.cancel {
        Goal::Active
    } else {
        Goal::Drained
    };
    let change = Change {
        node_id: request.node_id,
        goal,
        plan: answer.plan.unwrap_or_default(),
        command: None,
    };
    change.follow(global, &client, options).await
}

async fn remove(global: &Global, request: RemoveNodeRequest, options: ChangeOptions) -> Outcome {
    let client = global.client().await?;
    let node_id = request.node_id;
    let answer = client.admin().remove_node(request).await?;

    let change = Change {
        node_id,
        goal: Goal::Removed,
        plan: answer.plan.unwrap_or_default(),
        command: None,
    };
    change.follow(global, &client, options).await
}

/// Prints a key's slot and shard, and the nodes that hold it.
async fn locate(global: &Global, key: &[u8]) -> Outcome {
    let shards = global.client().await?.admin().status().await?.shards;
    let slot = slot(key);
    let shard = shards
        .iter()
        .find(|shard| shard.slots.iter().any(|slots| slots.has_key(key)))
        .ok_or_else(|| {
            CommandError::local(
                "the node has not loaded the cluster's shard map yet; retry the command",
            )
        })?;

    let row = [
        slot.to_string(),
        shard.shard_id.to_string(),
        output::number_or(shard.leader_node_id, "none"),
        status::node_ids(&shard.voters),
    ];
    let text = output::rows_text(["SLOT", "SHARD", "LEADER", "VOTERS"], [row]);
    let object = json_object!(shard {
        slot: u32::from(slot),
        shard_id,
        leader_node_id,
        voters
    });
    output::conclude(global.output, &text, &object)
}

/// Prints the latest `limit` events, and says how many earlier ones the cluster has.
async fn events(global: &Global, limit: usize) -> Outcome {
    let answer = global.client().await?.admin().list_events().await?;
    if answer.may_be_outdated {
        output::explain(format!("warning: {OUTDATED}"));
    }

    let events = answer.events;
    let omitted = events.len().saturating_sub(limit);
    let latest = &events[omitted..];

    if global.output == Format::Json {
        output::json(&json!({ "events": latest.to_json(), "omitted": omitted }))?;
    } else {
        let mut table = output::table(["TIME", "EVENT"]);
        for event in latest {
            table.add_row([output::time(event.at_ms), output::on_one_line(&event.text)]);
        }
        output::print_table(&table)?;
        if omitted > 0 {
            let earlier = cirrus_proto::counted(omitted, "earlier event");
            output::explain(format!("--limit {} also shows {earlier}", events.len()));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Pauses or resumes moves and splits.
async fn pause_moves(global: &Global, request: PauseMovesRequest) -> Outcome {
    let resume = request.resume;
    let client = global.client().await?;
    client.admin().pause_moves(request).await?;

    let text = if resume {
        "Replicas move again."
    } else {
        "No further move or split starts until `cirrus cluster resume`, even if a node dies."
    };
    output::conclude(global.output, text, &json!({ "paused": !resume }))
}

async fn lift(global: &Global, incident: &str) -> Outcome {
    let client = global.client().await?;
    let answer = client.admin().lift_quarantine(incident).await?;
    let unreachable = answer.unreachable_node_ids;

    let mut text = format!("Lifted incident {incident}.");
    for node_id in &unreachable {
        text +=
            &format!("\nNode {node_id} does not answer. It lifts the incident when it is back.");
    }
    let object = json!({ "lifted": incident, "unreachable_node_ids": unreachable });
    output::conclude(global.output, &text, &object)
}
