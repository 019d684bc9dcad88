//! Makes the Rust client's requests available to Python. Each method checks its arguments, and
//! returns the request without sending it.

use cirrus_client::v1::live_query::Query;
use cirrus_client::v1::write_condition::Kind;
use cirrus_client::v1::{
    CallRequest, DeleteRequest, GetRequest, GetResponse, IncrementRequest, PutRequest, ScanRequest,
    SqlDatabase, SqlExecuteRequest, SqlQueryRequest, WriteCondition,
};
use cirrus_client::{Client, ClientConfig, Credentials, Failure};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyInt, PyTuple};

use crate::process::OfProcess;
use crate::request::Request;
use crate::scan::Pages;
use crate::sql::{Statement, results};
use crate::sql_connection::SqlConnection;
use crate::streams::{Changes, Results};
use crate::values::{Raw, consistency, from_lua, seconds, to_lua, ttl_ms, whole};

/// A connected client.
#[pyclass(frozen, module = "cirrus._native")]
pub(crate) struct Connection {
    client: OfProcess<Client>,
}

/// Connects to a cluster, and reads the number of its shards from one of the endpoints. Returns a
/// `Connection`.
#[pyfunction]
pub(crate) fn connect(
    endpoints: Vec<String>,
    timeout: f64,
    cluster: Option<String>,
    directory: Option<std::path::PathBuf>,
    token: Option<String>,
    password: Option<(String, String)>,
) -> PyResult<Request> {
    // A token or a password among the arguments replaces both of those in the environment.
    let environment = Credentials::from_environment();
    let directory = directory.or(environment.directory.clone());
    let credentials = if token.is_some() || password.is_some() {
        Credentials {
            directory,
            token,
            password,
        }
    } else {
        Credentials {
            directory,
            ..environment
        }
    };

    let timeout = seconds(timeout, "timeout")?;
    let defaults = ClientConfig::new(endpoints);
    let config = ClientConfig {
        timeout,
        cluster_id: cluster,
        attempt_timeout: defaults.attempt_timeout.min(timeout),
        connect_timeout: defaults.connect_timeout.min(timeout),
        ..defaults
    };

    let connecting = async move { Client::connect(config.with_credentials(&credentials)?).await };
    Ok(Request::new(connecting, |py, client| {
        Connection::new(client).into_py_any(py)
    }))
}

impl Connection {
    fn new(client: Client) -> Self {
        Connection {
            client: OfProcess::new(client),
        }
    }

    fn client(&self) -> PyResult<Client> {
        self.client.get().cloned()
    }
}

/// Returns the condition of a write, if there is one. Fails if the arguments set more than one
/// condition.
fn condition(
    if_absent: bool,
    if_present: bool,
    if_version: Option<u64>,
) -> PyResult<Option<WriteCondition>> {
    let kind = match (if_absent, if_present, if_version) {
        (false, false, None) => return Ok(None),
        (true, false, None) => Kind::IfAbsent(true),
        (false, true, None) => Kind::IfPresent(true),
        (false, false, Some(version)) => Kind::IfVersion(version),
        _ => {
            return Err(PyTypeError::new_err(
                "only one of if_absent, if_present and if_version may be given",
            ));
        }
    };
    Ok(Some(WriteCondition { kind: Some(kind) }))
}

/// Converts the answer to a get into what `Connection::get` returns.
fn entry_tuple(py: Python<'_>, answer: GetResponse) -> PyResult<Py<PyAny>> {
    if !answer.found {
        return Ok(py.None());
    }
    let value = PyBytes::new(py, &answer.value);
    let expires_at = match answer.expires_at_ms {
        0 => None,
        unix_ms => Some(unix_ms as f64 / 1000.0),
    };
    (value, answer.version, expires_at, answer.flags).into_py_any(py)
}

fn database(user: Raw, dbname: String, dbfile: u32) -> SqlDatabase {
    SqlDatabase {
        dbfile,
        user: user.0,
        dbname,
    }
}

#[pymethods]
impl Connection {
    fn with_timeout(&self, timeout: f64) -> PyResult<Self> {
        Ok(Connection::new(
            self.client()?.with_timeout(seconds(timeout, "timeout")?),
        ))
    }

    fn set_token(&self, token: &str) -> PyResult<()> {
        self.client()?
            .authorization()
            .set_token(token)
            .map_err(|error| pyo3::exceptions::PyValueError::new_err(error.message))
    }

    /// Returns None if the key has no value. Otherwise returns a tuple: value, version, expiry in
    /// Unix seconds or None, and flags.
    fn get(&self, key: Raw, consistency_name: Option<&str>) -> PyResult<Request> {
        let client = self.client()?;
        let request = GetRequest {
            key: key.0,
            consistency: consistency(consistency_name)?,
        };
        let work = async move { client.raw().send(request).await };
        Ok(Request::new(work, entry_tuple))
    }

    /// Returns the new version.
    #[allow(clippy::too_many_arguments)]
    fn put(
        &self,
        key: Raw,
        value: Raw,
        ttl: Option<f64>,
        flags: u32,
        if_absent: bool,
        if_present: bool,
        if_version: Option<u64>,
    ) -> PyResult<Request> {
        let client = self.client()?;
        let condition = condition(if_absent, if_present, if_version)?;
        let ttl_ms = ttl_ms(ttl)?;
        let request = PutRequest {
            key: key.0,
            value: value.0,
            ttl_ms,
            flags,
            condition,
            request_id: None,
        };
        let work = async move {
            let answer = client.raw().send(request).await?;
            if answer.applied {
                Ok(answer.version)
            } else {
                Err(Failure::condition_failed(answer.version).into())
            }
        };
        Ok(Request::new(work, |py, version| version.into_py_any(py)))
    }

    /// Returns whether the key had a value.
    fn delete(&self, key: Raw, if_version: Option<u64>) -> PyResult<Request> {
        let client = self.client()?;
        let condition = condition(false, false, if_version)?;
        let request = DeleteRequest {
            key: key.0,
            condition,
            request_id: None,
        };
        let work = async move {
            let answer = client.raw().send(request).await?;
            if !answer.deleted && if_version.is_some() {
                Err(Failure::condition_failed(answer.version).into())
            } else {
                Ok(answer.deleted)
            }
        };
        Ok(Request::new(work, |py, deleted| deleted.into_py_any(py)))
    }

    /// Returns the sum.
    fn incr(&self, key: Raw, delta: &Bound<'_, PyInt>, ttl: Option<f64>) -> PyResult<Request> {
        let client = self.client()?;
        let delta = whole(delta, "delta")?;
        let request = IncrementRequest {
            key: key.0,
            delta,
            ttl_ms: ttl_ms(ttl)?,
            request_id: None,
        };
        let work = async move { client.raw().send(request).await };
        Ok(Request::new(work, |py, answer| {
            answer.value.into_py_any(py)
        }))
    }

    fn scan(
        &self,
        prefix: Raw,
        start: Raw,
        end: Raw,
        limit: Option<u64>,
        keys_only: bool,
        consistency_name: Option<&str>,
    ) -> PyResult<Pages> {
        if limit == Some(0) {
            return Err(PyValueError::new_err(
                "limit must be at least 1, or None for all",
            ));
        }
        let request = ScanRequest {
            start: start.0,
            end: end.0,
            prefix: prefix.0,
            limit: limit.unwrap_or(0),
            keys_only,
            consistency: consistency(consistency_name)?,
            ..Default::default()
        };
        Ok(Pages::new(self.client()?.raw().scan(request), keys_only))
    }

    /// Returns the procedure's result.
    fn call(
        &self,
        procedure: String,
        keys: Vec<Raw>,
        arguments: &Bound<'_, PyTuple>,
        as_bytes: bool,
        consistency_name: Option<&str>,
    ) -> PyResult<Request> {
        let client = self.client()?;
        let request = CallRequest {
            consistency: consistency(consistency_name)?,
            ..call_request(procedure, keys, arguments)?
        };
        let work = async move { client.raw().send(request).await };
        Ok(Request::new(work, move |py, answer| {
            from_lua(py, answer.value.unwrap_or_default(), as_bytes)
        }))
    }

    /// Returns the changes and their first position, once no change can be missed.
    fn watch(&self, prefix: Raw, position: String) -> PyResult<Request> {
        let client = self.client()?;
        Ok(Request::new(
            async move { client.watch_from(prefix.0, &position).await },
            |py, watch| {
                let position = watch.position().to_owned();
                (Changes::new(watch), position).into_py_any(py)
            },
        ))
    }

    fn live_call(
        &self,
        procedure: String,
        keys: Vec<Raw>,
        arguments: &Bound<'_, PyTuple>,
        as_bytes: bool,
    ) -> PyResult<Results> {
        let client = self.client()?;
        let request = call_request(procedure, keys, arguments)?;
        let live = client.raw().live(Query::Call(request));
        Ok(Results::new(live, as_bytes))
    }

    fn live_query(
        &self,
        user: Raw,
        dbname: String,
        dbfile: u32,
        statement: Statement,
    ) -> PyResult<Results> {
        let request = SqlQueryRequest {
            database: Some(database(user, dbname, dbfile)),
            statements: vec![statement.0],
            ..Default::default()
        };
        let live = self.client()?.raw().live(Query::Sql(request));
        // This matters only for the results of procedures.
        let as_bytes = false;
        Ok(Results::new(live, as_bytes))
    }

    /// Returns the library's new version.
    fn upload(&self, name: String, source: Raw) -> PyResult<Request> {
        let client = self.client()?;
        let work = async move { client.admin().upload_library(name, source.0).await };
        Ok(Request::new(work, |py, library| {
            library.version.into_py_any(py)
        }))
    }

    /// Runs statements as one transaction. Returns the arguments of `cirrus.Rows` for each
    /// statement.
    fn execute(
        &self,
        user: Raw,
        dbname: String,
        dbfile: u32,
        statements: Vec<Statement>,
    ) -> PyResult<Request> {
        let client = self.client()?;
        let statements = statements
            .into_iter()
            .map(|statement| statement.0)
            .collect();
        let request = SqlExecuteRequest {
            database: Some(database(user, dbname, dbfile)),
            statements,
            request_id: None,
        };
        let work = async move { client.raw().send(request).await };
        Ok(Request::new(work, |py, answer| results(py, answer.results)))
    }

    fn sql_connection(&self, user: Raw, dbname: String, dbfile: u32) -> PyResult<SqlConnection> {
        let database = self.client()?.database(user.0, dbname).in_dbfile(dbfile);
        Ok(SqlConnection::new(database.connect()))
    }

    /// Like `execute`, but for one read-only statement.
    fn query(
        &self,
        user: Raw,
        dbname: String,
        dbfile: u32,
        statement: Statement,
        consistency_name: Option<&str>,
    ) -> PyResult<Request> {
        let client = self.client()?;
        let request = SqlQueryRequest {
            database: Some(database(user, dbname, dbfile)),
            statements: vec![statement.0],
            consistency: consistency(consistency_name)?,
        };
        let work = async move { client.raw().send(request).await };
        Ok(Request::new(work, |py, answer| results(py, answer.results)))
    }
}

fn call_request(
    procedure: String,
    keys: Vec<Raw>,
    arguments: &Bound<'_, PyTuple>,
) -> PyResult<CallRequest> {
    let mut keys = keys.into_iter().map(|key| key.0);
    let key = keys
        .next()
        .ok_or_else(|| PyValueError::new_err("a call needs at least one key"))?;
    let more_keys = keys.collect();

    let mut values = Vec::with_capacity(arguments.len());
    for (index, argument) in arguments.iter().enumerate() {
        values.push(to_lua(&argument, &format!("argument {index}"), 0)?);
    }

    Ok(CallRequest {
        procedure,
        key,
        more_keys,
        values,
        typed_result: true,
        ..Default::default()
    })
}
