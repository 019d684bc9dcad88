//! Converts values between Python and Cirrus.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use cirrus_client::v1::lua_value::Kind;
use cirrus_client::v1::{self, LuaList, LuaMap, LuaMapEntry, LuaValue, ReadConsistency};
use cirrus_proto::value::VALUE_DEPTH_MAX;
use pyo3::exceptions::{PyOverflowError, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{
    PyBool, PyByteArray, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple,
};
use pyo3::{Borrowed, IntoPyObjectExt as _};

/// A key or a value. Python passes bytes, which are unchanged, or a str, which is encoded in UTF-8.
pub(crate) struct Raw(pub(crate) Bytes);

impl<'py> FromPyObject<'_, 'py> for Raw {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        match raw(&value)? {
            Some(bytes) => Ok(Raw(bytes)),
            None => Err(PyTypeError::new_err(format!(
                "must be str or bytes, not {}",
                value.get_type().name()?
            ))),
        }
    }
}

/// The number that an increment adds.
pub(crate) struct Delta(pub(crate) i64);

impl<'py> FromPyObject<'_, 'py> for Delta {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let number = value.cast::<PyInt>()?;
        whole(&number, &"delta").map(Delta)
    }
}

/// The fields of `cirrus.RequestId`.
#[derive(FromPyObject)]
pub(crate) struct RequestId {
    client_id: Raw,
    sent_at_ms: u64,
}

impl RequestId {
    /// Each id is a session of its own, so that no other request acknowledges its reply.
    pub(crate) fn into_message(self) -> v1::RequestId {
        v1::RequestId {
            client_id: self.client_id.0,
            sequence: 1,
            acknowledged_below: 1,
            sent_at_ms: self.sent_at_ms,
        }
    }
}

/// Returns the bytes of a str or bytes object; `None` for other types.
pub(crate) fn raw(value: &Bound<'_, PyAny>) -> PyResult<Option<Bytes>> {
    if let Ok(bytes) = value.cast::<PyBytes>() {
        return Ok(Some(Bytes::copy_from_slice(bytes.as_bytes())));
    }
    if let Ok(text) = value.cast::<PyString>() {
        return Ok(Some(text.to_cow()?.into_owned().into()));
    }
    if let Ok(bytes) = value.cast::<PyByteArray>() {
        return Ok(Some(bytes.to_vec().into()));
    }
    Ok(None)
}

/// Converts a whole number. `name` is its name in the error for a number that is too large.
pub(crate) fn whole(number: &Bound<'_, PyInt>, name: &dyn Display) -> PyResult<i64> {
    number.extract().map_err(|_| {
        PyOverflowError::new_err(format!("{name} does not fit in a signed 64-bit number"))
    })
}

/// Converts a number of seconds, which must be above 0.
pub(crate) fn seconds(value: f64, name: &str) -> PyResult<Duration> {
    match Duration::try_from_secs_f64(value) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        _ => Err(PyValueError::new_err(format!(
            "{name} must be a number of seconds above 0, got {value}"
        ))),
    }
}

/// Converts seconds to milliseconds, rounded up. Returns 0 for a value that never expires.
pub(crate) fn ttl_ms(ttl: Option<f64>) -> PyResult<u64> {
    let Some(ttl) = ttl else { return Ok(0) };
    let ms = seconds(ttl, "ttl")?.as_nanos().div_ceil(1_000_000);
    u64::try_from(ms).map_err(|_| PyValueError::new_err(format!("ttl is too large: {ttl}")))
}

/// Converts the name of a read consistency.
pub(crate) fn consistency(name: Option<&str>) -> PyResult<i32> {
    let chosen = match name {
        None => ReadConsistency::Unspecified,
        Some("linearizable") => ReadConsistency::Linearizable,
        Some("lease") => ReadConsistency::Lease,
        Some("stale") => ReadConsistency::Stale,
        Some(other) => {
            let problem =
                format!("consistency must be 'linearizable', 'lease' or 'stale', got {other:?}");
            return Err(PyValueError::new_err(problem));
        }
    };
    Ok(chosen.into())
}

/// Converts an argument of a procedure. `name` is its name in errors, and `depth` is the number of
/// lists and dicts around `value`.
pub(crate) fn to_lua(
    value: &Bound<'_, PyAny>,
    name: &dyn Display,
    depth: usize,
) -> PyResult<LuaValue> {
    if depth > VALUE_DEPTH_MAX {
        let problem = format!("{name} has lists and dicts nested more than {VALUE_DEPTH_MAX} deep");
        return Err(PyValueError::new_err(problem));
    }

    if value.is_none() {
        return Ok(LuaValue::nil());
    }
    // Check for bool before int, since each bool is also an int.
    if let Ok(truth) = value.cast::<PyBool>() {
        return Ok(truth.is_true().into());
    }
    if let Ok(number) = value.cast::<PyInt>() {
        return Ok(whole(number, name)?.into());
    }
    if let Ok(number) = value.cast::<PyFloat>() {
        return Ok(number.value().into());
    }
    if let Some(bytes) = raw(value)? {
        return Ok(bytes.into());
    }

    if value.is_instance_of::<PyList>() || value.is_instance_of::<PyTuple>() {
        let mut values = Vec::new();
        for element in value.try_iter()? {
            values.push(to_lua(&element?, name, depth + 1)?);
        }
        return Ok(Kind::List(LuaList { values }).into());
    }
    if let Ok(dict) = value.cast::<PyDict>() {
        return dict_to_lua(dict, name, depth);
    }

    let kind = value.get_type().name()?;
    Err(PyTypeError::new_err(format!(
        "{name} must be None, bool, int, float, str, bytes, list, tuple or dict, not {kind}"
    )))
}

/// Like [`to_lua`], for a dict.
fn dict_to_lua(dict: &Bound<'_, PyDict>, name: &dyn Display, depth: usize) -> PyResult<LuaValue> {
    let mut entries = Vec::new();
    for (key, value) in dict.iter() {
        let Some(key) = raw(&key)? else {
            let kind = key.get_type().name()?;
            return Err(PyTypeError::new_err(format!(
                "{name}: a dict's keys must be str or bytes, not {kind}"
            )));
        };
        let value = Some(to_lua(&value, name, depth + 1)?);
        entries.push(LuaMapEntry { key, value });
    }
    Ok(Kind::Map(LuaMap { entries }).into())
}

/// Converts a procedure's string to str if it is UTF-8 and `as_bytes` is false, and otherwise to
/// bytes.
fn text(py: Python<'_>, bytes: &[u8], as_bytes: bool) -> PyResult<Py<PyAny>> {
    match std::str::from_utf8(bytes) {
        Ok(text) if !as_bytes => text.into_py_any(py),
        _ => PyBytes::new(py, bytes).into_py_any(py),
    }
}

/// Converts a procedure's result.
pub(crate) fn from_lua(py: Python<'_>, value: LuaValue, as_bytes: bool) -> PyResult<Py<PyAny>> {
    match value.kind {
        None => Err(PyValueError::new_err(
            "the result has a type that this version of the package does not support; upgrade the \
             package",
        )),
        Some(Kind::Nil(_)) => Ok(py.None()),
        Some(Kind::Boolean(truth)) => truth.into_py_any(py),
        Some(Kind::Int64(number)) => number.into_py_any(py),
        Some(Kind::Double(number)) => number.into_py_any(py),
        Some(Kind::Bytes(bytes)) => text(py, &bytes, as_bytes),
        Some(Kind::List(list)) => {
            let values = list
                .values
                .into_iter()
                .map(|value| from_lua(py, value, as_bytes));
            values.collect::<PyResult<Vec<_>>>()?.into_py_any(py)
        }
        Some(Kind::Map(map)) => {
            let dict = PyDict::new(py);
            for entry in map.entries {
                let value = from_lua(py, entry.value.unwrap_or_default(), as_bytes)?;
                dict.set_item(text(py, &entry.key, as_bytes)?, value)?;
            }
            dict.into_py_any(py)
        }
    }
}
