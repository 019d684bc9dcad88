//! The JSON of requests for SQL, batches and transactions. The doc comments here appear in the
//! API's description.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::json::sql::cell_from_json;
use cirrus_proto::json::{VALUES_MAX, count_values, decode_base64};
use cirrus_proto::v1::compare::{Operator, Target};
use cirrus_proto::v1::expire_request::Expiry;
use cirrus_proto::v1::write_condition::Kind;
use cirrus_proto::v1::{self, transact_operation, write_operation};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The memory that a parsed value is taken to need. The worst case is the only element of a list,
/// which has room for four.
const VALUE_BYTES: usize = 4 * size_of::<v1::LuaValue>();

/// Returns about how much memory a request will take once its JSON is parsed, in bytes.
pub fn parsed_bytes(json: &[u8]) -> usize {
    // More values are refused without being parsed.
    json.len() + count_values(json).min(VALUES_MAX) * VALUE_BYTES
}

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
            format!("invalid JSON: {error}")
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

/// A string, or {"base64": "…"} for any bytes.
#[derive(Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "a key, a value or a user must be a string, or {\"base64\": \"…\"}"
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

pub(super) fn condition(if_version: Option<u64>) -> Option<v1::WriteCondition> {
    if_version.map(|version| v1::WriteCondition {
        kind: Some(Kind::IfVersion(version)),
    })
}

/// Returns a TTL for a message, in which 0 stands for none. So a client's own 0 is refused: it may
/// be a remaining time that has run down.
pub(super) fn checked_ttl_ms(ttl_ms: Option<u64>) -> Result<u64, Failure> {
    if ttl_ms == Some(0) {
        let problem = "must be at least 1, not 0; omit it for a key that never expires";
        return Err(Failure::invalid_field("ttl_ms", problem));
    }
    Ok(ttl_ms.unwrap_or(0))
}

/// Stores a value.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Put {
    key: Text,
    value: Text,
    /// The TTL: the key expires after this many milliseconds, at least 1. Default: never.
    ttl_ms: Option<u64>,
    /// Keeps the key's current TTL. `ttl_ms` then applies only to a new key.
    #[serde(default)]
    keep_ttl: bool,
    /// A number that is stored with the value.
    #[serde(default)]
    flags: u32,
    /// The request fails unless the key has this version. With 0, the key must not exist.
    if_version: Option<u64>,
    /// Adds `previous` to the result: the old value with its version, or null.
    #[serde(default)]
    return_previous: bool,
}

impl Put {
    fn into_message(self) -> Result<v1::PutRequest, Failure> {
        Ok(v1::PutRequest {
            key: self.key.into_bytes("key")?,
            value: self.value.into_bytes("value")?,
            ttl_ms: checked_ttl_ms(self.ttl_ms)?,
            keep_ttl: self.keep_ttl,
            flags: self.flags,
            condition: condition(self.if_version),
            return_previous: self.return_previous,
            request_id: None,
        })
    }
}

/// Removes a key.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Delete {
    key: Text,
    /// The request fails unless the key has this version.
    if_version: Option<u64>,
    /// Adds `previous` to the result: the old value with its version, or null.
    #[serde(default)]
    return_previous: bool,
}

impl Delete {
    fn into_message(self) -> Result<v1::DeleteRequest, Failure> {
        Ok(v1::DeleteRequest {
            key: self.key.into_bytes("key")?,
            condition: condition(self.if_version),
            return_previous: self.return_previous,
            request_id: None,
        })
    }
}

/// Adds to a counter.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Increment {
    key: Text,
    /// The amount to add. Default: 1.
    by: Option<i64>,
    /// The TTL in milliseconds, at least 1, which applies only if the increment creates the key.
    ttl_ms: Option<u64>,
}

impl Increment {
    fn into_message(self) -> Result<v1::IncrementRequest, Failure> {
        Ok(v1::IncrementRequest {
            key: self.key.into_bytes("key")?,
            delta: self.by.unwrap_or(1),
            ttl_ms: checked_ttl_ms(self.ttl_ms)?,
            request_id: None,
        })
    }
}

/// Sets a key's TTL.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Expire {
    key: Text,
    /// The TTL: the key expires after this many milliseconds.
    ttl_ms: u64,
    /// The request fails unless the key has this version.
    if_version: Option<u64>,
}

impl Expire {
    fn into_message(self) -> Result<v1::ExpireRequest, Failure> {
        Ok(v1::ExpireRequest {
            key: self.key.into_bytes("key")?,
            expiry: Some(Expiry::TtlMs(self.ttl_ms)),
            condition: condition(self.if_version),
            request_id: None,
        })
    }
}

/// Removes a key's TTL.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Persist {
    key: Text,
    /// The request fails unless the key has this version.
    if_version: Option<u64>,
}

impl Persist {
    fn into_message(self) -> Result<v1::ExpireRequest, Failure> {
        Ok(v1::ExpireRequest {
            key: self.key.into_bytes("key")?,
            expiry: Some(Expiry::Persist(true)),
            condition: condition(self.if_version),
            request_id: None,
        })
    }
}

/// Runs statements on a database.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Sql {
    user: Text,
    dbname: String,
    #[serde(default)]
    dbfile: u32,
    statements: Vec<Statement>,
}

impl Sql {
    fn into_message(self) -> Result<v1::SqlExecuteRequest, Failure> {
        let database = v1::SqlDatabase {
            dbfile: self.dbfile,
            user: self.user.into_bytes("user")?,
            dbname: self.dbname,
        };
        Ok(v1::SqlExecuteRequest {
            database: Some(database),
            statements: statements(self.statements)?,
            request_id: None,
        })
    }
}

/// One write of a batch.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Write {
    Put(Put),
    Delete(Delete),
    Increment(Increment),
    Expire(Expire),
    Persist(Persist),
    Sql(Sql),
}

impl Write {
    pub(super) fn into_message(self) -> Result<v1::WriteOperation, Failure> {
        use write_operation::Operation;
        let operation = match self {
            Write::Put(put) => Operation::Put(put.into_message()?),
            Write::Delete(delete) => Operation::Delete(delete.into_message()?),
            Write::Increment(increment) => Operation::Increment(increment.into_message()?),
            Write::Expire(expire) => Operation::Expire(expire.into_message()?),
            Write::Persist(persist) => Operation::Expire(persist.into_message()?),
            Write::Sql(sql) => Operation::Sql(sql.into_message()?),
        };
        Ok(v1::WriteOperation {
            operation: Some(operation),
        })
    }
}

/// One operation of a transaction.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Step {
    Get { key: Text },
    Put(Put),
    Delete(Delete),
    Increment(Increment),
    Expire(Expire),
    Persist(Persist),
}

impl Step {
    pub(super) fn into_message(self) -> Result<v1::TransactOperation, Failure> {
        use transact_operation::Operation;
        let operation = match self {
            Step::Get { key } => Operation::Get(v1::GetRequest {
                key: key.into_bytes("key")?,
                ..Default::default()
            }),
            Step::Put(put) => Operation::Put(put.into_message()?),
            Step::Delete(delete) => Operation::Delete(delete.into_message()?),
            Step::Increment(increment) => Operation::Increment(increment.into_message()?),
            Step::Expire(expire) => Operation::Expire(expire.into_message()?),
            Step::Persist(persist) => Operation::Expire(persist.into_message()?),
        };
        Ok(v1::TransactOperation {
            operation: Some(operation),
        })
    }
}

/// Compares a key with exactly one of `version`, `value` and `number`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Compare {
    key: Text,
    operator: CompareOperator,
    /// Compared with the key's version. A missing key has the version 0.
    version: Option<u64>,
    /// Compared byte by byte, so "9" is greater than "50".
    value: Option<Text>,
    /// Compared as a counter. A missing key counts as 0.
    number: Option<i64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum CompareOperator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Compare {
    fn into_message(self) -> Result<v1::Compare, Failure> {
        let operator = match self.operator {
            CompareOperator::Equal => Operator::Equal,
            CompareOperator::NotEqual => Operator::NotEqual,
            CompareOperator::Less => Operator::Less,
            CompareOperator::LessOrEqual => Operator::LessOrEqual,
            CompareOperator::Greater => Operator::Greater,
            CompareOperator::GreaterOrEqual => Operator::GreaterOrEqual,
        };
        let target = match (self.version, self.value, self.number) {
            (Some(version), None, None) => Target::Version(version),
            (None, Some(value), None) => Target::Value(value.into_bytes("value")?),
            (None, None, Some(number)) => Target::Number(number),
            _ => {
                let problem = "set exactly one of version, value and number";
                return Err(Failure::invalid_field("compare", problem));
            }
        };
        Ok(v1::Compare {
            key: self.key.into_bytes("key")?,
            operator: operator.into(),
            target: Some(target),
        })
    }
}

/// If all comparisons hold, `success` runs, and otherwise `failure`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Transaction {
    #[serde(default)]
    compare: Vec<Compare>,
    #[serde(default)]
    success: Vec<Step>,
    #[serde(default)]
    failure: Vec<Step>,
}

impl Transaction {
    pub(super) fn into_message(self) -> Result<v1::TransactRequest, Failure> {
        let compare = self.compare.into_iter().map(Compare::into_message);
        let success = self.success.into_iter().map(Step::into_message);
        let failure = self.failure.into_iter().map(Step::into_message);
        Ok(v1::TransactRequest {
            compare: compare.collect::<Result<_, _>>()?,
            success: success.collect::<Result<_, _>>()?,
            failure: failure.collect::<Result<_, _>>()?,
            request_id: None,
        })
    }
}
