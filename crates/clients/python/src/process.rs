//! Objects that only one process may use. After a `fork`, the new process has a copy of the memory,
//! but only one thread, and it shares its parent's sockets.

use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::{PyResult, Python};
use tokio::runtime::{Builder, Runtime};

/// The runtime, and the id of the process in which its thread runs.
static RUNTIME: Mutex<Option<(u32, &'static Runtime)>> = Mutex::new(None);

/// Returns this process's runtime. The caller holds the interpreter's lock, and so does a thread
/// that forks. Therefore `RUNTIME` is never locked during a `fork`, and the new process can lock
/// it.
pub(crate) fn runtime(_attached: Python<'_>) -> PyResult<&'static Runtime> {
    let process = std::process::id();
    let mut current = RUNTIME.lock();
    if let Some((owner, runtime)) = *current
        && owner == process
    {
        return Ok(runtime);
    }

    // One thread is enough for the sockets, since Python itself runs on one. The runtime is leaked,
    // so that a forked process never drops its parent's.
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("cirrus")
        .enable_all()
        .build()?;
    let runtime: &'static Runtime = Box::leak(Box::new(runtime));
    *current = Some((process, runtime));
    Ok(runtime)
}

/// A value that only the process that created it may use. A forked process does not drop it, since
/// that would close the parent's connections.
pub(crate) struct OfProcess<T> {
    owner: u32,
    value: Option<T>,
}

impl<T> OfProcess<T> {
    pub(crate) fn new(value: T) -> Self {
        OfProcess {
            owner: std::process::id(),
            value: Some(value),
        }
    }

    fn check(&self) -> PyResult<()> {
        if self.owner == std::process::id() {
            return Ok(());
        }
        let problem = format!(
            "this client was created in process {} and cannot be used after a fork; connect again \
             in the child process",
            self.owner
        );
        Err(PyRuntimeError::new_err(problem))
    }

    pub(crate) fn get(&self) -> PyResult<&T> {
        self.check()?;
        Ok(self
            .value
            .as_ref()
            .expect("invariant: only `take`, which consumes it, and `drop` empty it"))
    }

    pub(crate) fn take(mut self) -> PyResult<T> {
        self.check()?;
        Ok(self
            .value
            .take()
            .expect("invariant: only `take`, which consumes it, and `drop` empty it"))
    }
}

impl<T> Drop for OfProcess<T> {
    fn drop(&mut self) {
        if self.owner != std::process::id() {
            std::mem::forget(self.value.take());
        }
    }
}
