//! `cirrus cluster split`: plans splits, and follows them.

use std::process::ExitCode;

use cirrus_client::v1::{Plan, SplitShardsRequest};
use cirrus_proto::counted;
use cirrus_proto::settings::too_many_shards;
use serde_json::json;

use super::plan;
use crate::arguments::{Format, Global, SplitArgs};
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(super) async fn run(global: &Global, args: SplitArgs) -> Outcome {
    let client = global.client().await?;
    let SplitArgs {
        shard,
        to,
        cancel,
        options,
    } = args;
    let shard_id = shard.unwrap_or(0);
    let shard_count = to.unwrap_or(0);
    let mut request = SplitShardsRequest {
        shard_id,
        shard_count,
        cancel,
        dry_run: options.dry_run,
    };
    if shard.is_some() {
        // With the new shard's id in it, the request splits only once, however often it has to be
        // sent.
        let planned = client
            .admin()
            .split_shards(SplitShardsRequest {
                dry_run: true,
                ..request
            })
            .await?
            .plan
            .unwrap_or_default();
        request.shard_count = planned
            .splits
            .iter()
            .find(|split| split.shard_id == shard_id)
            .map_or(0, |split| split.new_shard_id);
    }
    let before = if cancel {
        client.admin().get_plan().await?.plan
    } else {
        None
    };
    // Ask first, so that the command does not fail after its splits were planned.
    let nodes = if cancel {
        Vec::new()
    } else {
        client.admin().status().await?.nodes
    };
    let planned = client
        .admin()
        .split_shards(request)
        .await?
        .plan
        .unwrap_or_default();
    let goal = planned_count(&planned);
    if !cancel && !planned.splits.is_empty() {
        let nodes = nodes
            .iter()
            .filter(|node| !node.state().is_leaving())
            .count();
        too_many_shards(goal, nodes)
            .into_iter()
            .for_each(|warning| output::explain(format!("warning: {warning}")));
    }
    if let Some(before) = before.filter(|_| global.output == Format::Table) {
        output::line(format!(
            "This drops {}.",
            counted(
                planned_count(&before).saturating_sub(goal) as usize,
                "waiting split"
            )
        ))?;
    }
    match global.output {
        Format::Json => output::json(
            &json!({ "shard_count": goal, "dry_run": options.dry_run, "plan": plan::object(&planned) }),
        )?,
        Format::Table if planned.splits.is_empty() => {}
        Format::Table => plan::print(&planned)?,
    }
    if options.waits() {
        plan::wait(global, &client, |plan| {
            match planned_count(plan) < goal && !plan.incomplete {
                true => Err(CommandError::local(
                    "the splits were cancelled: see `cirrus cluster events`",
                )),
                false => Ok((plan.shard_count < goal).then(|| plan::remaining(plan))),
            }
        })
        .await?;
    }
    plan::conclude(
        global,
        options,
        &format!("The cluster has {}.", counted(goal as usize, "data shard")),
    )?;
    Ok(ExitCode::SUCCESS)
}

fn planned_count(plan: &Plan) -> u32 {
    plan.splits
        .last()
        .map_or(plan.shard_count, |last| last.new_shard_id)
}
