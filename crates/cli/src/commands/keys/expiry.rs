//! `cirrus expire` and `cirrus persist`: change a key's TTL.

use cirrus_client::v1::expire_request::Expiry;
use cirrus_client::v1::{ExpireRequest, WriteCondition, write_condition};
use cirrus_proto::json_object;

use super::put::condition_failed;
use crate::arguments::{ExpiryArgs, Format, Global};
use crate::failure::{Outcome, success_if};
use crate::output::{self, argument_bytes};

pub(crate) async fn run(global: &Global, arguments: ExpiryArgs, expiry: Expiry) -> Outcome {
    let condition = arguments.if_version.map(|version| WriteCondition {
        kind: Some(write_condition::Kind::IfVersion(version)),
    });
    let request = ExpireRequest {
        key: argument_bytes(arguments.key),
        expiry: Some(expiry),
        condition,
        request_id: None,
    };
    let answer = global.client().await?.raw().send(request).await?;

    match global.output {
        Format::Json => output::json(&json_object!(answer { applied, version }))?,
        Format::Table if answer.applied => output::line(format!("version {}", answer.version))?,
        Format::Table => return Err(condition_failed(answer.version)),
    }
    Ok(success_if(answer.applied))
}
