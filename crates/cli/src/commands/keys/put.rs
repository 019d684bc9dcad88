//! `cirrus put`: stores a key's value.

use std::ffi::OsStr;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use bytes::Bytes;
use cirrus_client::Failure;
use cirrus_client::raw::previous_value;
use cirrus_client::v1::{GetResponse, PutRequest, WriteCondition, write_condition};
use cirrus_proto::json_object;

use super::get::{answer_object, print_previous};
use crate::arguments::{Format, Global, PutArgs};
use crate::failure::{CommandError, Outcome, success_if};
use crate::output::{self, argument_bytes};

pub(crate) async fn run(global: &Global, arguments: PutArgs) -> Outcome {
    let condition = if arguments.if_absent {
        Some(write_condition::Kind::IfAbsent(true))
    } else {
        arguments.if_version.map(write_condition::Kind::IfVersion)
    };
    let key = argument_bytes(arguments.key);
    let request = PutRequest {
        key: key.clone(),
        value: read_value(argument_bytes(arguments.value))?,
        ttl_ms: arguments.ttl.unwrap_or(0),
        flags: arguments.flags,
        condition: condition.map(|kind| WriteCondition { kind: Some(kind) }),
        keep_ttl: arguments.keep_ttl,
        return_previous: arguments.return_previous,
        request_id: None,
    };
    let answer = global.client().await?.raw().send(request).await?;

    let mut object = json_object!(answer { applied, version });
    let mut previous = GetResponse::default();
    if arguments.return_previous {
        previous = previous_value(answer.previous)?;
        object["previous"] = answer_object(&key, &previous);
    }

    match global.output {
        Format::Json => output::json(&object)?,
        Format::Table if !answer.applied => return Err(condition_failed(answer.version)),
        Format::Table if arguments.return_previous => print_previous(&previous)?,
        Format::Table => output::line(format!("version {}", answer.version))?,
    }
    Ok(success_if(answer.applied))
}

/// Creates the error for a write whose condition did not hold.
pub(super) fn condition_failed(found_version: u64) -> CommandError {
    CommandError::from(Failure::condition_failed(found_version)).into_answer()
}

/// Returns the value for an argument. `-` stands for standard input, `@FILE` for the contents of a
/// file, and `@@TEXT` for `@TEXT`.
fn read_value(argument: Bytes) -> Result<Bytes, CommandError> {
    if argument == "-" {
        let mut value = Vec::new();
        std::io::stdin().lock().read_to_end(&mut value)?;
        return Ok(value.into());
    }
    if argument.starts_with(b"@@") {
        return Ok(argument.slice(1..));
    }
    match argument.strip_prefix(b"@") {
        Some(path) => read_file(Path::new(OsStr::from_bytes(path))),
        None => Ok(argument),
    }
}

fn read_file(path: &Path) -> Result<Bytes, CommandError> {
    let contents = std::fs::read(path).map_err(|error| {
        let hint = "a value after @ is read from that file; write @@ for a text that begins with @";
        CommandError::local(format!("{}: {error} ({hint})", path.display()))
    })?;
    Ok(contents.into())
}
