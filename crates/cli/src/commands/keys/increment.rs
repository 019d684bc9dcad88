//! `cirrus incr`: adds to the number stored under a key.

use std::process::ExitCode;

use cirrus_client::v1::IncrementRequest;
use cirrus_proto::json_object;

use crate::arguments::{Format, Global, IncrementArgs};
use crate::failure::Outcome;
use crate::output::{self, argument_bytes};

pub(crate) async fn run(global: &Global, arguments: IncrementArgs) -> Outcome {
    let request = IncrementRequest {
        key: argument_bytes(arguments.key),
        delta: arguments.delta,
        ttl_ms: arguments.ttl_ms,
        request_id: None,
    };
    let answer = global.client().await?.raw().send(request).await?;
    match global.output {
        Format::Table => output::line(answer.value.to_string())?,
        Format::Json => output::json(&json_object!(answer { value, version }))?,
    }
    Ok(ExitCode::SUCCESS)
}
