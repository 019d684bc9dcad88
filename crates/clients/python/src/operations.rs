//! Operations on one key, which are sent alone, in a batch, or in a transaction.

use cirrus_client::raw::{RawClient, previous_value};
use cirrus_client::v1::compare::{Operator, Target};
use cirrus_client::v1::expire_request::Expiry;
use cirrus_client::v1::transact_operation::Operation as Step;
use cirrus_client::v1::transact_result::Result as Answer;
use cirrus_client::v1::write_condition::Kind;
use cirrus_client::v1::{self, GetResponse, WriteCondition, write_operation, write_result};
use cirrus_client::{ClientError, Failure};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyType};

use crate::exceptions::exception;
use crate::values::{Delta, Raw, ttl_ms};

/// A part of a batch or a transaction. Each function has the arguments and the result of the
/// client's method with that name.
#[pyclass(frozen, from_py_object, module = "cirrus._native")]
#[derive(Clone)]
pub(crate) struct Operation(pub(crate) Step);

#[pymethods]
impl Operation {
    /// Only in a transaction. Its result is that of `get_entry`.
    #[staticmethod]
    fn get(key: Raw) -> Self {
        Operation(Step::Get(v1::GetRequest {
            key: key.0,
            ..Default::default()
        }))
    }

    #[staticmethod]
    #[pyo3(signature = (
        key, value, *, ttl=None, keep_ttl=false, flags=0, if_absent=false, if_present=false,
        if_version=None, return_previous=false
    ))]
    #[allow(clippy::too_many_arguments)]
    fn put(
        key: Raw,
        value: Raw,
        ttl: Option<f64>,
        keep_ttl: bool,
        flags: u32,
        if_absent: bool,
        if_present: bool,
        if_version: Option<u64>,
        return_previous: bool,
    ) -> PyResult<Self> {
        Ok(Operation(Step::Put(v1::PutRequest {
            key: key.0,
            value: value.0,
            ttl_ms: ttl_ms(ttl)?,
            keep_ttl,
            flags,
            condition: condition(if_absent, if_present, if_version)?,
            return_previous,
            request_id: None,
        })))
    }

    #[staticmethod]
    #[pyo3(signature = (key, *, if_version=None, return_previous=false))]
    fn delete(key: Raw, if_version: Option<u64>, return_previous: bool) -> Self {
        Operation(Step::Delete(v1::DeleteRequest {
            key: key.0,
            condition: if_version.map(has_version),
            return_previous,
            request_id: None,
        }))
    }

    #[staticmethod]
    #[pyo3(signature = (key, delta=Delta(1), *, ttl=None))]
    fn incr(key: Raw, delta: Delta, ttl: Option<f64>) -> PyResult<Self> {
        Ok(Operation(Step::Increment(v1::IncrementRequest {
            key: key.0,
            delta: delta.0,
            ttl_ms: ttl_ms(ttl)?,
            request_id: None,
        })))
    }

    #[staticmethod]
    #[pyo3(signature = (key, ttl, *, if_version=None))]
    fn expire(key: Raw, ttl: f64, if_version: Option<u64>) -> PyResult<Self> {
        let expiry = Expiry::TtlMs(ttl_ms(Some(ttl))?);
        Ok(Operation::set_expiry(key, expiry, if_version))
    }

    #[staticmethod]
    #[pyo3(signature = (key, *, if_version=None))]
    fn persist(key: Raw, if_version: Option<u64>) -> Self {
        Operation::set_expiry(key, Expiry::Persist(true), if_version)
    }
}

impl Operation {
    fn set_expiry(key: Raw, expiry: Expiry, if_version: Option<u64>) -> Self {
        Operation(Step::Expire(v1::ExpireRequest {
            key: key.0,
            expiry: Some(expiry),
            condition: if_version.map(has_version),
            request_id: None,
        }))
    }

    pub(crate) fn to_step(&self) -> v1::TransactOperation {
        v1::TransactOperation {
            operation: Some(self.0.clone()),
        }
    }

    pub(crate) fn to_write(&self) -> PyResult<v1::WriteOperation> {
        use write_operation::Operation as Write;
        let write = match self.0.clone() {
            Step::Get(_) => {
                return Err(PyTypeError::new_err(
                    "a batch cannot contain a get operation; use transact() instead",
                ));
            }
            Step::Put(put) => Write::Put(put),
            Step::Delete(delete) => Write::Delete(delete),
            Step::Increment(increment) => Write::Increment(increment),
            Step::Expire(expire) => Write::Expire(expire),
        };
        Ok(v1::WriteOperation {
            operation: Some(write),
        })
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

fn has_version(version: u64) -> WriteCondition {
    WriteCondition {
        kind: Some(Kind::IfVersion(version)),
    }
}

/// The fields of `cirrus.Compare`.
#[derive(FromPyObject)]
pub(crate) struct Compare {
    key: Raw,
    operator: String,
    version: Option<u64>,
    value: Option<Raw>,
    number: Option<i64>,
}

impl Compare {
    pub(crate) fn into_message(self) -> PyResult<v1::Compare> {
        let operator =
            Operator::from_str_name(&format!("OPERATOR_{}", self.operator)).ok_or_else(|| {
                PyValueError::new_err(format!("{:?} is not a comparison operator", self.operator))
            })?;
        let target = match (self.version, self.value, self.number) {
            (Some(version), None, None) => Target::Version(version),
            (None, Some(value), None) => Target::Value(value.0),
            (None, None, Some(number)) => Target::Number(number),
            _ => {
                let problem = "a comparison needs exactly one version, value or number";
                return Err(PyTypeError::new_err(problem));
            }
        };
        Ok(v1::Compare {
            key: self.key.0,
            operator: operator.into(),
            target: Some(target),
        })
    }
}

/// Sends an operation as a request of its own. As in a batch, a failed condition is an error.
pub(crate) async fn send_alone(
    client: &RawClient,
    step: Step,
    request_id: Option<v1::RequestId>,
) -> Result<Answer, ClientError> {
    match step {
        Step::Get(get) => Ok(Answer::Get(client.send(get).await?)),
        Step::Put(mut put) => {
            put.request_id = request_id;
            let answer = client.send(put).await?;
            if !answer.applied {
                return Err(Failure::condition_failed(answer.version).into());
            }
            Ok(Answer::Put(answer))
        }
        Step::Delete(mut delete) => {
            delete.request_id = request_id;
            let condition = delete.condition;
            let answer = client.send(delete).await?;
            if !answer.deleted {
                check_version(condition, answer.version)?;
            }
            Ok(Answer::Delete(answer))
        }
        Step::Increment(mut increment) => {
            increment.request_id = request_id;
            Ok(Answer::Increment(client.send(increment).await?))
        }
        Step::Expire(mut expire) => {
            expire.request_id = request_id;
            let condition = expire.condition;
            let answer = client.send(expire).await?;
            if !answer.applied {
                check_version(condition, answer.version)?;
            }
            Ok(Answer::Expire(answer))
        }
    }
}

/// A write that changed nothing may have met its condition: version 0 matches a missing key.
fn check_version(condition: Option<WriteCondition>, found: u64) -> Result<(), Failure> {
    if condition.is_some_and(|condition| condition != has_version(found)) {
        return Err(Failure::condition_failed(found));
    }
    Ok(())
}

/// Converts the results of a batch or a transaction to a list.
pub(crate) fn result_list(
    py: Python<'_>,
    operations: &[Operation],
    mut answers: impl Iterator<Item = Option<Answer>>,
) -> PyResult<Py<PyAny>> {
    let mut results = Vec::with_capacity(operations.len());
    for operation in operations {
        let Some(answer) = answers.next().flatten() else {
            return Err(PyValueError::new_err(
                "the response lacks the result of an operation, although the request may have \
                 taken effect; this is a bug in Cirrus, please report it",
            ));
        };
        results.push(result(py, operation, answer)?);
    }
    results.into_py_any(py)
}

/// Returns a batch's result in the form of a transaction's. Python's batches have no SQL.
pub(crate) fn answer_of_write(message: v1::WriteResult) -> Option<Answer> {
    use write_result::Result as Written;
    match message.result? {
        Written::Put(put) => Some(Answer::Put(put)),
        Written::Delete(delete) => Some(Answer::Delete(delete)),
        Written::Increment(sum) => Some(Answer::Increment(sum)),
        Written::Expire(expire) => Some(Answer::Expire(expire)),
        Written::Sql(_) => None,
    }
}

/// Converts an answer to what the client's method for this operation returns.
pub(crate) fn result(py: Python<'_>, operation: &Operation, answer: Answer) -> PyResult<Py<PyAny>> {
    let returns_previous = match &operation.0 {
        Step::Put(put) => put.return_previous,
        Step::Delete(delete) => delete.return_previous,
        Step::Get(_) | Step::Increment(_) | Step::Expire(_) => false,
    };
    let previous_entry = |previous| match previous_value(previous) {
        Ok(previous) => entry(py, previous),
        Err(error) => Err(exception(py, &error)),
    };

    match answer {
        Answer::Get(found) => entry(py, found),
        Answer::Put(put) if returns_previous => previous_entry(put.previous),
        Answer::Put(put) => put.version.into_py_any(py),
        Answer::Delete(delete) if returns_previous => previous_entry(delete.previous),
        Answer::Delete(delete) => delete.deleted.into_py_any(py),
        Answer::Increment(sum) => sum.value.into_py_any(py),
        Answer::Expire(expire) => expire.applied.then_some(expire.version).into_py_any(py),
    }
}

/// Converts the answer to a get into a `cirrus.Entry`, or None.
pub(crate) fn entry(py: Python<'_>, answer: GetResponse) -> PyResult<Py<PyAny>> {
    static CLASS: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    if !answer.found {
        return Ok(py.None());
    }

    let value = PyBytes::new(py, &answer.value);
    let expires_at = match answer.expires_at_ms {
        0 => None,
        unix_ms => Some(unix_ms as f64 / 1000.0),
    };
    let class = CLASS.import(py, "cirrus._answers", "Entry")?;
    let entry = class.call1((value, answer.version, expires_at, answer.flags))?;
    Ok(entry.unbind())
}
