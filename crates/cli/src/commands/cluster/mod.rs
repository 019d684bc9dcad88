//! `cirrus cluster`: creates a cluster, and changes its nodes and settings.

mod add;
pub(super) mod init;
pub(super) mod plan;
pub(super) mod settings;
mod split;
mod verify;

use std::process::ExitCode;

use cirrus_client::v1::{
    DrainNodeRequest, NodeState, PauseMovesRequest, RemoveNodeRequest, ShardStatus,
};
use cirrus_proto::routing::slot;
use serde_json::{Value, json};

use self::plan::Change;
use super::status;
use crate::arguments::{ChangeOptions, ClusterCommand, Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(crate) async fn run(global: &Global, command: ClusterCommand) -> Outcome {
    match command {
        ClusterCommand::Init { founders, wait } => init::run(global, &founders, wait).await,
        ClusterCommand::Add(args) => add::run(global, args).await,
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
            drain(
                global,
                DrainNodeRequest {
                    node_id: node,
                    dry_run: options.dry_run,
                    accept_fewer_replicas,
                    cancel,
                },
                options,
            )
            .await
        }
        ClusterCommand::Remove {
            node,
            cancel: false,
            accept_fewer_replicas,
            options,
        } => {
            remove(
                global,
                RemoveNodeRequest {
                    node_id: node,
                    accept_fewer_replicas,
                    ..Default::default()
                },
                options,
            )
            .await
        }
        ClusterCommand::Replace {
            node,
            with,
            options,
        } => {
            remove(
                global,
                RemoveNodeRequest {
                    node_id: node,
                    replacement_node_id: with,
                    ..Default::default()
                },
                options,
            )
            .await
        }
        ClusterCommand::Split(args) => split::run(global, args).await,
        ClusterCommand::Plan { wait } => plan::run(global, wait).await,
        ClusterCommand::Locate { key } => locate(global, key.as_encoded_bytes()).await,
        ClusterCommand::Events { limit } => events(global, limit).await,
        ClusterCommand::Pause => pause(global, false).await,
        ClusterCommand::Resume => pause(global, true).await,
        ClusterCommand::Lift { incident } => lift(global, &incident).await,
        ClusterCommand::Settings { command } => settings::run(global, command).await,
        ClusterCommand::Verify(args) => verify::run(global, args).await,
    }
}

async fn drain(global: &Global, request: DrainNodeRequest, options: ChangeOptions) -> Outcome {
    let client = global.client().await?;
    let plan = client
        .admin()
        .drain_node(request)
        .await?
        .plan
        .unwrap_or_default();
    let goal = if request.cancel {
        NodeState::Active
    } else {
        NodeState::Drained
    };
    Change {
        node_id: request.node_id,
        goal: Some(goal),
        plan,
        command: None,
    }
    .follow(global, &client, options)
    .await
}

async fn remove(global: &Global, request: RemoveNodeRequest, options: ChangeOptions) -> Outcome {
    let client = global.client().await?;
    let plan = client
        .admin()
        .remove_node(RemoveNodeRequest {
            dry_run: options.dry_run,
            ..request
        })
        .await?
        .plan
        .unwrap_or_default();
    Change {
        node_id: request.node_id,
        goal: None,
        plan,
        command: None,
    }
    .follow(global, &client, options)
    .await
}

async fn locate(global: &Global, key: &[u8]) -> Outcome {
    let shards = global.client().await?.admin().status().await?.shards;
    let slot = slot(key);
    let shard = shards
        .iter()
        .find(|shard| shard.slots.iter().any(|slots| slots.has_key(key)));
    let ShardStatus {
        shard_id,
        leader_node_id,
        voters,
        ..
    } = shard
        .ok_or_else(|| CommandError::local("the node does not know the cluster's shards yet"))?;
    if global.output == Format::Json {
        output::json(
            &json!({ "slot": slot, "shard_id": shard_id, "leader_node_id": leader_node_id, "voters": voters }),
        )?;
    } else {
        let leader = if *leader_node_id == 0 {
            "none".to_owned()
        } else {
            leader_node_id.to_string()
        };
        let row = [
            slot.to_string(),
            shard_id.to_string(),
            leader,
            status::node_ids(voters),
        ];
        output::print_table(output::table(["SLOT", "SHARD", "LEADER", "VOTERS"]).add_row(row))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn events(global: &Global, limit: usize) -> Outcome {
    let events = global.client().await?.admin().list_events().await?.events;
    let events = events[events.len().saturating_sub(limit)..].iter();
    if global.output == Format::Json {
        let events = events.map(
            |event| json!({ "number": event.number, "at_ms": event.at_ms, "text": event.text }),
        );
        output::json(&json!({ "events": events.collect::<Value>() }))?;
    } else {
        let rows =
            events.map(|event| [output::time(event.at_ms), output::on_one_line(&event.text)]);
        output::print_table(output::table(["TIME", "EVENT"]).add_rows(rows))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn pause(global: &Global, resume: bool) -> Outcome {
    global
        .client()
        .await?
        .admin()
        .pause_moves(PauseMovesRequest { resume })
        .await?;
    match global.output {
        Format::Json => output::json(&json!({ "paused": !resume }))?,
        Format::Table if resume => output::line("Replicas move again.")?,
        Format::Table => output::line(
            "No further move or split starts until `cirrus cluster resume`, even if a node dies.",
        )?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn lift(global: &Global, incident: &str) -> Outcome {
    let unreachable = global
        .client()
        .await?
        .admin()
        .lift_quarantine(incident)
        .await?
        .unreachable_node_ids;
    match global.output {
        Format::Json => {
            output::json(&json!({ "lifted": incident, "unreachable_node_ids": unreachable }))?
        }
        Format::Table => {
            output::line(format!("Lifted incident {incident}."))?;
            for node_id in unreachable {
                output::line(format!(
                    "Node {node_id} does not answer. It lifts the incident when it is back."
                ))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
