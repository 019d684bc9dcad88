//! `cirrus get`: prints a key's value.

use std::process::ExitCode;

use cirrus_client::v1::{
    GetRequest, GetResponse, HistoryGetRequest, KeyValuePair, Moment, ReadConsistency,
};
use serde_json::{Map, Value};

use crate::arguments::{Format, GetArgs, Global};
use crate::failure::Outcome;
use crate::output::{self, argument_bytes, insert_bytes};

pub(crate) async fn run(global: &Global, args: GetArgs) -> Outcome {
    let key = argument_bytes(args.key);
    let answer = match args.at {
        None => {
            let request = GetRequest {
                key: key.clone(),
                consistency: ReadConsistency::from(args.consistency).into(),
            };
            global.client().await?.raw().send(request).await?
        }
        Some(at_ms) => {
            let request = HistoryGetRequest {
                key: key.clone(),
                moment: Some(Moment::at(at_ms)),
            };
            let pair = global
                .patient_client()
                .await?
                .raw()
                .send(request)
                .await?
                .pair;
            if let Some(Err(failure)) = pair
                .as_ref()
                .map(|pair| pair.value_type().check_is_string())
            {
                return Err(cirrus_client::ClientError::from(failure).into());
            }
            let found = |KeyValuePair {
                             value,
                             version,
                             expires_at_ms,
                             flags,
                             ..
                         }| GetResponse {
                found: true,
                value,
                version,
                expires_at_ms,
                flags,
            };
            pair.map(found).unwrap_or_default()
        }
    };
    match global.output {
        Format::Table if answer.found => output::bytes(&answer.value, !args.no_newline)?,
        Format::Table => {}
        Format::Json => {
            let mut object = Map::new();
            insert_bytes(&mut object, "key", &key);
            object.insert("found".to_owned(), Value::from(answer.found));
            if answer.found {
                insert_bytes(&mut object, "value", &answer.value);
                object.insert("version".to_owned(), Value::from(answer.version));
                object.insert(
                    "expires_at_ms".to_owned(),
                    Value::from(answer.expires_at_ms),
                );
                object.insert("flags".to_owned(), Value::from(answer.flags));
            }
            output::json(&Value::from(object))?;
        }
    }
    Ok(if answer.found {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
