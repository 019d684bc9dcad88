//! Makes the Rust client's requests available to Python. Each method checks its arguments, and
//! returns the request without sending it.

use cirrus_client::raw::UnaryRequest;
use cirrus_client::v1::live_query::Query;
use cirrus_client::v1::{
    BatchRequest, CallRequest, DeleteRangeRequest, GetRequest, ListUsersRequest, ScanRequest,
    SqlDatabase, SqlExecuteRequest, SqlQueryRequest, TransactRequest,
};
use cirrus_client::{Client, ClientConfig, Credentials};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};

use crate::calls::{call_request, listed_call_request, outcome_list};
use crate::operations::{
    Compare, Operation, answer_of_write, entry, result, result_list, send_alone,
};
use crate::process::OfProcess;
use crate::request::Request;
use crate::scan::{DeleteRange, Pages};
use crate::sql::{Row, Statement, inserted_count, results};
use crate::sql_connection::SqlConnection;
use crate::streams::{Changes, Results};
use crate::values::{Raw, RequestId, consistency, from_lua, seconds};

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

    /// Returns a request that sends one message of the protocol, and converts its answer.
    fn request<R: UnaryRequest>(
        &self,
        message: R,
        convert: impl FnOnce(Python<'_>, R::Response) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> PyResult<Request> {
        let client = self.client()?;
        let work = async move { client.raw().send(message).await };
        Ok(Request::new(work, convert))
    }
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

    fn without_pipelining(&self) -> PyResult<Self> {
        Ok(Connection::new(self.client()?.without_pipelining()))
    }

    fn set_token(&self, token: &str) -> PyResult<()> {
        self.client()?
            .authorization()
            .set_token(token)
            .map_err(|error| pyo3::exceptions::PyValueError::new_err(error.message))
    }

    /// Returns a `cirrus.Entry`, or None if the key has no value.
    fn get(&self, key: Raw, consistency_name: Option<&str>) -> PyResult<Request> {
        let request = GetRequest {
            key: key.0,
            consistency: consistency(consistency_name)?,
        };
        self.request(request, entry)
    }

    /// Returns a list with what `get` returns for each key.
    fn get_many(&self, keys: Vec<Raw>) -> PyResult<Request> {
        let client = self.client()?;
        let keys: Vec<_> = keys.into_iter().map(|key| key.0).collect();
        let work = async move { client.raw().get_many(&keys).await };
        Ok(Request::new(work, |py, answers| {
            let entries = answers.into_iter().map(|answer| entry(py, answer));
            entries.collect::<PyResult<Vec<_>>>()?.into_py_any(py)
        }))
    }

    /// Returns the operation's result.
    fn send(&self, operation: Operation, request_id: Option<RequestId>) -> PyResult<Request> {
        let client = self.client()?;
        let step = operation.0.clone();
        let request_id = request_id.map(RequestId::into_message);
        let work = async move { send_alone(client.raw(), step, request_id).await };
        Ok(Request::new(work, move |py, answer| {
            result(py, &operation, answer)
        }))
    }

    /// Returns the result of each operation.
    fn batch(
        &self,
        operations: Vec<Operation>,
        request_id: Option<RequestId>,
    ) -> PyResult<Request> {
        let writes = operations.iter().map(Operation::to_write);
        let request = BatchRequest {
            operations: writes.collect::<PyResult<_>>()?,
            request_id: request_id.map(RequestId::into_message),
        };
        self.request(request, move |py, answer| {
            let answers = answer.results.into_iter().map(answer_of_write);
            result_list(py, &operations, answers)
        })
    }

    /// Returns the arguments of `cirrus.TransactionOutcome`.
    fn transact(
        &self,
        when: Vec<Compare>,
        then: Vec<Operation>,
        otherwise: Vec<Operation>,
        request_id: Option<RequestId>,
    ) -> PyResult<Request> {
        let comparisons = when.into_iter().map(Compare::into_message);
        let request = TransactRequest {
            compare: comparisons.collect::<PyResult<_>>()?,
            success: then.iter().map(Operation::to_step).collect(),
            failure: otherwise.iter().map(Operation::to_step).collect(),
            request_id: request_id.map(RequestId::into_message),
        };
        self.request(request, move |py, answer| {
            let operations = if answer.succeeded { then } else { otherwise };
            let answers = answer.results.into_iter().map(|message| message.result);
            (answer.succeeded, result_list(py, &operations, answers)?).into_py_any(py)
        })
    }

    fn count(
        &self,
        prefix: Raw,
        start: Raw,
        end: Raw,
        consistency_name: Option<&str>,
    ) -> PyResult<Request> {
        let client = self.client()?;
        let request = ScanRequest {
            start: start.0,
            end: end.0,
            prefix: prefix.0,
            consistency: consistency(consistency_name)?,
            ..Default::default()
        };
        let work = async move { client.raw().count(request).await };
        Ok(Request::new(work, |py, count| count.into_py_any(py)))
    }

    /// Returns a page's users and its cursor.
    fn list_users(&self, cursor: Raw) -> PyResult<Request> {
        let request = ListUsersRequest {
            cursor: cursor.0,
            ..Default::default()
        };
        self.request(request, |py, page| {
            let users: Vec<_> = page
                .users
                .iter()
                .map(|user| PyBytes::new(py, user))
                .collect();
            (users, PyBytes::new(py, &page.cursor)).into_py_any(py)
        })
    }

    /// Returns the arguments of `cirrus.DeletedUser`.
    fn delete_user(&self, user: Raw) -> PyResult<Request> {
        let client = self.client()?;
        let work = async move { client.delete_user(user.0).await };
        Ok(Request::new(work, |py, deleted| {
            (deleted.keys, deleted.databases, deleted.timers).into_py_any(py)
        }))
    }

    fn delete_range(&self, prefix: Raw, start: Raw, end: Raw, all: bool) -> PyResult<DeleteRange> {
        let request = DeleteRangeRequest {
            start: start.0,
            end: end.0,
            prefix: prefix.0,
            all,
            ..Default::default()
        };
        Ok(DeleteRange::new(self.client()?.raw().delete_range(request)))
    }

    #[allow(clippy::too_many_arguments)]
    fn scan(
        &self,
        prefix: Raw,
        start: Raw,
        end: Raw,
        limit: Option<u64>,
        reverse: bool,
        cursor: Option<Raw>,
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
            reverse,
            cursor: cursor.map(|cursor| cursor.0).unwrap_or_default(),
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
        request_id: Option<RequestId>,
    ) -> PyResult<Request> {
        let request = CallRequest {
            consistency: consistency(consistency_name)?,
            request_id: request_id.map(RequestId::into_message),
            ..call_request(procedure, keys, arguments)?
        };
        self.request(request, move |py, answer| {
            from_lua(py, answer.value.unwrap_or_default(), as_bytes)
        })
    }

    /// Returns each call's result, or its exception.
    fn call_many(
        &self,
        calls: &Bound<'_, PyAny>,
        as_bytes: bool,
        consistency_name: Option<&str>,
    ) -> PyResult<Request> {
        let consistency = consistency(consistency_name)?;

        // Each is converted at once, since a generator may fill the same list again for the next.
        let mut requests = Vec::new();
        for call in calls.try_iter()? {
            requests.push(CallRequest {
                consistency,
                ..listed_call_request(&call?)?
            });
        }

        let client = self.client()?;
        let work = async move { Ok(client.raw().send_many(requests).await) };
        Ok(Request::new(work, move |py, outcomes| {
            outcome_list(py, outcomes, as_bytes)
        }))
    }

    /// Returns the changes and their first position, once no change can be missed.
    fn watch(&self, prefix: Raw, position: String) -> PyResult<Request> {
        let client = self.client()?;
        let work = async move { client.watch_from(prefix.0, &position).await };
        Ok(Request::new(work, Changes::with_position))
    }

    /// Like `watch`, for exactly one key.
    fn watch_key(&self, key: Raw, position: String) -> PyResult<Request> {
        let client = self.client()?;
        let work = async move { client.watch_key_from(key.0, &position).await };
        Ok(Request::new(work, Changes::with_position))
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
        request_id: Option<RequestId>,
    ) -> PyResult<Request> {
        let statements = statements
            .into_iter()
            .map(|statement| statement.0)
            .collect();
        let request = SqlExecuteRequest {
            database: Some(database(user, dbname, dbfile)),
            statements,
            request_id: request_id.map(RequestId::into_message),
        };
        self.request(request, |py, answer| results(py, answer.results))
    }

    /// Returns the number of rows.
    fn insert_many(
        &self,
        user: Raw,
        dbname: String,
        dbfile: u32,
        table: String,
        columns: Vec<String>,
        rows: &Bound<'_, PyAny>,
    ) -> PyResult<Request> {
        let client = self.client()?;
        let database = database(user, dbname, dbfile);

        // Each is converted at once, since a generator may fill the same list again for the next.
        let converted = rows.try_iter()?.map(|row| Ok(row?.extract::<Row>()?.0));
        let rows = converted.collect::<PyResult<_>>()?;

        let work = async move {
            let inserting = client.raw().insert_many(&database, &table, &columns, rows);
            Ok(inserting.await)
        };
        Ok(Request::new(work, inserted_count))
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
        let request = SqlQueryRequest {
            database: Some(database(user, dbname, dbfile)),
            statements: vec![statement.0],
            consistency: consistency(consistency_name)?,
        };
        self.request(request, |py, answer| results(py, answer.results))
    }
}
