//! Parses the body of an HTTP request into calls.

use std::ops::RangeInclusive;

use cirrus_proto::{Failure, Reason};
use serde_json::Value;

use super::response::RpcError;
use super::{BATCH_CALLS_MAX, INVALID_PARAMS, INVALID_REQUEST, METHOD_NOT_FOUND};
use crate::{DatabaseId, Statement};

/// A client's request.
#[derive(Clone, Debug, PartialEq)]
pub enum Call {
    /// Run statements. Either all or none take effect.
    Execute {
        /// The database.
        database: DatabaseId,
        /// The statements. Each may be a script of several SQL statements. Its result then contains
        /// the rows of the first one or, if that one cannot return rows, the number of rows that
        /// the last INSERT, UPDATE or DELETE changed.
        statements: Vec<Statement>,
    },
    /// Remove the database.
    Remove {
        /// The database.
        database: DatabaseId,
    },
}

impl Call {
    /// Returns the database that the call uses.
    pub fn database(&self) -> &DatabaseId {
        match self {
            Call::Execute { database, .. } | Call::Remove { database } => database,
        }
    }
}

/// The calls in one body, in order. This includes invalid ones.
#[derive(Clone, Debug, PartialEq)]
pub struct Incoming {
    pub(super) calls: Vec<Identified>,
    /// Whether the body is an array. If so, its answer is an array, too.
    pub(super) is_batch: bool,
}

/// A call, with the fields that its answer must repeat.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Identified {
    pub(super) id: Value,
    /// Whether the client uses JSON-RPC 2.0, whose answers contain the version.
    pub(super) version_2: bool,
    pub(super) call: Result<Call, RpcError>,
}

impl Incoming {
    /// Parses a body. Every body gets an answer, even an invalid one.
    pub fn parse(body: &[u8]) -> Incoming {
        let single = |one: Identified| Incoming {
            calls: vec![one],
            is_batch: false,
        };
        let refused = |message: String| Identified {
            id: Value::Null,
            version_2: false,
            call: Err(RpcError::new(INVALID_REQUEST, message)),
        };
        match serde_json::from_slice(body) {
            Err(error) => single(refused(format!("invalid json stream, {error}"))),
            Ok(Value::Array(calls)) if calls.is_empty() => {
                single(refused("invalid json stream, an empty batch".to_owned()))
            }
            Ok(Value::Array(calls)) if calls.len() > BATCH_CALLS_MAX => single(refused(format!(
                "invalid json stream, a batch of {} calls, above the limit of {BATCH_CALLS_MAX}",
                calls.len()
            ))),
            Ok(Value::Array(calls)) => Incoming {
                calls: calls.into_iter().map(identified).collect(),
                is_batch: true,
            },
            Ok(call) => single(identified(call)),
        }
    }

    /// Returns the valid calls, in order.
    pub fn calls(&self) -> impl Iterator<Item = &Call> {
        self.calls
            .iter()
            .filter_map(|identified| identified.call.as_ref().ok())
    }
}

/// Refuses a call with an unknown dbfile or dbname, as SPHiveDB does. `is_offered` receives the
/// dbname in lower case, since SPHiveDB ignores case.
pub fn check_offered(
    call: &Call,
    dbfiles: &RangeInclusive<u32>,
    is_offered: impl FnOnce(&str) -> bool,
) -> Result<(), Failure> {
    let DatabaseId { dbfile, dbname, .. } = call.database();
    if !dbfiles.contains(dbfile) {
        return Err(invalid("dbfile"));
    }
    if !is_offered(&dbname.to_ascii_lowercase()) {
        return Err(invalid("dbname"));
    }
    Ok(())
}

fn invalid(field: &str) -> Failure {
    Failure::new(Reason::InvalidField, format!("invalid {field}")).with("field", field)
}

fn identified(request: Value) -> Identified {
    Identified {
        id: request.get("id").cloned().unwrap_or(Value::Null),
        version_2: request
            .get("jsonrpc")
            .is_some_and(|version| version == "2.0"),
        call: call(&request),
    }
}

fn call(request: &Value) -> Result<Call, RpcError> {
    let invalid_request = |field: &str| {
        RpcError::new(
            INVALID_REQUEST,
            format!("invalid json stream, not {field} property"),
        )
    };
    let invalid_params = |field: &str| {
        RpcError::new(
            INVALID_PARAMS,
            format!("invalid params, not {field} property"),
        )
    };

    let method = request
        .get("method")
        .and_then(Value::as_str)
        .ok_or_else(|| invalid_request("method"))?;
    let params = request
        .get("params")
        .and_then(Value::as_array)
        .ok_or_else(|| invalid_request("params"))?;
    let executes = method.eq_ignore_ascii_case("execute");
    if !executes && !method.eq_ignore_ascii_case("remove") {
        return Err(RpcError::new(METHOD_NOT_FOUND, "Method not found."));
    }
    let params = params.first().unwrap_or(&Value::Null);
    let text = |field: &str| {
        params
            .get(field)
            .and_then(Value::as_str)
            .ok_or_else(|| invalid_params(field))
    };
    let dbfile = params
        .get("dbfile")
        .and_then(Value::as_u64)
        .ok_or_else(|| invalid_params("dbfile"))?;
    let user = text("user")?;
    let dbname = text("dbname")?;
    let dbfile = u32::try_from(dbfile).map_err(|_| RpcError::from(invalid("dbfile")))?;
    let database = DatabaseId::new(dbfile, user.to_owned(), dbname);
    if !executes {
        return Ok(Call::Remove { database });
    }
    let sql = params
        .get("sql")
        .and_then(Value::as_array)
        .filter(|sql| !sql.is_empty());
    let sql = sql.ok_or_else(|| invalid_params("sql"))?;
    let statement = |sql: &Value| {
        sql.as_str()
            .map(Statement::script)
            .ok_or_else(|| invalid_params("sql"))
    };
    let statements = sql.iter().map(statement).collect::<Result<_, _>>()?;
    Ok(Call::Execute {
        database,
        statements,
    })
}
