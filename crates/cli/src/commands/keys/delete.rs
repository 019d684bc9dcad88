//! `cirrus delete`: removes a key.

use std::process::ExitCode;

use cirrus_client::v1::{DeleteRequest, WriteCondition, write_condition};
use serde_json::json;

use super::put::condition_failed;
use crate::arguments::{DeleteArgs, Format, Global};
use crate::failure::Outcome;
use crate::output::{self, argument_bytes};

/// Runs the command. Without a condition, deleting a missing key succeeds.
pub(crate) async fn run(global: &Global, arguments: DeleteArgs) -> Outcome {
    let condition = arguments.if_version.map(|version| WriteCondition {
        kind: Some(write_condition::Kind::IfVersion(version)),
    });
    let is_conditional = condition.is_some();
    let request = DeleteRequest {
        key: argument_bytes(arguments.key),
        condition,
        request_id: None,
    };
    let answer = global.client().await?.raw().send(request).await?;

    let refused = is_conditional && !answer.deleted;
    match global.output {
        Format::Json => {
            output::json(&json!({ "deleted": answer.deleted, "version": answer.version }))?
        }
        Format::Table if refused => return Err(condition_failed(answer.version)),
        Format::Table if answer.deleted => {
            output::line(format!("deleted version {}", answer.version))?
        }
        Format::Table => output::line("no value to delete")?,
    }
    Ok(if refused {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}
