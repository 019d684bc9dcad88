//! Parses the body of an HTTP request into calls.

use cirrus_proto::json::replace_lone_surrogates;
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
        match serde_json::from_slice(&replace_lone_surrogates(body)) {
            Ok(Value::Array(requests)) => Incoming::batch(requests),
            Ok(request) => Incoming::single(identified(request)),
            Err(error) => Incoming::refused(&error.to_string()),
        }
    }

    fn single(call: Identified) -> Incoming {
        Incoming {
            calls: vec![call],
            is_batch: false,
        }
    }

    fn batch(requests: Vec<Value>) -> Incoming {
        let count = requests.len();
        if count == 0 {
            return Incoming::refused("an empty batch");
        }
        if count > BATCH_CALLS_MAX {
            return Incoming::refused(&format!(
                "a batch of {count} calls, above the limit of {BATCH_CALLS_MAX}"
            ));
        }
        Incoming {
            calls: requests.into_iter().map(identified).collect(),
            is_batch: true,
        }
    }

    /// Stands for a body that is refused as a whole. It gets a single answer, without an id.
    fn refused(problem: &str) -> Incoming {
        let message = format!("invalid json stream, {problem}");
        Incoming::single(Identified {
            id: Value::Null,
            version_2: false,
            call: Err(RpcError::new(INVALID_REQUEST, message)),
        })
    }

    /// Returns the valid calls, in order.
    pub fn calls(&self) -> impl Iterator<Item = &Call> {
        self.calls
            .iter()
            .filter_map(|identified| identified.call.as_ref().ok())
    }
}

/// Returns SPHiveDB's refusal of a call whose `field`, "dbfile" or "dbname", is unknown.
pub fn not_offered(field: &str) -> Failure {
    Failure::new(Reason::InvalidField, format!("invalid {field}")).with("field", field)
}

fn identified(request: Value) -> Identified {
    Identified {
        id: request.get("id").cloned().unwrap_or(Value::Null),
        version_2: request
            .get("jsonrpc")
            .is_some_and(|version| version == "2.0"),
        call: parse_call(&request),
    }
}

/// Parses `{"method": …, "params": [{…}]}`. Only the first element of `params` is used.
fn parse_call(request: &Value) -> Result<Call, RpcError> {
    let Some(method) = request["method"].as_str() else {
        return Err(invalid_request("method"));
    };
    let Some(params) = request["params"].as_array() else {
        return Err(invalid_request("params"));
    };
    let params = params.first().unwrap_or(&Value::Null);

    if method.eq_ignore_ascii_case("execute") {
        Ok(Call::Execute {
            database: parse_database(params)?,
            statements: parse_statements(params)?,
        })
    } else if method.eq_ignore_ascii_case("remove") {
        let database = parse_database(params)?;
        Ok(Call::Remove { database })
    } else {
        Err(RpcError::new(METHOD_NOT_FOUND, "Method not found."))
    }
}

fn parse_database(params: &Value) -> Result<DatabaseId, RpcError> {
    let Some(dbfile) = params["dbfile"].as_u64() else {
        return Err(invalid_params("dbfile"));
    };
    let Some(user) = params["user"].as_str() else {
        return Err(invalid_params("user"));
    };
    let Some(dbname) = params["dbname"].as_str() else {
        return Err(invalid_params("dbname"));
    };

    // A number that is too large is refused like any other dbfile that is not offered.
    let dbfile = u32::try_from(dbfile).map_err(|_| RpcError::from(not_offered("dbfile")))?;
    Ok(DatabaseId::new(dbfile, user.to_owned(), dbname))
}

/// Parses `sql`, which must be an array of one or more scripts.
fn parse_statements(params: &Value) -> Result<Vec<Statement>, RpcError> {
    let scripts = match params["sql"].as_array() {
        Some(scripts) if !scripts.is_empty() => scripts,
        _ => return Err(invalid_params("sql")),
    };

    let mut statements = Vec::with_capacity(scripts.len());
    for script in scripts {
        let sql = script.as_str().ok_or_else(|| invalid_params("sql"))?;
        statements.push(Statement::script(sql));
    }
    Ok(statements)
}

fn invalid_request(field: &str) -> RpcError {
    let message = format!("invalid json stream, not {field} property");
    RpcError::new(INVALID_REQUEST, message)
}

fn invalid_params(field: &str) -> RpcError {
    let message = format!("invalid params, not {field} property");
    RpcError::new(INVALID_PARAMS, message)
}
