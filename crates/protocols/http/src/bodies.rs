//! The JSON of requests for SQL and batches. The doc comments here appear in the API's description.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::json::sql::cell_from_json;
use cirrus_proto::json::{VALUES_MAX, count_values, decode_base64};
use cirrus_proto::v1::write_condition::Kind;
use cirrus_proto::v1::{self, write_operation};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Parses JSON that a client has sent as `field`.
pub(super) fn parse<T: DeserializeOwned>(field: &str, json: &[u8]) -> Result<T, Failure> {
    let values = count_values(json);
    if values > VALUES_MAX {
        return Err(Failure::invalid_field(
            field,
            format!("has {values} values, above the limit of {VALUES_MAX}"),
        ));
    }
    let problem = |error: serde_json::Error| {
        if error.is_data() {
            error.to_string()
        } else {
            format!("no JSON: {error}")
        }
    };
    serde_json::from_slice(json).map_err(|error| Failure::invalid_field(field, problem(error)))
}

/// Parses one object, or a list of them.
pub(super) fn parse_list<T: DeserializeOwned>(body: &[u8]) -> Result<Vec<T>, Failure> {
    if body.trim_ascii_start().starts_with(b"[") {
        parse("body", body)
    } else {
        Ok(vec![parse("body", body)?])
    }
}

/// One SQL statement.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Statement {
    pub(super) sql: String,
    #[serde(default)]
    pub(super) parameters: Parameters,
}

/// A list of values for `?`, or an object for names such as ":id". A blob is {"base64": "…"}.
#[derive(Deserialize, JsonSchema)]
#[serde(untagged, expecting = "parameters must be a list or an object")]
pub(super) enum Parameters {
    Positional(Vec<Value>),
    Named(BTreeMap<String, Value>),
}

impl Default for Parameters {
    fn default() -> Self {
        Parameters::Positional(Vec::new())
    }
}

/// Converts statements to their messages.
pub(super) fn statements(statements: Vec<Statement>) -> Result<Vec<v1::SqlStatement>, Failure> {
    let mut messages = Vec::new();
    for (index, statement) in statements.into_iter().enumerate() {
        messages.push(statement.into_message(index + 1)?);
    }
    Ok(messages)
}

impl Statement {
    /// Converts the statement. Errors call it by its `number`, counted from 1.
    fn into_message(self, number: usize) -> Result<v1::SqlStatement, Failure> {
        let to_cell = |name: &dyn std::fmt::Display, value| {
            cell_from_json(value).map_err(|problem| {
                let problem = format!("{name} of statement {number}: {problem}");
                Failure::invalid_field("parameters", problem)
            })
        };

        let mut message = v1::SqlStatement {
            sql: self.sql,
            ..Default::default()
        };
        match self.parameters {
            Parameters::Positional(values) => {
                for (index, value) in values.into_iter().enumerate() {
                    let position = index + 1;
                    message.parameters.push(to_cell(&position, value)?);
                }
            }
            Parameters::Named(values) => {
                for (name, value) in values {
                    let value = Some(to_cell(&name, value)?);
                    let parameter = v1::SqlNamedParameter { name, value };
                    message.named_parameters.push(parameter);
                }
            }
        }
        Ok(message)
    }
}

/// A text, or {"base64": "…"} for any bytes.
#[derive(Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "a key, a value or a user must be a text, or {\"base64\": \"…\"}"
)]
pub(super) enum Text {
    Plain(String),
    Encoded { base64: String },
}

impl Text {
    fn into_bytes(self, field: &str) -> Result<Bytes, Failure> {
        match self {
            Text::Plain(text) => Ok(text.into()),
            Text::Encoded { base64 } => decode_base64(&base64)
                .map(Bytes::from)
                .map_err(|problem| Failure::invalid_field(field, problem)),
        }
    }
}

/// One write of a batch.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Write {
    Put {
        key: Text,
        value: Text,
        /// The value expires after this many milliseconds.
        #[serde(default)]
        ttl_ms: u64,
        /// A number that is stored with the value.
        #[serde(default)]
        flags: u32,
        /// The batch fails unless the value has this version. 0: unless the key has no value.
        if_version: Option<u64>,
    },
    Delete {
        key: Text,
        /// The batch fails unless the value has this version.
        if_version: Option<u64>,
    },
    Increment {
        key: Text,
        /// Default: 1.
        by: Option<i64>,
        /// If this creates the key, it expires after this many milliseconds.
        #[serde(default)]
        ttl_ms: u64,
    },
    Sql {
        user: Text,
        dbname: String,
        #[serde(default)]
        dbfile: u32,
        statements: Vec<Statement>,
    },
}

impl Write {
    pub(super) fn into_message(self) -> Result<v1::WriteOperation, Failure> {
        let condition = |version: Option<u64>| {
            version.map(|version| v1::WriteCondition {
                kind: Some(Kind::IfVersion(version)),
            })
        };
        let operation = match self {
            Write::Put {
                key,
                value,
                ttl_ms,
                flags,
                if_version,
            } => {
                let key = key.into_bytes("key")?;
                let value = value.into_bytes("value")?;
                let condition = condition(if_version);
                write_operation::Operation::Put(v1::PutRequest {
                    key,
                    value,
                    ttl_ms,
                    flags,
                    condition,
                    request_id: None,
                })
            }
            Write::Delete { key, if_version } => {
                let key = key.into_bytes("key")?;
                let condition = condition(if_version);
                write_operation::Operation::Delete(v1::DeleteRequest {
                    key,
                    condition,
                    request_id: None,
                })
            }
            Write::Increment { key, by, ttl_ms } => {
                let key = key.into_bytes("key")?;
                let delta = by.unwrap_or(1);
                write_operation::Operation::Increment(v1::IncrementRequest {
                    key,
                    delta,
                    ttl_ms,
                    request_id: None,
                })
            }
            Write::Sql {
                user,
                dbname,
                dbfile,
                statements: given,
            } => {
                let database = Some(v1::SqlDatabase {
                    dbfile,
                    user: user.into_bytes("user")?,
                    dbname,
                });
                write_operation::Operation::Sql(v1::SqlExecuteRequest {
                    database,
                    statements: statements(given)?,
                    request_id: None,
                })
            }
        };
        Ok(v1::WriteOperation {
            operation: Some(operation),
        })
    }
}
