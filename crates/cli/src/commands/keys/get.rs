//! `cirrus get` and `cirrus get-many`: print the values of keys.

use std::ffi::OsString;
use std::io;

use bytes::Bytes;
use cirrus_client::ClientError;
use cirrus_client::v1::{GetRequest, GetResponse, HistoryGetRequest, Moment, ReadConsistency};
use cirrus_proto::json::joined;
use cirrus_proto::json_object;
use serde_json::Value;

use crate::arguments::{Format, GetArgs, Global};
use crate::failure::{Outcome, success_if};
use crate::output::{self, argument_bytes, shell_cell};

/// Runs the command. The exit status is 1 if the key has no value.
pub(crate) async fn run(global: &Global, arguments: GetArgs) -> Outcome {
    let key = argument_bytes(arguments.key);
    let answer = match arguments.at {
        Some(at_ms) => get_past(global, key.clone(), at_ms).await?,
        None => {
            let request = GetRequest {
                key: key.clone(),
                consistency: ReadConsistency::from(arguments.consistency).into(),
            };
            global.client().await?.raw().send(request).await?
        }
    };

    match global.output {
        Format::Table if answer.found => output::bytes(&answer.value, !arguments.no_newline)?,
        Format::Table => {}
        Format::Json => output::json(&answer_object(&key, &answer))?,
    }
    Ok(success_if(answer.found))
}

/// Runs `cirrus get-many`. The table leaves out the keys without a value.
pub(crate) async fn many(global: &Global, keys: Vec<OsString>) -> Outcome {
    let keys: Vec<Bytes> = keys.into_iter().map(argument_bytes).collect();
    let answers = global.client().await?.raw().get_many(&keys).await?;

    let entries = keys.iter().zip(&answers);
    match global.output {
        Format::Json => {
            let objects = entries.map(|(key, answer)| answer_object(key, answer));
            output::json(&objects.collect())?;
        }
        Format::Table => {
            let mut table = output::table(["KEY", "VERSION", "VALUE"]);
            for (key, answer) in entries.filter(|(_, answer)| answer.found) {
                let value = output::short(shell_cell(&answer.value), answer.value.len());
                table.add_row([shell_cell(key), answer.version.to_string(), value]);
            }
            output::print_table(&table)?;
        }
    }
    Ok(success_if(answers.iter().all(|answer| answer.found)))
}

/// Prints the value that a write has replaced or removed, if there was one.
pub(super) fn print_previous(previous: &GetResponse) -> io::Result<()> {
    if previous.found {
        output::bytes(&previous.value, true)?;
    }
    Ok(())
}

/// Reads a key's past value, and returns what a plain get would have answered then.
async fn get_past(global: &Global, key: Bytes, at_ms: u64) -> Result<GetResponse, ClientError> {
    let request = HistoryGetRequest {
        key,
        moment: Some(Moment::at(at_ms)),
    };
    let client = global.patient_client().await?;
    let Some(pair) = client.raw().send(request).await?.pair else {
        return Ok(GetResponse::default());
    };

    pair.value_type().check_is_string()?;
    Ok(GetResponse {
        found: true,
        value: pair.value,
        version: pair.version,
        expires_at_ms: pair.expires_at_ms,
        flags: pair.flags,
    })
}

pub(super) fn answer_object(key: &Bytes, answer: &GetResponse) -> Value {
    let object = json_object!(answer { key: key, found });
    if !answer.found {
        return object;
    }
    let entry = json_object!(answer {
        value,
        version,
        expires_at_ms,
        flags
    });
    joined(object, entry)
}
