//! Converts SQL statements with their parameters, and the rows that they return.

use std::fmt::Display;

use cirrus_client::sql::InsertError;
use cirrus_client::v1::sql_cell::Kind;
use cirrus_client::v1::{SqlCell, SqlNamedParameter, SqlNull, SqlResult, SqlStatement};
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};
use pyo3::{Borrowed, IntoPyObjectExt as _};

use crate::exceptions::exception;
use crate::values::{raw, whole};

/// A statement's text and its parameters: a list or tuple for `?`, a dict for `:name`.
pub(crate) struct Statement(pub(crate) SqlStatement);

impl<'py> FromPyObject<'_, 'py> for Statement {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let Ok((sql, parameters)) = value.extract::<(String, Bound<'py, PyAny>)>() else {
            return Err(PyTypeError::new_err(
                "a statement must be a str, or a tuple of a str and its parameters",
            ));
        };

        let mut statement = SqlStatement {
            sql,
            ..Default::default()
        };
        if let Ok(named) = parameters.cast::<PyDict>() {
            for (name, value) in named {
                let parameter = named_parameter(name.extract()?, &value)?;
                statement.named_parameters.push(parameter);
            }
        } else if parameters.is_instance_of::<PyList>() || parameters.is_instance_of::<PyTuple>() {
            for (value, number) in parameters.try_iter()?.zip(1..) {
                statement
                    .parameters
                    .push(cell(&value?, &format_args!("parameter {number}"))?);
            }
        } else {
            let kind = parameters.get_type().name()?;
            return Err(PyTypeError::new_err(format!(
                "parameters must be a list, a tuple or a dict, not {kind}"
            )));
        }
        Ok(Statement(statement))
    }
}

/// A row of `insert_many`: a list or a tuple.
pub(crate) struct Row(pub(crate) Vec<SqlCell>);

impl<'py> FromPyObject<'_, 'py> for Row {
    type Error = PyErr;

    fn extract(row: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        if !row.is_instance_of::<PyList>() && !row.is_instance_of::<PyTuple>() {
            let kind = row.get_type().name()?;
            return Err(PyTypeError::new_err(format!(
                "a row must be a list or a tuple, not {kind}"
            )));
        }

        let mut cells = Vec::with_capacity(row.len()?);
        for (value, number) in row.try_iter()?.zip(1..) {
            cells.push(cell(&value?, &format_args!("value {number} of a row"))?);
        }
        Ok(Row(cells))
    }
}

/// Returns the result of `insert_many`, or raises an exception that says how far it got.
pub(crate) fn inserted_count(
    py: Python<'_>,
    outcome: Result<u64, InsertError>,
) -> PyResult<Py<PyAny>> {
    let stopped = match outcome {
        Ok(count) => return count.into_py_any(py),
        Err(stopped) => stopped,
    };
    let error = exception(py, &stopped.error);
    let metadata = error.value(py).getattr("metadata")?;
    metadata.set_item("inserted_rows", stopped.inserted_rows.to_string())?;
    Err(error)
}

/// Converts an entry of a dict of parameters. A name without a prefix stands for `:name`.
fn named_parameter(name: String, value: &Bound<'_, PyAny>) -> PyResult<SqlNamedParameter> {
    let value = Some(cell(value, &format_args!("parameter {name:?}"))?);
    let name = if name.starts_with([':', '@', '$']) {
        name
    } else {
        format!(":{name}")
    };
    Ok(SqlNamedParameter { name, value })
}

/// Converts a parameter. `name` is its name in errors.
fn cell(value: &Bound<'_, PyAny>, name: &dyn Display) -> PyResult<SqlCell> {
    let kind = if value.is_none() {
        Kind::Null(SqlNull {})
    } else if let Ok(number) = value.cast::<PyInt>() {
        Kind::Int64(whole(number, name)?)
    } else if let Ok(number) = value.cast::<PyFloat>() {
        Kind::Double(number.value())
    } else if let Ok(text) = value.cast::<PyString>() {
        Kind::Text(text.to_cow()?.into_owned())
    } else if let Some(bytes) = raw(value)? {
        Kind::Blob(bytes)
    } else {
        let kind = value.get_type().name()?;
        return Err(PyTypeError::new_err(format!(
            "{name} must be None, int, float, str or bytes, not {kind}"
        )));
    };
    Ok(SqlCell { kind: Some(kind) })
}

fn value(py: Python<'_>, cell: SqlCell) -> PyResult<Py<PyAny>> {
    match cell.kind {
        None => Err(PyValueError::new_err(
            "a cell has a type that this version of the package does not support; upgrade the \
             package",
        )),
        Some(Kind::Null(_)) => Ok(py.None()),
        Some(Kind::Int64(number)) => number.into_py_any(py),
        Some(Kind::Double(number)) => number.into_py_any(py),
        Some(Kind::Text(text)) => text.into_py_any(py),
        Some(Kind::Blob(bytes)) => PyBytes::new(py, &bytes).into_py_any(py),
    }
}

/// Returns the arguments of `cirrus.Rows` for each statement.
pub(crate) fn results(py: Python<'_>, results: Vec<SqlResult>) -> PyResult<Py<PyAny>> {
    let mut converted = Vec::with_capacity(results.len());
    for result in results {
        let columns = PyTuple::new(py, result.columns.into_iter().map(|column| column.name))?;
        let mut rows = Vec::with_capacity(result.rows.len());
        for row in result.rows {
            rows.push(row_tuple(py, row.cells)?);
        }
        converted.push((
            columns,
            rows,
            result.affected_rows,
            result.last_insert_rowid,
        ));
    }
    converted.into_py_any(py)
}

fn row_tuple(py: Python<'_>, cells: Vec<SqlCell>) -> PyResult<Bound<'_, PyTuple>> {
    let mut values = Vec::with_capacity(cells.len());
    for cell in cells {
        values.push(value(py, cell)?);
    }
    PyTuple::new(py, values)
}
