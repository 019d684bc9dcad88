//! Converts failures to Python exceptions, whose classes are in `python/cirrus/_errors.py`.

use cirrus_client::ClientError;
use pyo3::prelude::*;
use pyo3::types::PyDict;

/// Returns the exception for a failure.
pub(crate) fn exception(py: Python<'_>, error: &ClientError) -> PyErr {
    match build(py, error) {
        Ok(exception) => PyErr::from_value(exception),
        // Python could not create the exception, so raise the reason for that.
        Err(python_error) => python_error,
    }
}

fn build<'py>(py: Python<'py>, error: &ClientError) -> PyResult<Bound<'py, PyAny>> {
    let metadata = PyDict::new(py);
    for (name, value) in error.failure.iter().flat_map(|failure| &failure.metadata) {
        metadata.set_item(name, value)?;
    }

    let code = error.code_name();
    let may_pass = match &error.failure {
        Some(failure) => !failure.is_permanent(),
        // No node reported a failure, so only the status code is known.
        None => matches!(code, "UNAVAILABLE" | "DEADLINE_EXCEEDED" | "CANCELLED"),
    };

    let arguments = (
        error.reason_name(),
        code,
        may_pass,
        &error.message,
        metadata,
        error.outcome_unknown,
    );
    py.import("cirrus._errors")?
        .getattr("exception")?
        .call1(arguments)
}
