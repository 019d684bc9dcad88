//! A request from Python. It is created first, and sent later.

use std::time::Duration;

use cirrus_client::ClientError;
use futures::future::{AbortHandle, Abortable, BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::time::timeout;

use crate::exceptions::exception;
use crate::process::{OfProcess, runtime};
use crate::replies::Replies;

/// How often a waiting request checks for Ctrl-C.
const SIGNALS_EVERY: Duration = Duration::from_millis(50);

/// Converts the answer to a Python object. This needs the interpreter's lock.
pub(crate) type Answer = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

pub(crate) type Work = BoxFuture<'static, Result<Answer, ClientError>>;

/// A request that a method of `Connection` has created. To send it, Python calls `wait` or, for an
/// event loop, `start`.
#[pyclass(frozen, module = "cirrus._native")]
pub(crate) struct Request {
    work: Mutex<Option<OfProcess<Work>>>,
    task: Mutex<Option<AbortHandle>>,
}

impl Request {
    /// Creates a request. `work` runs without the interpreter's lock, and `convert` runs with it.
    pub(crate) fn new<T: Send + 'static>(
        work: impl Future<Output = Result<T, ClientError>> + Send + 'static,
        convert: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> Self {
        let work = work.map(|outcome| -> Result<Answer, ClientError> {
            let value = outcome?;
            let answer: Answer = Box::new(move |py: Python<'_>| convert(py, value));
            Ok(answer)
        });
        Request {
            work: Mutex::new(Some(OfProcess::new(work.boxed()))),
            task: Mutex::new(None),
        }
    }

    /// Takes the work out. Fails if it was taken before, or if it belongs to another process.
    fn take(&self) -> PyResult<Work> {
        let Some(work) = self.work.lock().take() else {
            return Err(PyRuntimeError::new_err(
                "this request was sent already; call the client's method again to make a new \
                 request",
            ));
        };
        work.take()
    }
}

#[pymethods]
impl Request {
    /// Sends the request, and waits for the answer. Other Python threads can run while it waits.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut work = self.take()?;
        let runtime = runtime(py)?;
        loop {
            // Wait without the interpreter's lock, and take it now and then to check for Ctrl-C.
            let waited =
                py.detach(|| runtime.block_on(async { timeout(SIGNALS_EVERY, &mut work).await }));
            match waited {
                Ok(Ok(answer)) => return answer(py),
                Ok(Err(error)) => return Err(exception(py, &error)),
                Err(_) => py.check_signals()?,
            }
        }
    }

    /// Queues the request until `replies` sends it, and returns how many requests are queued there.
    /// Its answer arrives in `replies` with this number.
    fn start(&self, replies: &Replies, number: u64) -> PyResult<usize> {
        let (task, registration) = AbortHandle::new_pair();
        let work = Abortable::new(self.take()?, registration);
        *self.task.lock() = Some(task);
        replies.queue(number, work)
    }

    /// Stops waiting for the answer. A write may still take effect.
    fn cancel(&self) {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
    }
}
