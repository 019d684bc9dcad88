//! `cirrus proc running` and `cirrus proc kill`: list the running calls, and kill one.

use cirrus_client::v1::{RunningCall, SuspendedProcedure};
use cirrus_proto::json::array;
use cirrus_proto::json_object;
use comfy_table::Table;
use serde_json::{Value, json};

use crate::arguments::{Format, Global};
use crate::failure::{Outcome, success_if};
use crate::output::{self, cell};

/// Lists the running calls. The exit status is 1 if a node does not answer.
pub(super) async fn list(global: &Global) -> Outcome {
    let answer = global.client().await?.admin().list_running_calls().await?;
    let is_complete = answer.unreachable_node_ids.is_empty();
    match global.output {
        Format::Json => {
            output::json(&json_object!(answer {
                calls: array(&answer.calls, object),
                suspended: array(&answer.suspended, suspended_object),
                unreachable_node_ids
            }))?;
        }
        Format::Table => {
            output::print_table(&calls_table(answer.calls))?;
            if !answer.suspended.is_empty() {
                output::line("")?;
                output::print_table(&suspended_table(answer.suspended))?;
            }
            for node_id in answer.unreachable_node_ids {
                output::explain(format!("node {node_id} does not answer"));
            }
        }
    }
    Ok(success_if(is_complete))
}

fn calls_table(calls: Vec<RunningCall>) -> Table {
    let mut table = output::table(["CALL", "NODE", "SHARD", "PROCEDURE", "VERSION", "MS", "KEY"]);
    for call in calls {
        let running_ms = call.running_us / 1000;
        table.add_row([
            call.call_id,
            call.node_id.to_string(),
            call.shard_id.to_string(),
            call.procedure,
            call.library_version.to_string(),
            running_ms.to_string(),
            cell(&call.key),
        ]);
    }
    table
}

fn object(call: &RunningCall) -> Value {
    json_object!(call {
        call_id,
        node_id,
        shard_id,
        procedure,
        library_version,
        running_us,
        key
    })
}

fn suspended_table(suspended: Vec<SuspendedProcedure>) -> Table {
    let mut table = output::table(["SUSPENDED", "VERSION", "NODE", "KILLS", "TRIED AGAIN IN MS"]);
    for procedure in suspended {
        table.add_row([
            procedure.procedure,
            procedure.library_version.to_string(),
            procedure.node_id.to_string(),
            procedure.kills.to_string(),
            procedure.remaining_ms.to_string(),
        ]);
    }
    table
}

fn suspended_object(suspended: &SuspendedProcedure) -> Value {
    json_object!(suspended {
        procedure,
        library_version,
        node_id,
        kills,
        remaining_ms
    })
}

/// Kills a call. The exit status is 1 if it had already ended.
pub(super) async fn kill(global: &Global, call_id: String) -> Outcome {
    let killed = global.client().await?.admin().kill_call(&call_id).await?;
    let text = if killed {
        format!("killed {call_id}")
    } else {
        format!("{call_id} had ended")
    };
    output::text_or_json(global.output, &text, &json!({ "killed": killed }))?;
    Ok(success_if(killed))
}
