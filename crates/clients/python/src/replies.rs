//! Passes answers to an asyncio event loop.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use cirrus_client::ClientError;
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::exceptions::exception;
use crate::request::Answer;

type Ended = Result<Answer, ClientError>;

/// A request's number, and its result or exception.
type Settled = (u64, Option<Py<PyAny>>, Option<PyErr>);

/// The answers for one event loop. The loop watches the socket `fileno()`, which is readable while
/// answers are waiting.
#[pyclass(frozen, module = "cirrus._native")]
pub(crate) struct Replies {
    inbox: Arc<Inbox>,
    woken: UnixStream,
}

pub(crate) struct Inbox {
    ended: Mutex<Vec<(u64, Ended)>>,
    wake: UnixStream,
}

impl Inbox {
    /// Stores the outcome of a request. Wakes the loop, unless an earlier outcome already has.
    pub(crate) fn put(&self, number: u64, ended: Ended) {
        let was_empty = {
            let mut all = self.ended.lock();
            all.push((number, ended));
            all.len() == 1
        };
        if was_empty {
            // This can fail for two reasons, and both are harmless: the loop is gone, or the socket
            // is full, which wakes the loop anyway.
            let _ = (&self.wake).write(&[1]);
        }
    }
}

impl Replies {
    pub(crate) fn inbox(&self) -> Arc<Inbox> {
        Arc::clone(&self.inbox)
    }

    fn empty_socket(&self) -> io::Result<()> {
        let mut bytes = [0; 64];
        loop {
            match (&self.woken).read(&mut bytes) {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}

#[pymethods]
impl Replies {
    #[new]
    fn new() -> PyResult<Self> {
        let (woken, wake) = UnixStream::pair()?;
        woken.set_nonblocking(true)?;
        wake.set_nonblocking(true)?;
        Ok(Replies {
            inbox: Arc::new(Inbox {
                ended: Mutex::new(Vec::new()),
                wake,
            }),
            woken,
        })
    }

    fn fileno(&self) -> i32 {
        self.woken.as_raw_fd()
    }

    /// Returns the answers that have arrived.
    fn take(&self, py: Python<'_>) -> PyResult<Vec<Settled>> {
        // Empty the socket before the inbox. In the other order, this could remove the byte of an
        // answer that arrives in between, and nothing would wake the loop for that answer.
        self.empty_socket()?;
        let ended = std::mem::take(&mut *self.inbox.ended.lock());

        let mut settled = Vec::with_capacity(ended.len());
        for (number, outcome) in ended {
            let converted = match outcome {
                Ok(convert) => convert(py),
                Err(error) => Err(exception(py, &error)),
            };
            match converted {
                Ok(value) => settled.push((number, Some(value), None)),
                Err(error) => settled.push((number, None, Some(error))),
            }
        }
        Ok(settled)
    }
}
