//! `cirrus cluster split`: plans splits, and follows them.

use std::io;
use std::process::ExitCode;

use cirrus_client::v1::{Plan, SplitShardsRequest};
use cirrus_client::{Client, ClientError};
use cirrus_proto::counted;
use cirrus_proto::json::ToJson;
use cirrus_proto::settings::too_many_shards;
use serde_json::json;

use super::plan;
use crate::arguments::{ChangeOptions, Format, Global, SplitArgs};
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(super) async fn run(global: &Global, arguments: SplitArgs) -> Outcome {
    let client = global.client().await?;
    let options = arguments.options;
    // Only one of the shard, `--to` and `--cancel` is given. The others' fields stay 0 or false.
    let mut request = SplitShardsRequest {
        shard_id: arguments.shard.unwrap_or(0),
        shard_count: arguments.to.unwrap_or(0),
        cancel: arguments.cancel,
        dry_run: options.dry_run,
    };
    if arguments.shard.is_some() {
        // Make the request idempotent: if it names the resulting number of shards, a retry does not
        // split the shard a second time.
        request.shard_count = count_after_split(&client, request).await?;
    }

    let planned = if arguments.cancel {
        cancel_splits(&client, request, global.output).await?
    } else {
        plan_splits(&client, request).await?
    };
    print_plan(&planned, options, global.output)?;

    let goal_count = planned_count(&planned);
    if options.waits() {
        plan::wait(global, &client, |plan| pending(plan, goal_count)).await?;
    }
    let shards = counted(goal_count as usize, "data shard");
    plan::conclude(global, options, &format!("The cluster has {shards}."))?;
    Ok(ExitCode::SUCCESS)
}

/// Sends a request, and returns the resulting plan.
async fn send(client: &Client, request: SplitShardsRequest) -> Result<Plan, ClientError> {
    let answer = client.admin().split_shards(request).await?;
    Ok(answer.plan.unwrap_or_default())
}

/// Learns from a dry run how many data shards there are after the split of the request's shard.
/// Returns 0 if the plan has no such split.
async fn count_after_split(
    client: &Client,
    request: SplitShardsRequest,
) -> Result<u32, ClientError> {
    let dry_run = SplitShardsRequest {
        dry_run: true,
        ..request
    };
    let splits = send(client, dry_run).await?.splits;
    let split = splits
        .iter()
        .find(|split| split.shard_id == request.shard_id);
    // A new shard's id is also the number of data shards after its split.
    Ok(split.map_or(0, |split| split.new_shard_id))
}

/// Drops the splits that have not begun, and says how many those are.
async fn cancel_splits(
    client: &Client,
    request: SplitShardsRequest,
    format: Format,
) -> Result<Plan, CommandError> {
    let before = client.admin().get_plan().await?.plan;
    let after = send(client, request).await?;

    if format == Format::Table
        && let Some(before) = before
    {
        let dropped_count = planned_count(&before).saturating_sub(planned_count(&after));
        let dropped = counted(dropped_count as usize, "waiting split");
        output::line(format!("This drops {dropped}."))?;
    }
    Ok(after)
}

/// Plans splits, and warns if they make too many shards for the nodes.
async fn plan_splits(client: &Client, request: SplitShardsRequest) -> Result<Plan, ClientError> {
    // Ask first, so that the command does not fail after its splits were planned.
    let nodes = client.admin().status().await?.nodes;
    let planned = send(client, request).await?;

    let staying_nodes = nodes.iter().filter(|node| !node.state().is_leaving());
    if !planned.splits.is_empty()
        && let Some(warning) = too_many_shards(planned_count(&planned), staying_nodes.count())
    {
        output::explain(format!("warning: {warning}"));
    }
    Ok(planned)
}

fn print_plan(planned: &Plan, options: ChangeOptions, format: Format) -> io::Result<()> {
    match format {
        Format::Json => output::json(&json!({
            "shard_count": planned_count(planned),
            "dry_run": options.dry_run,
            "plan": planned.to_json(),
        })),
        Format::Table if planned.splits.is_empty() => Ok(()),
        Format::Table => plan::print(planned),
    }
}

/// Returns what is left to do, or `None` if the cluster has `goal_count` data shards.
fn pending(plan: &Plan, goal_count: u32) -> Result<Option<String>, CommandError> {
    // An incomplete plan may be outdated, so it proves no cancellation.
    if planned_count(plan) < goal_count && !plan.incomplete {
        return Err(CommandError::local(
            "the splits were cancelled: see `cirrus cluster events`",
        ));
    }
    if plan.shard_count < goal_count {
        return Ok(Some(plan::remaining(plan)));
    }
    Ok(None)
}

/// Returns the number of data shards after all planned splits.
fn planned_count(plan: &Plan) -> u32 {
    // A new shard's id is also the number of data shards after its split.
    match plan.splits.last() {
        Some(last_split) => last_split.new_shard_id,
        None => plan.shard_count,
    }
}
