//! Reads a watch, or a live query.

use std::sync::Arc;

use cirrus_client::raw::{LiveResult, LiveResults};
use cirrus_client::{Event, Watch};
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use tokio::sync::Mutex;

use crate::process::OfProcess;
use crate::request::Request;
use crate::sql::results;
use crate::values::from_lua;

/// The changes of a key or a prefix.
#[pyclass(frozen, module = "cirrus._native")]
pub(crate) struct Changes(OfProcess<Arc<Mutex<Watch>>>);

impl Changes {
    /// Returns the arguments of `cirrus.Watch`.
    pub(crate) fn with_position(py: Python<'_>, watch: Watch) -> PyResult<Py<PyAny>> {
        let position = watch.position().to_owned();
        let changes = Changes(OfProcess::new(Arc::new(Mutex::new(watch))));
        (changes, position).into_py_any(py)
    }
}

#[pymethods]
impl Changes {
    /// Requests the next changes, each as its key, its value or None, and its version. They come
    /// with the position after them.
    fn next(&self) -> PyResult<Request> {
        let watch = Arc::clone(self.0.get()?);
        let work = async move {
            let mut watch = watch.lock().await;
            Ok((watch.next().await?, watch.position().to_owned()))
        };
        Ok(Request::new(work, |py, (events, position)| {
            let change = |event: &Event| match event {
                Event::Put(entry) => (
                    PyBytes::new(py, &entry.key),
                    Some(PyBytes::new(py, &entry.value)),
                    entry.version,
                ),
                Event::Delete(key) => (PyBytes::new(py, key), None, 0),
            };
            (events.iter().map(change).collect::<Vec<_>>(), position).into_py_any(py)
        }))
    }
}

/// The results of a live query.
#[pyclass(frozen, module = "cirrus._native")]
pub(crate) struct Results {
    results: OfProcess<Arc<Mutex<LiveResults>>>,
    as_bytes: bool,
}

impl Results {
    pub(crate) fn new(results: LiveResults, as_bytes: bool) -> Self {
        Results {
            results: OfProcess::new(Arc::new(Mutex::new(results))),
            as_bytes,
        }
    }
}

#[pymethods]
impl Results {
    /// Requests the next result, in the form in which `query` or `call` returns it.
    fn next(&self) -> PyResult<Request> {
        let live = Arc::clone(self.results.get()?);
        let as_bytes = self.as_bytes;
        Ok(Request::new(
            async move { live.lock().await.next().await },
            move |py, result| match result {
                LiveResult::Sql(answer) => results(py, answer.results),
                LiveResult::Call(answer) => {
                    from_lua(py, answer.value.unwrap_or_default(), as_bytes)
                }
            },
        ))
    }

    /// Whether no further result can come. That is not so while somebody waits for one.
    fn has_ended(&self) -> PyResult<bool> {
        match self.results.get()?.try_lock() {
            Ok(results) => Ok(results.has_ended()),
            Err(_) => Ok(false),
        }
    }
}
