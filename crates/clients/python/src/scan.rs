//! Reads a scan page by page, and deletes a range step by step.

use std::sync::Arc;

use cirrus_client::ClientError;
use cirrus_client::raw::Pairs;
use cirrus_client::v1::KeyValuePair;
use futures::StreamExt as _;
use futures::stream::ReadyChunks;
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use tokio::sync::Mutex;

use crate::process::OfProcess;
use crate::request::Request;

/// Maximum number of pairs in a page. A node sends up to this many in one message.
const PAGE: usize = 1000;

/// The pages of a scan. Each page is a list of pairs, or a list of keys if only keys were
/// requested.
#[pyclass(frozen, module = "cirrus._native")]
pub(crate) struct Pages {
    scan: OfProcess<Arc<Mutex<Progress>>>,
    keys_only: bool,
}

struct Progress {
    pairs: ReadyChunks<Pairs>,
    /// An error that ended the scan. It is raised only after the pairs that arrived before it have
    /// been returned.
    failed: Option<ClientError>,
}

impl Pages {
    pub(crate) fn new(scan: Pairs, keys_only: bool) -> Self {
        let progress = Progress {
            pairs: scan.ready_chunks(PAGE),
            failed: None,
        };
        Pages {
            scan: OfProcess::new(Arc::new(Mutex::new(progress))),
            keys_only,
        }
    }
}

#[pymethods]
impl Pages {
    /// Requests the next page. Returns None after the last one.
    fn next(&self) -> PyResult<Request> {
        let scan = Arc::clone(self.scan.get()?);
        let keys_only = self.keys_only;
        let page = async move { scan.lock().await.next().await };
        Ok(Request::new(
            page,
            move |py, page: Option<Vec<KeyValuePair>>| match page {
                None => Ok(py.None()),
                Some(page) if keys_only => list_of_keys(py, &page),
                Some(page) => list_of_pairs(py, &page),
            },
        ))
    }
}

fn list_of_keys(py: Python<'_>, page: &[KeyValuePair]) -> PyResult<Py<PyAny>> {
    let keys = page.iter().map(|pair| PyBytes::new(py, &pair.key));
    keys.collect::<Vec<_>>().into_py_any(py)
}

fn list_of_pairs(py: Python<'_>, page: &[KeyValuePair]) -> PyResult<Py<PyAny>> {
    let pairs = page
        .iter()
        .map(|pair| (PyBytes::new(py, &pair.key), PyBytes::new(py, &pair.value)));
    pairs.collect::<Vec<_>>().into_py_any(py)
}

impl Progress {
    /// Waits for a pair, and returns all that have arrived, or `None` after the last one.
    async fn next(&mut self) -> Result<Option<Vec<KeyValuePair>>, ClientError> {
        if let Some(error) = self.failed.take() {
            return Err(error);
        }
        let Some(ready) = self.pairs.next().await else {
            return Ok(None);
        };
        let mut page = Vec::with_capacity(ready.len());
        for pair in ready {
            match pair {
                Ok(pair) => page.push(pair),
                Err(error) if page.is_empty() => return Err(error),
                Err(error) => self.failed = Some(error),
            }
        }
        Ok(Some(page))
    }
}

/// The steps of a range's deletion.
#[pyclass(frozen, module = "cirrus._native")]
pub(crate) struct DeleteRange(OfProcess<Arc<Mutex<cirrus_client::DeleteRange>>>);

impl DeleteRange {
    pub(crate) fn new(deletion: cirrus_client::DeleteRange) -> Self {
        DeleteRange(OfProcess::new(Arc::new(Mutex::new(deletion))))
    }
}

#[pymethods]
impl DeleteRange {
    /// Requests the next step. Returns how many keys are gone so far, or None after the last step.
    fn step(&self) -> PyResult<Request> {
        let deletion = Arc::clone(self.0.get()?);
        let work = async move { deletion.lock().await.step().await };
        Ok(Request::new(work, |py, deleted| deleted.into_py_any(py)))
    }
}
