//! Converts procedure calls, and the outcomes of several.

use cirrus_client::ClientError;
use cirrus_client::v1::{CallRequest, CallResponse};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyList, PyTuple};

use crate::exceptions::exception;
use crate::values::{Raw, from_lua, to_lua};

pub(crate) fn call_request(
    procedure: String,
    keys: Vec<Raw>,
    arguments: &Bound<'_, PyTuple>,
) -> PyResult<CallRequest> {
    let mut keys = keys.into_iter().map(|key| key.0);
    let key = keys.next().ok_or_else(|| {
        PyValueError::new_err(
            "a call needs at least one key, which determines the shard that runs the procedure",
        )
    })?;
    let more_keys = keys.collect();

    let mut values = Vec::with_capacity(arguments.len());
    for (index, argument) in arguments.iter().enumerate() {
        values.push(to_lua(&argument, &format_args!("argument {index}"), 0)?);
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

/// Converts an element of `call_many`: the procedure, a key or a list of keys, and the arguments.
pub(crate) fn listed_call_request(call: &Bound<'_, PyAny>) -> PyResult<CallRequest> {
    let parts = call.cast::<PyTuple>().ok();
    let Some(parts) = parts.filter(|parts| parts.len() >= 2) else {
        return Err(PyTypeError::new_err(
            "each call must be a tuple: (procedure, key, ...) or (procedure, [key, ...], ...)",
        ));
    };

    let procedure = parts.get_item(0)?.extract()?;
    let keys = parts.get_item(1)?;
    let keys = if keys.is_instance_of::<PyList>() || keys.is_instance_of::<PyTuple>() {
        keys.extract()?
    } else {
        vec![keys.extract()?]
    };
    call_request(procedure, keys, &parts.get_slice(2, parts.len()))
}

/// Returns a list with each call's result, or with its exception.
pub(crate) fn outcome_list(
    py: Python<'_>,
    outcomes: Vec<Result<CallResponse, ClientError>>,
    as_bytes: bool,
) -> PyResult<Py<PyAny>> {
    let mut list = Vec::with_capacity(outcomes.len());
    for outcome in outcomes {
        let converted = match outcome {
            Ok(answer) => from_lua(py, answer.value.unwrap_or_default(), as_bytes),
            Err(error) => Err(exception(py, &error)),
        };
        list.push(converted.unwrap_or_else(|error| error.into_value(py).into_any()));
    }
    list.into_py_any(py)
}
