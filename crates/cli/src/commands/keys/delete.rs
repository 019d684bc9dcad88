//! `cirrus delete`: removes a key.

use cirrus_client::raw::previous_value;
use cirrus_client::v1::{DeleteRequest, GetResponse, WriteCondition, write_condition};
use cirrus_proto::json_object;

use super::get::{answer_object, print_previous};
use super::put::condition_failed;
use crate::arguments::{DeleteArgs, Format, Global};
use crate::failure::{Outcome, success_if};
use crate::output::{self, argument_bytes};

/// Runs the command. Without a condition, deleting a missing key succeeds.
pub(crate) async fn run(global: &Global, arguments: DeleteArgs) -> Outcome {
    let Some(key) = arguments.key.clone().map(argument_bytes) else {
        return super::delete_range::run(global, arguments).await;
    };
    let condition = arguments.if_version.map(|version| WriteCondition {
        kind: Some(write_condition::Kind::IfVersion(version)),
    });
    let is_conditional = condition.is_some();
    let request = DeleteRequest {
        key: key.clone(),
        return_previous: arguments.return_previous,
        condition,
        request_id: None,
    };
    let answer = global.client().await?.raw().send(request).await?;

    let mut object = json_object!(answer { deleted, version });
    let mut previous = GetResponse::default();
    if arguments.return_previous {
        previous = previous_value(answer.previous)?;
        object["previous"] = answer_object(&key, &previous);
    }

    let refused = is_conditional && !answer.deleted;
    match global.output {
        Format::Json => output::json(&object)?,
        Format::Table if refused => return Err(condition_failed(answer.version)),
        Format::Table if arguments.return_previous => print_previous(&previous)?,
        Format::Table if answer.deleted => {
            output::line(format!("deleted version {}", answer.version))?
        }
        Format::Table => output::line("no value to delete")?,
    }
    Ok(success_if(!refused))
}
