//! Reads a scan page by page.

use std::sync::Arc;

use cirrus_client::ClientError;
use cirrus_client::raw::Pairs;
use cirrus_client::v1::KeyValuePair;
use futures::StreamExt as _;
use futures::stream::ReadyChunks;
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
        Ok(Request::new(page, move |py, page| {
            let Some(page) = page else {
                return Ok(py.None());
            };
            let key = |pair: &KeyValuePair| PyBytes::new(py, &pair.key);
            if keys_only {
                return Ok(page
                    .iter()
                    .map(key)
                    .collect::<Vec<_>>()
                    .into_pyobject(py)?
                    .unbind());
            }
            let pairs: Vec<_> = page
                .iter()
                .map(|pair| (key(pair), PyBytes::new(py, &pair.value)))
                .collect();
            Ok(pairs.into_pyobject(py)?.unbind())
        }))
    }
}

impl Progress {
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
